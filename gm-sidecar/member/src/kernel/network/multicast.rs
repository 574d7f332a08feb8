//! Mirrors memberships of protected multicast groups between the TUN device and the protected
//! interfaces.
//!
//! An application joins a group on only one device. That is the TUN device, unless the application
//! explicitly selects a protected interface. Both devices need the membership: encrypted packets
//! arrive on the protected interface, and decrypted packets arrive on the TUN device. This module
//! reads the kernel's membership lists and keeps the devices in sync.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::spd::AddressRange;
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};

/// Size limit for joining multicast groups in advance.
///
/// If a protected multicast range has at most this many groups, the member joins all of them. In a
/// larger range, the member joins a group only after an application does.
const MAX_PREJOINED_MULTICAST_GROUPS: u128 = 16;

/// A multicast membership: group address and interface index.
type MulticastMembership = (IpAddr, u32);

/// State for keeping the TUN device and the protected interfaces in the same multicast groups.
pub struct MulticastMirror {
    devices: Vec<u32>,
    ranges: Vec<AddressRange>,
    joined: BTreeMap<MulticastMembership, Socket>,
}

impl MulticastMirror {
    /// Creates a `MulticastMirror` with no multicast groups. `protected` and `tun` are interface
    /// indices.
    pub fn new(protected: &[u32], tun: u32) -> Self {
        let mut devices = protected.to_vec();
        devices.push(tun);
        Self { devices, ranges: Vec::new(), joined: BTreeMap::new() }
    }

    /// Sets the protected multicast ranges from `plan`.
    pub fn set_policy(&mut self, plan: &TrafficPlan) {
        self.ranges = plan
            .protected_selectors()
            .map(|selector| selector.destination)
            .filter(AddressRange::overlaps_multicast)
            .collect();
    }

    /// Joins or leaves protected multicast groups, so that the TUN device and the protected
    /// interfaces have the same memberships. A pod that `redirects_inbound` packets needs none.
    pub fn sync_memberships(&mut self, redirects_inbound: bool) {
        if redirects_inbound {
            return self.joined.clear();
        }
        if self.ranges.is_empty() && self.joined.is_empty() {
            return;
        }
        let mut desired = self.multicast_groups_to_prejoin();
        for (membership, users) in read_multicast_memberships() {
            let ours = usize::from(self.joined.contains_key(&membership));
            let (group, device) = membership;
            if users > ours
                && self.devices.contains(&device)
                && self.is_protected_multicast_group(group)
            {
                desired.insert(group);
            }
        }
        self.joined.retain(|(group, _), _| desired.contains(group));
        for group in desired {
            for &device in &self.devices {
                if self.joined.contains_key(&(group, device)) {
                    continue;
                }
                match join_multicast_group(group, device) {
                    Ok(socket) => {
                        tracing::debug!(%group, device, "joined a protected multicast group");
                        self.joined.insert((group, device), socket);
                    }
                    Err(error) => {
                        tracing::debug!(%group, device, %error, "cannot join a protected multicast group");
                    }
                }
            }
        }
    }

    /// Returns whether an application has joined a group on the TUN device alone, as it did under
    /// a release that routed multicast there.
    pub fn has_tun_listeners(&self) -> bool {
        let memberships = BTreeMap::from_iter(read_multicast_memberships());
        let is_joined = |group, device: &u32| memberships.contains_key(&(group, *device));
        let Some((tun, interfaces)) = self.devices.split_last() else {
            return false;
        };
        memberships.keys().any(|&(group, device)| {
            device == *tun
                && !is_link_scope(group)
                && !interfaces.iter().any(|other| is_joined(group, other))
        })
    }

    fn multicast_groups_to_prejoin(&self) -> BTreeSet<IpAddr> {
        let size = |range: &AddressRange| match *range {
            AddressRange::V4(first, last) => u128::from(u32::from(last).abs_diff(u32::from(first))),
            AddressRange::V6(first, last) => u128::from(last).abs_diff(u128::from(first)),
        };
        self.ranges
            .iter()
            .filter(|range| size(range) < MAX_PREJOINED_MULTICAST_GROUPS)
            .flat_map(AddressRange::cidr_prefixes)
            .flat_map(|network| network.hosts())
            .filter(IpAddr::is_multicast)
            .collect()
    }

