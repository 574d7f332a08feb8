use super::*;
use crate::network::egress_map::Way;
use gm_core::member::traffic_plan::{Origin, PlanEntry, Treatment};
use gm_core::spd::AddressRange;

const PROTECT: Treatment = Treatment::Protect {
    outbound: true,
    inbound: true,
};

fn names() -> Names {
    Names {
        mark: 0x47,
        table: 7848,
        tun: "getvpn0".to_owned(),
        interfaces: vec!["eth0".to_owned()],
    }
}

fn network(text: &str) -> IpNet {
    text.parse().expect("network")
}

fn plan(entries: &[(Treatment, &str, &str)]) -> TrafficPlan {
    TrafficPlan {
        closed: false,
        exposed: false,
        allow_clear: Vec::new(),
        entries: entries
            .iter()
            .map(|(treatment, source, destination)| PlanEntry {
                origin: Origin::Group(1),
                treatment: *treatment,
                selector: Selector::between(
                    AddressRange::network(network(source)),
                    AddressRange::network(network(destination)),
                ),
            })
            .collect(),
        received: Vec::new(),
    }
}

fn host(address: &str) -> Host {
    Host {
        addresses: vec![address.parse().expect("address")],
        ..Host::default()
    }
}

/// Formats the access list's rules, omitting the rules for our own packets and for packets from the
/// TUN device.
fn entry_rules(wanted: &RoutingPlan) -> Vec<String> {
    wanted
        .rules
        .iter()
        .filter(|rule| rule.mark.is_none() && rule.input_interface.is_none())
        .map(|rule| {
            let text = |network: Option<IpNet>| network.map_or("any".to_owned(), |n| n.to_string());
            format!(
                "{} -> {} in {}",
                text(rule.source),
                text(rule.destination),
                rule.table
            )
        })
        .collect()
}

#[test]
fn the_lists_order_is_the_rules_order_and_clear_stays_in_main() {
    let wanted = RoutingPlan::build(
        &plan(&[
            (Treatment::Clear, "10.1.0.0/16", "10.1.9.0/24"),
            (PROTECT, "10.1.0.0/16", "10.1.0.0/16"),
        ]),
        &names(),
        &host("10.1.1.2"),
    );
    assert_eq!(
        entry_rules(&wanted),
        ["any -> 10.1.9.0/24 in 254", "any -> 10.1.0.0/16 in 7848"]
    );
    assert_eq!(wanted.rules[0].mark, Some(0x47));
    assert_eq!(
        wanted.routes,
        [Route {
            table: 7848,
            destination: network("10.1.0.0/16"),
            kind: RouteKind::Tunnel,
            preferred_source: Some("10.1.1.2".parse().expect("address")),
        }]
    );
}

#[test]
fn a_source_that_is_not_ours_stays_in_the_rule_if_its_packets_can_come_by() {
    let policy = plan(&[(PROTECT, "10.7.0.0/16", "10.8.0.0/16")]);
    let mut host = host("10.1.1.2");
    let wanted = RoutingPlan::build(&policy, &names(), &host);
    assert!(entry_rules(&wanted).is_empty() && wanted.routes.is_empty());
    host.other_addresses = vec!["10.7.0.1".parse().expect("address")];
    let wanted = RoutingPlan::build(&policy, &names(), &host);
    assert_eq!(entry_rules(&wanted), ["10.7.0.0/16 -> 10.8.0.0/16 in 7848"]);
    assert_eq!(wanted.routes[0].preferred_source, None);
}

#[test]
fn receive_only_flows_are_sent_the_ordinary_way() {
    let receive = Treatment::Protect {
        outbound: false,
        inbound: false,
    };
    let wanted = RoutingPlan::build(
        &plan(&[(receive, "0.0.0.0/0", "0.0.0.0/0")]),
        &names(),
        &host("10.1.1.2"),
    );
    assert_eq!(entry_rules(&wanted), ["any -> any in 254"]);
    assert!(wanted.routes.is_empty());
}

