use super::*;
use crate::kernel::network::egress_map::EgressRoute;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::AddressRange;

const PROTECT: FlowAction = FlowAction::Protect { outbound: true, inbound: true };

fn params() -> RoutingParams {
    RoutingParams {
        mark: Mark::own(None),
        table: 7848,
        tun: "getvpn0".to_owned(),
        interfaces: vec!["eth0".to_owned()],
    }
}

fn network(text: &str) -> IpNet {
    text.parse().expect("network")
}

fn plan(entries: &[(FlowAction, &str, &str)]) -> TrafficPlan {
    TrafficPlan {
        closed: false,
        exposed: false,
        allow_plaintext: Vec::new(),
        entries: entries
            .iter()
            .map(|(treatment, source, destination)| KernelPolicyEntry {
                origin: RuleOrigin::Group(1),
                treatment: *treatment,
                selector: Selector::from_address_ranges(
                    AddressRange::from_network(network(source)),
                    AddressRange::from_network(network(destination)),
                ),
            })
            .collect(),
        inbound_only: Vec::new(),
    }
}

fn host(address: &str) -> HostNetwork {
    HostNetwork { addresses: vec![address.parse().expect("address")], ..HostNetwork::default() }
}

/// Formats the access list's rules, omitting the rules for our own packets and for packets from the
/// TUN device.
fn entry_rules(routing: &RoutingPlan) -> Vec<String> {
    routing
        .rules
        .iter()
        .filter(|rule| rule.mark.is_none() && rule.input_interface.is_none())
        .map(|rule| {
            let text = |network: Option<IpNet>| network.map_or("any".to_owned(), |n| n.to_string());
            format!("{} -> {} in {}", text(rule.source), text(rule.destination), rule.table)
        })
        .collect()
}

#[test]
fn rules_follow_list_order_and_plaintext_uses_main_table() {
    let routing = RoutingPlan::build(
        &plan(&[
            (FlowAction::Plaintext, "10.1.0.0/16", "10.1.9.0/24"),
            (PROTECT, "10.1.0.0/16", "10.1.0.0/16"),
        ]),
        &params(),
        &host("10.1.1.2"),
    );
    assert_eq!(entry_rules(&routing), ["any -> 10.1.9.0/24 in 254", "any -> 10.1.0.0/16 in 7848"]);
    assert_eq!(routing.rules[0].mark, Some(Mark::own(None)));
    assert_eq!(
        routing.routes,
        [Route {
            table: 7848,
            destination: network("10.1.0.0/16"),
            kind: RouteKind::Tunnel,
            preferred_source: Some("10.1.1.2".parse().expect("address")),
        }]
    );
}

#[test]
fn source_rule_exists_only_if_host_can_route_from_that_source() {
    let policy = plan(&[(PROTECT, "10.7.0.0/16", "10.8.0.0/16")]);
    let mut host = host("10.1.1.2");
    let routing = RoutingPlan::build(&policy, &params(), &host);
    assert!(entry_rules(&routing).is_empty() && routing.routes.is_empty());
    host.other_addresses = vec!["10.7.0.1".parse().expect("address")];
    let routing = RoutingPlan::build(&policy, &params(), &host);
    assert_eq!(entry_rules(&routing), ["10.7.0.0/16 -> 10.8.0.0/16 in 7848"]);
    assert_eq!(routing.routes[0].preferred_source, None);
}

#[test]
fn receive_only_flows_use_main_table() {
    let receive = FlowAction::Protect { outbound: false, inbound: false };
    let routing = RoutingPlan::build(
        &plan(&[(receive, "0.0.0.0/0", "0.0.0.0/0")]),
        &params(),
        &host("10.1.1.2"),
    );
    assert_eq!(entry_rules(&routing), ["any -> any in 254"]);
    assert!(routing.routes.is_empty());
}

#[test]
fn unprotected_networks_precede_access_list() {
    let mut host = host("10.1.1.2");
    host.unprotected_networks = vec![network("10.1.5.0/24")];
    let routing =
        RoutingPlan::build(&plan(&[(PROTECT, "0.0.0.0/0", "0.0.0.0/0")]), &params(), &host);
    assert_eq!(entry_rules(&routing), ["any -> 10.1.5.0/24 in 254", "any -> any in 7848"]);
}