    fn is_protected_multicast_group(&self, group: IpAddr) -> bool {
        !is_link_scope(group) && self.ranges.iter().any(|range| range.contains(group))
    }
}

/// Returns whether `group` never leaves the link (224.0.0.0/24, ff01::/16, ff02::/16). Such groups
/// are not mirrored.
fn is_link_scope(group: IpAddr) -> bool {
    match group {
        IpAddr::V4(group) => group.octets().starts_with(&[224, 0, 0]),
        IpAddr::V6(group) => matches!(group.segments()[0] & 0x0f, 1 | 2),
    }
}

fn join_multicast_group(group: IpAddr, device: u32) -> std::io::Result<Socket> {
    match group {
        IpAddr::V4(group) => {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
            socket.join_multicast_v4_n(&group, &InterfaceIndexOrAddress::Index(device))?;
            Ok(socket)
        }
        IpAddr::V6(group) => {
            let socket = Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
            socket.join_multicast_v6(&group, device)?;
            Ok(socket)
        }
    }
}

/// Returns every multicast membership in the network namespace, with the kernel's reference count
/// for it.
fn read_multicast_memberships() -> Vec<(MulticastMembership, usize)> {
    let mut found = parse_igmp(&fs::read_to_string("/proc/net/igmp").unwrap_or_default());
    found.extend(parse_igmp6(&fs::read_to_string("/proc/net/igmp6").unwrap_or_default()));
    found
}

/// Parses `/proc/net/igmp`. Each interface line is followed by an indented line per group, with the
/// address in native-endian hexadecimal.
fn parse_igmp(text: &str) -> Vec<(MulticastMembership, usize)> {
    let mut found = Vec::new();
    let mut device = None;
    for line in text.lines().skip(1) {
        let mut words = line.split_whitespace();
        let Some(first) = words.next() else { continue };
        if !line.starts_with(char::is_whitespace) {
            device = first.parse().ok();
            continue;
        }
        let group = u32::from_str_radix(first, 16).map(|raw| Ipv4Addr::from(raw.to_ne_bytes()));
        let users = words.next().and_then(|word| word.parse().ok());
        if let (Some(device), Ok(group), Some(users)) = (device, group, users) {
            found.push(((IpAddr::V4(group), device), users));
        }
    }
    found
}

/// Parses `/proc/net/igmp6`. Each line starts with the interface index, device name, address (32
/// hex digits) and user count.
fn parse_igmp6(text: &str) -> Vec<(MulticastMembership, usize)> {
    text.lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            let device = words.next()?.parse().ok()?;
            let group = u128::from_str_radix(words.nth(1)?, 16).ok()?;
            let users = words.next()?.parse().ok()?;
            Some(((IpAddr::V6(Ipv6Addr::from(group)), device), users))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_net_igmp() {
        // Printed by Linux 6.18 on a little-endian machine; the group is 239.1.2.3.
        let text = "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n\
                    1\tlo        :     1      V3\n\
                    \t\t\t\t010000E0     1 0:00000000\t\t0\n\
                    4\teth0      :     2      V3\n\
                    \t\t\t\t030201EF     2 0:00000000\t\t0\n\
                    \t\t\t\t010000E0     1 0:00000000\t\t0\n";
        let found = parse_igmp(text);
        if cfg!(target_endian = "little") {
            assert!(found.contains(&(("239.1.2.3".parse().expect("address"), 4), 2)));
        }
        assert_eq!(found.len(), 3);
    }

    #[test]
    fn parses_proc_net_igmp6() {
        let text = "4    eth0            ff150000000000000000000000000007     1 00000004 0\n";
        assert_eq!(parse_igmp6(text), [(("ff15::7".parse().expect("address"), 4), 1)]);
    }

    #[test]
    fn detects_link_scope_groups() {
        for (group, expected) in
            [("224.0.0.251", true), ("239.1.2.3", false), ("ff02::1", true), ("ff15::1", false)]
        {
            assert_eq!(is_link_scope(group.parse().expect("address")), expected, "{group}");
        }
    }
}
