//! Finds the devices above the protected interfaces. Firewall rules and routes see only the upper
//! device, so rules for the lower one would not apply to its packets.

use std::collections::BTreeSet;

use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkMessage};

use super::NetworkError;
use super::link_attributes::{link_kind, link_name};

#[derive(Debug)]
pub struct StackedDevices {
    /// macvlan and ipvlan devices, such as the virtual MAC of VRRP. They are on the same network as
    /// their parent, so they inherit its protection. A VLAN is another network.
    pub(super) inheriting: Vec<String>,
    /// `(lower, upper)` for each device, such as a bridge, that has taken over the IP traffic of a
    /// protected interface. The firewall blocks it until the configuration names it.
    replacing: Vec<(String, String)>,
}

impl StackedDevices {
    /// `with_addresses` holds the index of each interface that has an IP address.
    pub(super) fn find(
        links: &[LinkMessage],
        with_addresses: &[u32],
        interfaces: &[String],
    ) -> Self {
        let is_listed =
            |link: &LinkMessage| interfaces.iter().any(|it| link_name(link) == Some(it));
        let mut parents: Vec<_> = links.iter().filter(|it| is_listed(it)).collect();
        let mut inheriting = Vec::new();
        while let Some(parent) = parents.pop() {
            use InfoKind::{IpVlan, IpVtap, MacVlan, MacVtap};
            for link in links.iter().filter(|it| is_child(it, parent) && !is_listed(it)) {
                if matches!(link_kind(link), Some(MacVlan | MacVtap | IpVlan | IpVtap)) {
                    inheriting.extend(link_name(link).map(str::to_owned));
                    parents.push(link);
                }
            }
        }
        let replacing =
            find_replacing_devices(links, with_addresses, &[interfaces, &inheriting].concat());
        Self { inheriting, replacing }
    }

    /// Returns the devices that the firewall must cover.
    pub fn names(&self) -> Vec<String> {
        let replacing = self.replacing.iter().map(|(_, upper)| upper);
        let names: BTreeSet<_> = self.inheriting.iter().chain(replacing).collect();
        // `nft` has no escapes, but a wildcard covers a name with a special character.
        let to_pattern = |name: &String| match name.split_once(['"', '*', '\\']) {
            Some((start, _)) => format!("{start}*"),
            None => name.clone(),
        };
        names.into_iter().map(to_pattern).collect()
    }

    /// Fails if a protected interface no longer carries its own IP traffic.
    pub fn check(&self) -> Result<(), NetworkError> {
        let first = self.replacing.last().cloned();
        first.map_or(Ok(()), |(lower, upper)| Err(NetworkError::Stacked { lower, upper }))
    }
}

fn is_child(link: &LinkMessage, parent: &LinkMessage) -> bool {
    // Ignore a parent in another network namespace, where interface indices are unrelated to ours.
    link.attributes.contains(&LinkAttribute::Link(parent.header.index))
        && !link.attributes.iter().any(|it| matches!(it, LinkAttribute::LinkNetNsId(_)))
}

/// Finds protected interfaces that sit below an unprotected device, such as a bridge.
///
/// Devices can be stacked several levels deep. An interface is not reported if any device at the
/// top of its stack is protected.
fn find_replacing_devices(
    links: &[LinkMessage],
    with_addresses: &[u32],
    interfaces: &[String],
) -> Vec<(String, String)> {
    let is_protected = |link: &&LinkMessage| {
        link_name(link).is_some_and(|it| interfaces.iter().any(|other| other == it))
    };
    let mut found = Vec::new();
    for lower in links.iter().filter(is_protected) {
        let mut tops = Vec::new();
        let mut next = upper_devices(links, with_addresses, lower);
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
            Some((link_name(lower)?.to_owned(), link_name(upper)?.to_owned()))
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
        let is_controller =
            link.attributes.contains(&LinkAttribute::Controller(other.header.index));
        match link_kind(other) {
            // Do not treat a VRF as an upper device, because interfaces in a VRF keep their own
            // addresses.
            Some(InfoKind::Vrf) => false,
            Some(InfoKind::Vlan) => is_child(other, link) && !with_addresses.contains(&index),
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
            link(9, "wan", InfoKind::Veth, None),
            link(10, "vrrp.8", InfoKind::MacVlan, Some(Link(9))),
            link(11, "a\"b", InfoKind::IpVlan, Some(Link(10))),
        ];
        let uppers = |interfaces: &[&str]| -> Vec<String> {
            let interfaces: Vec<String> = interfaces.iter().map(|&name| name.to_owned()).collect();
            StackedDevices::find(&links, &[3, 5, 6, 7], &interfaces).names()
        };
        assert_eq!(uppers(&["eth0"]), ["br0"]);
        assert_eq!(uppers(&["wan"]), ["a*", "vrrp.8"]);
        assert_eq!(uppers(&["trunk"]), ["trunk.7"]);
        assert!(uppers(&["eth0", "br0", "trunk.7", "native"]).is_empty());
    }
}
