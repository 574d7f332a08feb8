//! Finds interfaces that sit below an upper device: bridge ports, bond ports and VLAN parents.
//!
//! Firewall rules and routes see only the upper device, which has the IP addresses. Rules for the
//! lower device would protect nothing.

use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkMessage};

use super::NetworkError;
use super::link_attributes::{link_kind, link_name};

/// A protected interface and the unprotected upper device that handles its IP traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StackedInterface {
    pub lower: String,
    pub upper: String,
}

impl From<StackedInterface> for NetworkError {
    fn from(StackedInterface { lower, upper }: StackedInterface) -> Self {
        Self::Stacked { lower, upper }
    }
}

/// Finds protected interfaces that sit below an unprotected device, such as a bridge.
///
/// Devices can be stacked several levels deep. An interface is not reported if any device at the
/// top of its stack is protected.
///
/// `with_addresses` holds the index of each interface that has an IP address.
pub(super) fn find_stacked_interfaces(
    links: &[LinkMessage],
    with_addresses: &[u32],
    interfaces: &[String],
) -> Vec<StackedInterface> {
    let is_protected = |link: &&LinkMessage| {
        link_name(link).is_some_and(|it| interfaces.iter().any(|other| other == it))
    };
    let mut found = Vec::new();
    for lower in links.iter().filter(is_protected) {
        let (mut tops, mut next) = (Vec::new(), upper_devices(links, with_addresses, lower));
        // Walk up to the topmost devices. The loop terminates, because the kernel forbids cycles in
        // a device stack.
        while let Some(link) = next.pop() {
            match upper_devices(links, with_addresses, link) {
                above if above.is_empty() => tops.push(link),
                above => next.extend(above),
            }
        }
        if tops.iter().any(is_protected) {
            continue;
        }
        found.extend(tops.into_iter().filter_map(|upper| {
            let (lower, upper) = (link_name(lower)?.to_owned(), link_name(upper)?.to_owned());
            Some(StackedInterface { lower, upper })
        }));
    }
    found
}

/// Returns the interfaces directly above `link` that take over its IP traffic.
fn upper_devices<'a>(
    links: &'a [LinkMessage],
    with_addresses: &[u32],
    link: &LinkMessage,
) -> Vec<&'a LinkMessage> {
    let index = link.header.index;
    let is_above = |other: &&LinkMessage| {
        let is_controller = link
            .attributes
            .contains(&LinkAttribute::Controller(other.header.index));
        let mut attributes = other.attributes.iter();
        // Ignore a parent in another network namespace, where interface indices are unrelated to
        // ours.
        let is_child = other.attributes.contains(&LinkAttribute::Link(index))
            && !attributes.any(|it| matches!(it, LinkAttribute::LinkNetNsId(_)));
        match link_kind(other) {
            // Do not treat a VRF as an upper device, because interfaces in a VRF keep their own
            // addresses.
            Some(InfoKind::Vrf) => false,
            Some(InfoKind::Vlan | InfoKind::MacVlan | InfoKind::IpVlan) => {
                is_child && !with_addresses.contains(&index)
            }
            _ => is_controller,
        }
    };
    links.iter().filter(is_above).collect()
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::LinkInfo;

    use super::*;

    fn link(index: u32, name: &str, kind: InfoKind, related: Option<LinkAttribute>) -> LinkMessage {
        let mut link = LinkMessage::default();
        link.header.index = index;
        link.attributes.extend([
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind)]),
        ]);
        link.attributes.extend(related);
        link
    }

    #[test]
    fn finds_topmost_upper_device() {
        use LinkAttribute::{Controller, Link};
        let links = [
            link(1, "eth0", InfoKind::Veth, Some(Controller(2))),
            link(2, "bond0", InfoKind::Bond, Some(Controller(3))),
            link(3, "br0", InfoKind::Bridge, None),
            link(4, "trunk", InfoKind::Veth, None),
            link(5, "trunk.7", InfoKind::Vlan, Some(Link(4))),
            link(6, "native", InfoKind::Veth, Some(Controller(8))),
            link(7, "native.7", InfoKind::Vlan, Some(Link(6))),
            link(8, "blue", InfoKind::Vrf, None),
        ];
        let uppers = |interfaces: &[&str]| -> Vec<String> {
            let interfaces: Vec<String> = interfaces.iter().map(|&name| name.to_owned()).collect();
            let found = find_stacked_interfaces(&links, &[3, 5, 6, 7], &interfaces);
            found.into_iter().map(|it| it.upper).collect()
        };
        assert_eq!(uppers(&["eth0"]), ["br0"]);
        assert_eq!(uppers(&["trunk"]), ["trunk.7"]);
        assert!(uppers(&["eth0", "br0", "trunk.7", "native"]).is_empty());
    }
}
