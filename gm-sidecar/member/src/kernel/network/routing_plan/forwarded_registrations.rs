//! Forwards registration traffic to a key server behind this gateway.
//!
//! A gateway intercepts UDP port 4500 to decrypt ESP for protected hosts. Registration uses the
//! same port and would be intercepted too. This module exempts the key servers that are in the
//! local bypass list.

use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gm_core::ip::protocol::UDP;
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::{FlowAction, RuleOrigin, TrafficPlan};

use super::{HostNetwork, MAIN_TABLE_ID, RoutingParams, RoutingRule};

/// Builds the routing rules that forward registration traffic to key servers. These rules must
/// precede the rules that intercept ESP.
pub(super) fn build_rules(
    plan: &TrafficPlan,
    params: &RoutingParams,
    host: &HostNetwork,
) -> Vec<RoutingRule> {
    let mut rules = Vec::new();
    for entry in &plan.entries {
        let responses = &entry.selector;
        let is_key_server_bypass = entry.origin == RuleOrigin::Local
            && entry.treatment == FlowAction::Plaintext
            && responses.protocol == Some(UDP)
            && responses.source_ports != ANY_PORT
            && responses.source_ports.contains(&NAT_TRAVERSAL_PORT)
            && !responses.source.matches_all_addresses()
            && host.forwarding_families.contains(&responses.family());
        if !is_key_server_bypass {
            continue;
        }
        for network in responses.source.cidr_prefixes() {
            for interface in &params.interfaces {
                rules.push(RoutingRule {
                    input_interface: Some(interface.clone()),
                    destination: Some(network),
                    protocol: Some(UDP),
                    destination_ports: Some((NAT_TRAVERSAL_PORT, NAT_TRAVERSAL_PORT)),
                    ..RoutingRule::new(responses.family(), MAIN_TABLE_ID)
                });
            }
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use gm_core::ip::Family;
    use gm_core::member::traffic_plan::KernelPolicyEntry;
    use gm_core::spd::{AddressRange, Selector};

    use super::*;

    #[test]
    fn gateway_forwards_registrations_to_bypassed_key_server() {
        let any = Family::V4.address_range();
        let key_server = AddressRange::from_network("172.20.0.2/32".parse().expect("a network"));
        let entry = |origin, source, source_ports| KernelPolicyEntry {
            origin,
            treatment: FlowAction::Plaintext,
            selector: Selector {
                protocol: Some(UDP),
                source_ports,
                ..Selector::from_address_ranges(source, any)
            },
        };
        let params = RoutingParams {
            mark: gm_firewall::layout::Mark::own(None),
            table: 7848,
            tun: "getvpn0".to_owned(),
            interfaces: vec!["eth0".to_owned()],
        };
        let found = |entry: KernelPolicyEntry, forwards: Vec<Family>| {
            let plan = TrafficPlan { entries: vec![entry], ..TrafficPlan::default() };
            let host = HostNetwork { forwarding_families: forwards, ..HostNetwork::default() };
            build_rules(&plan, &params, &host)
        };
        let expected = RoutingRule {
            input_interface: Some("eth0".to_owned()),
            destination: Some("172.20.0.2/32".parse().expect("a network")),
            protocol: Some(UDP),
            destination_ports: Some((4500, 4500)),
            ..RoutingRule::new(Family::V4, MAIN_TABLE_ID)
        };
        let named = entry(RuleOrigin::Local, key_server, 4500..=4500);
        assert_eq!(found(named.clone(), vec![Family::V4]), [expected]);
        assert_eq!(found(named, Vec::new()), [], "forwarding is disabled");
        for other in [
            entry(RuleOrigin::Local, key_server, 848..=848),
            entry(RuleOrigin::Local, key_server, ANY_PORT),
            entry(RuleOrigin::Local, any, 4500..=4500),
            entry(RuleOrigin::Group(7), key_server, 4500..=4500),
        ] {
            assert_eq!(found(other, vec![Family::V4]), []);
        }
    }
}