#[test]
fn a_network_behind_another_interface_does_not_hide_a_smaller_protected_one() {
    let unprotected = ["10.0.0.0/14", "10.1.5.0/24"].map(network);
    let protected = ["10.1.0.0/16", "192.0.2.0/24"].map(network);
    assert_eq!(
        subtract_protected_subnets(&unprotected, &protected),
        ["10.0.0.0/16", "10.2.0.0/15", "10.1.5.0/24"].map(network)
    );
}

#[test]
fn prefix_splitting_is_bounded() {
    let all = |last: &str| -> Vec<IpNet> {
        (0..200).map(|number| network(&format!("10.{number}.{last}"))).collect()
    };
    let unprotected = all("0.0/16");
    let protected = all("1.0/24");
    let split = subtract_protected_subnets(&unprotected, &protected);
    assert!(
        split.len() > unprotected.len()
            && split.len() <= unprotected.len() + MAX_RULES_FROM_PREFIX_SPLITTING
    );
}

#[test]
fn gateway_intercepts_esp_for_hosts_behind_it() {
    let mut host = host("10.1.1.2");
    host.forwarding_families = vec![Family::V4];
    host.egress = EgressMap::new(vec![EgressRoute {
        source: None,
        masquerade_source: None,
        network: network("10.7.0.0/16"),
        metric: 0,
        unprotected: true,
    }]);
    let routing =
        RoutingPlan::build(&plan(&[(PROTECT, "10.0.0.0/8", "10.0.0.0/8")]), &params(), &host);
    let by_interface = |rule: &&RoutingRule| rule.input_interface.as_deref() == Some("eth0");
    let transit: Vec<_> = routing
        .rules
        .iter()
        .filter(by_interface)
        .map(|rule| (rule.protocol, rule.destination_ports, rule.table))
        .collect();
    let port = Some((4500, 4500));
    assert_eq!(
        transit,
        [
            // The firewall marks fragments, which have no port.
            (None, None, 7849),
            (Some(17), port, 7849),
            (Some(17), port, MAIN_TABLE_ID),
            (Some(50), None, 7849),
            (Some(50), None, MAIN_TABLE_ID),
        ]
    );
    let intercepted: Vec<(IpNet, RouteKind)> = routing
        .routes
        .iter()
        .filter(|route| route.table == 7849)
        .map(|route| (route.destination, route.kind))
        .collect();
    assert_eq!(
        intercepted,
        [(network("10.0.0.0/8"), RouteKind::Throw), (network("10.7.0.0/16"), RouteKind::Local),]
    );
}

#[test]
fn matches_ports_only_for_protocols_with_ports() {
    let mut policy = plan(&[(PROTECT, "0.0.0.0/0", "0.0.0.0/0")]);
    policy.entries[0].selector.protocol = Some(17);
    policy.entries[0].selector.destination_ports = 0..=99;
    let rule = RoutingPlan::build(&policy, &params(), &host("10.1.1.2")).rules[2].clone();
    assert_eq!(rule.destination_ports, Some((1, 99)));
    policy.entries[0].selector.protocol = Some(1);
    let rule = RoutingPlan::build(&policy, &params(), &host("10.1.1.2")).rules[2].clone();
    assert_eq!(rule.destination_ports, None);
}

#[test]
fn routes_ipv6_multicast_to_tun_in_local_table() {
    let routing = RoutingPlan::build(
        &plan(&[(PROTECT, "fd00::/16", "ff15::/16")]),
        &params(),
        &host("fd00::2"),
    );
    assert_eq!(
        routing.routes.iter().map(|route| (route.table, route.kind)).collect::<Vec<_>>(),
        [(7848, RouteKind::Tunnel), (LOCAL_TABLE_ID, RouteKind::TunnelMulticast)]
    );
}

#[test]
fn port_ranges_stay_within_what_the_kernel_accepts() {
    let all = Family::V4.address_range();
    let routed = |destination_ports| {
        let selector = Selector {
            protocol: Some(6),
            destination_ports,
            ..Selector::from_address_ranges(all, all)
        };
        build_acl_entry_rules(&selector, 1, &[None]).pop().map(|it| it.destination_ports)
    };
    assert_eq!(routed(1024..=65_535), Some(Some((1024, 65_534))));
    assert_eq!(routed(0..=1023), Some(Some((1, 1023))));
    assert_eq!(routed(65_535..=65_535), None);
}
