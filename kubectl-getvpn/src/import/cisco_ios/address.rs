//! Converts ACL wildcard masks and address ranges to prefixes, and subtracts prefixes.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net, Ipv4Subnets, Ipv6Net};

/// Maximum number of prefixes that one wildcard mask or range may expand to.
pub(super) const MAX_EXPANDED_PREFIXES: usize = 16;

/// Returns `::/0` if `ipv6` is set, and `0.0.0.0/0` otherwise.
pub(super) fn any_address_prefix(ipv6: bool) -> IpNet {
    if ipv6 { IpNet::V6(Ipv6Net::default()) } else { IpNet::V4(Ipv4Net::default()) }
}

/// Converts an address and a wildcard mask (set bits are "don't care") to prefixes. A
/// non-contiguous mask expands to several prefixes. Returns `None` if there would be more than
/// [`MAX_EXPANDED_PREFIXES`].
pub(super) fn wildcard_mask_to_prefixes(address: Ipv4Addr, mask: Ipv4Addr) -> Option<Vec<IpNet>> {
    let address = u32::from(address);
    let mask = u32::from(mask);
    let trailing = mask.trailing_ones();
    let length = u8::try_from(32_u32.saturating_sub(trailing)).ok()?;
    let mut starts = vec![address & !mask];
    // Expand each non-contiguous wildcard bit to both 0 and 1. Each such bit doubles the number of
    // prefixes.
    for bit in (trailing..32).filter(|bit| mask & (1 << bit) != 0) {
        starts.extend(starts.clone().iter().map(|start| start | (1 << bit)));
        if starts.len() > MAX_EXPANDED_PREFIXES {
            return None;
        }
    }
    let net = |start: u32| Ipv4Net::new(start.into(), length).ok().map(IpNet::V4);
    starts.into_iter().map(net).collect()
}

/// Returns the smallest prefix that covers every address matched by `address` and the wildcard
/// `mask`.
pub(super) fn covering_prefix(address: Ipv4Addr, mask: Ipv4Addr) -> IpNet {
    let length = u8::try_from(u32::from(mask).leading_zeros()).unwrap_or(0);
    Ipv4Net::new(address, length)
        .map_or_else(|_| any_address_prefix(false), |net| net.trunc().into())
}

/// Converts an address and a subnet mask to a prefix. Returns `None` if the mask is not contiguous.
pub(super) fn prefix_from_netmask(address: Ipv4Addr, mask: Ipv4Addr) -> Option<IpNet> {
    let net = Ipv4Net::with_netmask(address, mask).ok()?;
    Some(IpNet::V4(net.trunc()))
}

/// Returns the prefixes that cover exactly `first..=last`. Returns `None` if the range is reversed
/// or needs too many prefixes.
pub(super) fn address_range_to_prefixes(first: Ipv4Addr, last: Ipv4Addr) -> Option<Vec<IpNet>> {
    if first > last {
        return None;
    }
    let nets: Vec<IpNet> =
        Ipv4Subnets::new(first, last, 0).take(MAX_EXPANDED_PREFIXES + 1).map(IpNet::V4).collect();
    (nets.len() <= MAX_EXPANDED_PREFIXES).then_some(nets)
}

/// Parses an IPv6 prefix and clears its host bits.
pub(super) fn parse_ipv6_prefix(text: &str) -> Option<IpNet> {
    let net: Ipv6Net = text.parse().ok()?;
    Some(IpNet::V6(net.trunc()))
}

/// Returns the prefixes that remain after removing `excluded` from `prefix`.
pub(super) fn subtract_prefix(prefix: IpNet, excluded: IpNet) -> Vec<IpNet> {
    if excluded.contains(&prefix) {
        return Vec::new();
    }
    if !prefix.contains(&excluded) {
        return vec![prefix];
    }
    let halves = prefix.subnets(prefix.prefix_len() + 1).into_iter().flatten();
    halves.flat_map(|half| subtract_prefix(half, excluded)).collect()
}

/// Returns whether `address` is a multicast address outside the link-local block 224.0.0.0/24.
pub(super) fn is_routable_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_multicast() && address.octets()[..3] != [224, 0, 0],
        IpAddr::V6(address) => address.is_multicast(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().expect("a net")).collect()
    }

    fn ip(text: &str) -> Ipv4Addr {
        text.parse().expect("an address")
    }

    #[test]
    fn a_wildcard_mask_becomes_the_prefixes_with_exactly_its_addresses() {
        for (address, mask, expected) in [
            ("10.1.2.3", "0.0.255.255", &["10.1.0.0/16"][..]),
            ("10.1.2.3", "0.0.0.0", &["10.1.2.3/32"]),
            ("1.2.3.4", "255.255.255.255", &["0.0.0.0/0"]),
            // Non-contiguous mask: the third byte may be 0 or 2.
            ("10.0.0.0", "0.0.2.255", &["10.0.0.0/24", "10.0.2.0/24"]),
            ("10.0.1.7", "0.255.0.0", &[]),
        ] {
            let found = wildcard_mask_to_prefixes(ip(address), ip(mask)).unwrap_or_default();
            assert_eq!(found, nets(expected), "{address} {mask}");
        }
    }

    #[test]
    fn ranges_and_subtraction_are_exact() {
        let found =
            address_range_to_prefixes(ip("10.0.0.1"), ip("10.0.0.4")).expect("few prefixes");
        assert_eq!(found, nets(&["10.0.0.1/32", "10.0.0.2/31", "10.0.0.4/32"]));
        assert_eq!(address_range_to_prefixes(ip("10.0.0.2"), ip("10.0.0.1")), None);
        let prefix: IpNet = "10.0.0.0/30".parse().expect("a net");
        let excluded: IpNet = "10.0.0.2/32".parse().expect("a net");
        assert_eq!(subtract_prefix(prefix, excluded), nets(&["10.0.0.0/31", "10.0.0.3/32"]));
        assert_eq!(subtract_prefix(excluded, prefix), nets(&[]));
    }
}
