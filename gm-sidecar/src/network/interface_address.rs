//! Selects the source address for registration from the configured interface.

use std::net::IpAddr;

use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};

/// Flags that make an address less suitable for registration, worst first.
///
/// A tentative address may be a duplicate and cannot send until duplicate address detection
/// succeeds (RFC 4862 §5.4). A deprecated address (§5.5.4) is often a virtual address that moves
/// between gateways. A temporary address (RFC 8981) would cause a re-registration at each rotation.
/// The kernel uses one flag for temporary IPv6 and secondary IPv4 addresses.
const DRAWBACKS: [AddressHeaderFlags; 3] = [
    AddressHeaderFlags::Tentative.union(AddressHeaderFlags::Dadfailed),
    AddressHeaderFlags::Deprecated,
    AddressHeaderFlags::Secondary,
];

/// Selects the best source address for reaching `remote`, preferring the first on a tie. Returns
/// `None` if there is no usable address of that IP version.
pub(super) fn address_towards(known: &[AddressMessage], remote: IpAddr) -> Option<IpAddr> {
    known
        .iter()
        .filter_map(|found| Some((own_end(found)?, found.header.flags)))
        .filter(|(address, _)| address.is_ipv4() == remote.is_ipv4() && !is_link_local(*address))
        .min_by_key(|(_, flags)| DRAWBACKS.map(|drawback| flags.intersects(drawback)))
        .map(|(address, _)| address)
}

/// Returns the local address in an address message. On a point-to-point link, the `Address`
/// attribute is the peer's address.
pub(super) fn own_end(found: &AddressMessage) -> Option<IpAddr> {
    let mut address = None;
    for attribute in &found.attributes {
        match attribute {
            AddressAttribute::Local(ours) => return Some(*ours),
            AddressAttribute::Address(either) => address = Some(*either),
            _ => {}
        }
    }
    address
}

/// Returns whether `address` is an IPv6 link-local address, which cannot reach hosts beyond a
/// router.
fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn known(text: &str, flags: AddressHeaderFlags) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.flags = flags;
        message.attributes.push(AddressAttribute::Address(ip(text)));
        message
    }

    #[test]
    fn a_member_registers_from_an_address_that_lasts() {
        let permanent = AddressHeaderFlags::Permanent;
        // The kernel lists the newest IPv6 address first.
        let mut all = vec![
            known("2001:db8::5", permanent | AddressHeaderFlags::Tentative),
            known("2001:db8::4", permanent | AddressHeaderFlags::Deprecated),
            known("2001:db8::3", AddressHeaderFlags::Secondary),
            known("2001:db8::2", permanent),
            known("2001:db8::1", permanent),
            known("fe80::1", permanent),
        ];
        let remote = ip("2001:db8:9::1");
        for best in ["2001:db8::2", "2001:db8::1", "2001:db8::3", "2001:db8::4"] {
            let chosen = address_towards(&all, remote);
            assert_eq!(chosen, Some(ip(best)));
            all.retain(|other| own_end(other) != chosen);
        }
        assert_eq!(address_towards(&all, remote), Some(ip("2001:db8::5")));
        assert_eq!(address_towards(&all[1..], remote), None);
        assert_eq!(address_towards(&all, ip("192.0.2.1")), None);
    }

    #[test]
    fn of_a_link_with_two_ends_ours_is_taken() {
        let mut link = known("192.0.2.2", AddressHeaderFlags::Permanent);
        let ours = ip("192.0.2.1");
        link.attributes.push(AddressAttribute::Local(ours));
        assert_eq!(address_towards(&[link], ip("198.51.100.1")), Some(ours));
    }
}
