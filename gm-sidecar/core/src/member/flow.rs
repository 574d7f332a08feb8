//! Intersection, reversal and formatting of traffic selectors.
//!
//! The selector types are defined in [`crate::spd`]. The firewall, routing and ESP code share these
//! types, so they all interpret a rule in the same way.

use std::fmt;
use std::ops::RangeInclusive;

use crate::ip::Family;
use crate::spd::{AddressRange, Selector};

pub const ANY_PORT: RangeInclusive<u16> = 0..=u16::MAX;

impl Selector {
    /// Returns a selector that matches all packets from `source` to `destination`.
    pub fn from_address_ranges(source: AddressRange, destination: AddressRange) -> Self {
        Self {
            source,
            destination,
            protocol: None,
            source_ports: ANY_PORT,
            destination_ports: ANY_PORT,
        }
    }

    /// Returns the selector's address family.
    pub fn family(&self) -> Family {
        Family::from_address(self.source.start())
    }

    /// Returns whether the selector matches only multicast packets.
    pub fn is_multicast(&self) -> bool {
        self.destination.start().is_multicast() && self.destination.end().is_multicast()
    }

    /// Returns a selector for the packets that match both selectors, or `None` if they are
    /// disjoint.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let protocol = match (self.protocol, other.protocol) {
            (Some(left), Some(right)) if left != right => return None,
            (left, right) => left.or(right),
        };
        Some(Self {
            source: self.source.intersection(&other.source)?,
            destination: self.destination.intersection(&other.destination)?,
            protocol,
            source_ports: intersect_port_ranges(&self.source_ports, &other.source_ports)?,
            destination_ports: intersect_port_ranges(
                &self.destination_ports,
                &other.destination_ports,
            )?,
        })
    }

    /// Returns whether this selector matches every packet that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        self.intersection(other).as_ref() == Some(other)
    }

    /// Returns the selector for the reverse direction, with source and destination swapped.
    pub fn reversed(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            protocol: self.protocol,
            source_ports: self.destination_ports.clone(),
            destination_ports: self.source_ports.clone(),
        }
    }
}

fn intersect_port_ranges(
    left: &RangeInclusive<u16>,
    right: &RangeInclusive<u16>,
) -> Option<RangeInclusive<u16>> {
    let common = *left.start().max(right.start())..=*left.end().min(right.end());
    (!common.is_empty()).then_some(common)
}

impl fmt::Display for Selector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family() {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        };
        let source = self.source.display_string();
        let destination = self.destination.display_string();
        if self.is_between_members() {
            write!(formatter, "{family} between members")?;
        } else {
            write!(formatter, "{family} {source} -> {destination}")?;
        }
        if let Some(protocol) = self.protocol {
            write!(formatter, " protocol {protocol}")?;
        }
        for (name, ports) in
            [("source", &self.source_ports), ("destination", &self.destination_ports)]
        {
            if *ports != ANY_PORT {
                write!(formatter, " {name} ports {}-{}", ports.start(), ports.end())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn range(first: &str, last: &str) -> AddressRange {
        AddressRange::new(first.parse().expect("address"), last.parse().expect("address"))
            .expect("ordered")
    }

    #[test]
    fn a_range_splits_into_the_fewest_networks() {
        let networks: Vec<String> =
            range("10.0.0.1", "10.0.0.6").cidr_prefixes().iter().map(ToString::to_string).collect();
        assert_eq!(networks, ["10.0.0.1/32", "10.0.0.2/31", "10.0.0.4/31", "10.0.0.6/32"]);
        assert_eq!(Family::V6.address_range().cidr_prefixes().len(), 1);
    }

    #[test]
    fn families_and_order_are_checked() {
        let (v4, v6): (IpAddr, IpAddr) =
            ("10.0.0.1".parse().expect("address"), "::1".parse().expect("address"));
        assert_eq!(AddressRange::new(v4, v6), None);
        assert_eq!(AddressRange::new("10.0.0.2".parse().expect("address"), v4), None);
        assert!(!Family::V4.address_range().contains(v6));
        assert!(range("10.0.0.0", "224.0.0.0").overlaps_multicast());
        assert!(!range("10.0.0.0", "223.255.255.255").overlaps_multicast());
    }

    #[test]
    fn intersection_matches_common_packets() {
        let between = |first: &str, last: &str| {
            let addresses = range(first, last);
            Selector::from_address_ranges(addresses, addresses)
        };
        let mut web = between("10.0.0.0", "10.0.255.255");
        web.protocol = Some(6);
        web.destination_ports = 80..=443;
        let mut high = between("10.0.9.0", "10.9.255.255");
        high.destination_ports = 400..=u16::MAX;
        let common = web.intersection(&high).expect("common packets");
        let mut expected = between("10.0.9.0", "10.0.255.255");
        expected.protocol = Some(6);
        expected.destination_ports = 400..=443;
        assert_eq!(common, expected);
        assert_eq!(high.intersection(&web), Some(expected));

        high.protocol = Some(17);
        assert_eq!(web.intersection(&high), None, "protocols");
        high.protocol = None;
        high.destination_ports = 444..=u16::MAX;
        assert_eq!(web.intersection(&high), None, "ports");
        let elsewhere = between("10.1.0.0", "10.1.0.0");
        assert_eq!(web.intersection(&elsewhere), None, "addresses");
    }

    #[test]
    fn mirroring_exchanges_addresses_and_ports() {
        let mut flow = Selector::from_address_ranges(
            range("10.1.0.0", "10.1.255.255"),
            range("10.2.0.0", "10.2.255.255"),
        );
        flow.protocol = Some(6);
        flow.destination_ports = 22..=22;
        let mirrored = flow.reversed();
        assert_eq!(
            mirrored.to_string(),
            "IPv4 10.2.0.0/16 -> 10.1.0.0/16 protocol 6 source ports 22-22"
        );
        assert_eq!(mirrored.reversed(), flow);
    }
}
