//! Converts a GroupMember's bypass flows (unencrypted traffic) to policy rules.

use crds::policy::{Action, Rule};
use crds::v1alpha1::Flow;
use ipnet::IpNet;
use operator_core::resources::flow::{parse_port_ranges, protocol_number};

/// Builds `Deny` (do not encrypt) rules for both directions of `flow`.
pub(super) fn flow_to_bypass_rules(flow: &Flow) -> Vec<Rule> {
    let any = ["0.0.0.0/0", "::/0"].map(|text| text.parse::<IpNet>().expect("well-formed"));
    let networks = |network: &Option<crds::v1alpha1::Cidr>| -> Vec<IpNet> {
        match network {
            Some(network) => network.0.parse().into_iter().collect(),
            None => any.to_vec(),
        }
    };
    let mut rules = Vec::new();
    for source in networks(&flow.source) {
        for destination in networks(&flow.destination) {
            if source.addr().is_ipv4() != destination.addr().is_ipv4() {
                continue;
            }
            let forward = Rule {
                name: flow.name.clone(),
                action: Action::Deny,
                protocol: protocol_number(flow.protocol, flow.protocol_number),
                source,
                destination,
                source_ports: parse_port_ranges(&flow.source_ports).unwrap_or_default(),
                destination_ports: parse_port_ranges(&flow.destination_ports).unwrap_or_default(),
            };
            let reverse = Rule {
                source: forward.destination,
                destination: forward.source,
                source_ports: forward.destination_ports.clone(),
                destination_ports: forward.source_ports.clone(),
                ..forward.clone()
            };
            rules.extend([forward, reverse]);
        }
    }
    rules
}
