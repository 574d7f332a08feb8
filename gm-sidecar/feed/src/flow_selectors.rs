//! Converts configured flows into traffic selectors for the data path and the firewall.

use std::ops::RangeInclusive;

use crds::member_config::{FlowEntry, Ports, Protocol};
use gm_core::ip::Family;
use gm_core::member::flow::ANY_PORT;
use gm_core::spd::{AddressRange, Selector};
use ipnet::IpNet;

/// Converts configured flows to traffic selectors. Each combination of IP family, source port range
/// and destination port range yields one selector.
pub fn build_selectors(entries: &[FlowEntry]) -> Vec<Selector> {
    entries.iter().flat_map(flow_entry_to_selectors).collect()
}

fn flow_entry_to_selectors(entry: &FlowEntry) -> Vec<Selector> {
    let families = match entry.source.or(entry.destination) {
        Some(IpNet::V4(_)) => &[Family::V4][..],
        Some(IpNet::V6(_)) => &[Family::V6],
        None => &[Family::V4, Family::V6],
    };
    let mut selectors = Vec::new();
    for &family in families {
        let range = |network: Option<IpNet>| {
            network.map_or(family.address_range(), AddressRange::from_network)
        };
        for source_ports in port_ranges(&entry.source_ports) {
            for destination_ports in port_ranges(&entry.destination_ports) {
                selectors.push(Selector {
                    source: range(entry.source),
                    destination: range(entry.destination),
                    protocol: entry.protocol.map(|Protocol(number)| number),
                    source_ports: source_ports.clone(),
                    destination_ports,
                });
            }
        }
    }
    selectors
}

fn port_ranges(ports: &[Ports]) -> Vec<RangeInclusive<u16>> {
    if ports.is_empty() {
        return vec![ANY_PORT];
    }
    ports.iter().map(|Ports(range)| range.clone()).collect()
}
