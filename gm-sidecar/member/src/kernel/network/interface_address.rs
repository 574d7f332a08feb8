//! Selects source addresses from the addresses of an interface.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};

/// Flags that make an address a poor source address for registration, worst first.
///
/// A tentative address is unusable until duplicate address detection succeeds (RFC 4862 §5.4). A
/// deprecated address (§5.5.4) is often a virtual IP that moves between gateways. A temporary
/// address (RFC 8981) changes regularly, which forces re-registration. The `Secondary` flag covers
/// both temporary IPv6 and secondary IPv4 addresses.
const LOW_PRIORITY_ADDRESS_FLAGS: [AddressHeaderFlags; 3] = [
    AddressHeaderFlags::Tentative.union(AddressHeaderFlags::Dadfailed),
    AddressHeaderFlags::Deprecated,
    AddressHeaderFlags::Secondary,
];

/// Selects the best source address for reaching `remote`, preferring the first on a tie. Returns
/// `None` if there is no usable address of that IP version.
pub(super) fn select_source_address(
    addresses: &[AddressMessage],
    remote: IpAddr,
) -> Option<IpAddr> {
    addresses
        .iter()
        .filter_map(|found| Some((local_address(found)?, found.header.flags)))
        .filter(|(address, _)| address.is_ipv4() == remote.is_ipv4() && !is_link_local(*address))
        .min_by_key(|(_, flags)| {
            LOW_PRIORITY_ADDRESS_FLAGS.map(|avoided| flags.intersects(avoided))
        })
        .map(|(address, _)| address)
}

/// Returns `(interface index, address with prefix)` for the addresses that the kernel may use as a
/// source. Deprecated addresses come last.
pub(super) fn usable_addresses(mut messages: Vec<AddressMessage>) -> Vec<(u32, IpNet)> {
    let [unusable, deprecated, _] = LOW_PRIORITY_ADDRESS_FLAGS;
    messages.retain(|message| !message.header.flags.intersects(unusable));
    messages.sort_by_key(|message| message.header.flags.intersects(deprecated));
    let parse = |message: &AddressMessage| {
        Some((
            message.header.index,
            IpNet::new(local_address(message)?, message.header.prefix_len).ok()?,
        ))
    };
    messages.iter().filter_map(parse).collect()
}

/// Returns the local address in an address message. On a point-to-point link, the `Address`
/// attribute is the peer's address.
pub(super) fn local_address(message: &AddressMessage) -> Option<IpAddr> {
    let mut address = None;
    for attribute in &message.attributes {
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

    fn address_message(text: &str, flags: AddressHeaderFlags) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.flags = flags;
        message.attributes.push(AddressAttribute::Address(ip(text)));
        message
    }

    #[test]
    fn prefers_stable_addresses() {
        let permanent = AddressHeaderFlags::Permanent;
        // The kernel lists the newest IPv6 address first.
        let mut all = vec![
            address_message("2001:db8::5", permanent | AddressHeaderFlags::Tentative),
            address_message("2001:db8::4", permanent | AddressHeaderFlags::Deprecated),
            address_message("2001:db8::3", AddressHeaderFlags::Secondary),
            address_message("2001:db8::2", permanent),
            address_message("2001:db8::1", permanent),
            address_message("fe80::1", permanent),
        ];
        let remote = ip("2001:db8:9::1");
        for best in ["2001:db8::2", "2001:db8::1", "2001:db8::3", "2001:db8::4"] {
            let chosen = select_source_address(&all, remote);
            assert_eq!(chosen, Some(ip(best)));
            all.retain(|other| local_address(other) != chosen);
        }
        assert_eq!(select_source_address(&all, remote), Some(ip("2001:db8::5")));
        assert_eq!(select_source_address(&all[1..], remote), None);
        assert_eq!(select_source_address(&all, ip("192.0.2.1")), None);
    }

    #[test]
    fn uses_local_address_of_point_to_point_link() {
        let mut link = address_message("192.0.2.2", AddressHeaderFlags::Permanent);
        let ours = ip("192.0.2.1");
        link.attributes.push(AddressAttribute::Local(ours));
        assert_eq!(select_source_address(&[link], ip("198.51.100.1")), Some(ours));
    }
}