#[test]
fn networks_behind_other_interfaces_come_before_the_list() {
    let mut host = host("10.1.1.2");
    host.elsewhere = vec![network("10.1.5.0/24")];
    let wanted = RoutingPlan::build(
        &plan(&[(PROTECT, "0.0.0.0/0", "0.0.0.0/0")]),
        &names(),
        &host,
    );
    assert_eq!(
        entry_rules(&wanted),
        ["any -> 10.1.5.0/24 in 254", "any -> any in 7848"]
    );
}

#[test]
fn a_network_behind_another_interface_does_not_hide_a_smaller_protected_one() {
    let elsewhere = ["10.0.0.0/14", "10.1.5.0/24"].map(network);
    let protected = ["10.1.0.0/16", "192.0.2.0/24"].map(network);
    assert_eq!(
        without_protected(&elsewhere, &protected),
        ["10.0.0.0/16", "10.2.0.0/15", "10.1.5.0/24"].map(network)
    );
}

#[test]
fn however_many_networks_are_to_be_cut_there_are_few_more_rules() {
    let all = |last: &str| -> Vec<IpNet> {
        (0..200)
            .map(|number| network(&format!("10.{number}.{last}")))
            .collect()
    };
    let (elsewhere, protected) = (all("0.0/16"), all("1.0/24"));
    let cut = without_protected(&elsewhere, &protected);
    assert!(cut.len() > elsewhere.len() && cut.len() <= elsewhere.len() + MOST_PARTS);
}

#[test]
fn a_gateway_takes_encrypted_packets_for_hosts_behind_it() {
    let mut host = host("10.1.1.2");
    host.forwards = vec![Family::V4];
    host.ways = Ways::new(vec![Way {
        network: network("10.7.0.0/16"),
        metric: 0,
        elsewhere: true,
    }]);
    let wanted = RoutingPlan::build(
        &plan(&[(PROTECT, "10.0.0.0/8", "10.0.0.0/8")]),
        &names(),
        &host,
    );
    let by_interface = |rule: &&Rule| rule.input_interface.as_deref() == Some("eth0");
    let transit: Vec<_> = wanted
        .rules
        .iter()
        .filter(by_interface)
        .map(|rule| (rule.protocol, rule.destination_ports, rule.table))
        .collect();
    let port = Some((4500, 4500));
    assert_eq!(
        transit,
        [
            (Some(17), port, 7849),
            (Some(17), port, MAIN_TABLE),
            (Some(50), None, 7849),
            (Some(50), None, MAIN_TABLE),
        ]
    );
    let taken_in: Vec<(IpNet, RouteKind)> = wanted
        .routes
        .iter()
        .filter(|route| route.table == 7849)
        .map(|route| (route.destination, route.kind))
        .collect();
    assert_eq!(
        taken_in,
        [
            (network("10.0.0.0/8"), RouteKind::NextRule),
            (network("10.7.0.0/16"), RouteKind::Local),
        ]
    );
}

#[test]
fn ports_are_compared_only_where_the_kernel_can() {
    let mut policy = plan(&[(PROTECT, "0.0.0.0/0", "0.0.0.0/0")]);
    policy.entries[0].selector.protocol = Some(17);
    policy.entries[0].selector.destination_ports = 0..=99;
    let rule = RoutingPlan::build(&policy, &names(), &host("10.1.1.2")).rules[2].clone();
    assert_eq!(rule.destination_ports, Some((1, 99)));
    policy.entries[0].selector.protocol = Some(1);
    let rule = RoutingPlan::build(&policy, &names(), &host("10.1.1.2")).rules[2].clone();
    assert_eq!(rule.destination_ports, None);
}

#[test]
fn ipv6_multicast_is_led_into_the_device_by_the_local_table() {
    let wanted = RoutingPlan::build(
        &plan(&[(PROTECT, "fd00::/16", "ff15::/16")]),
        &names(),
        &host("fd00::2"),
    );
    assert_eq!(
        wanted
            .routes
            .iter()
            .map(|route| (route.table, route.kind))
            .collect::<Vec<_>>(),
        [
            (7848, RouteKind::Tunnel),
            (LOCAL_TABLE, RouteKind::TunnelMulticast)
        ]
    );
}
