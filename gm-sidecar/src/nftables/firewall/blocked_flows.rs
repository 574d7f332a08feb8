//! Records what the firewall drops before the first registration, so that `status` can name a flow
//! that the registration depends on.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use crds::feed::FlowDirection;
use crds::member_report::BlockedFlow;

use super::rule_order::Direction;
use crate::netfilter::set_elements::SetElementClient;
use crate::nftables::match_expressions::FAMILIES;

/// Number of flows that are kept for each direction and IP version.
const MAX_FLOWS: usize = 64;

pub(super) fn render_sets() -> String {
    let mut text = String::new();
    for direction in [Direction::Outbound, Direction::Inbound].map(Direction::name) {
        for (_, version) in FAMILIES {
            let _ = writeln!(
                text,
                "\tset blocked_{direction}_{version} {{ type {version}_addr . inet_proto . inet_service; size {MAX_FLOWS}; flags dynamic; timeout 5m; }}"
            );
        }
    }
    text
}

pub(super) fn build_rules(direction: Direction) -> impl Iterator<Item = String> {
    let peer = match direction {
        Direction::Outbound => "daddr",
        Direction::Inbound => "saddr",
    };
    let direction = direction.name();
    FAMILIES.into_iter().flat_map(move |(ip, version)| {
        let update = format!(
            "update @blocked_{direction}_{version} {{ {ip} {peer} . meta l4proto . th dport"
        );
        [
            format!("meta l4proto {{ tcp, udp, sctp }} {update} }}"),
            format!("meta l4proto != {{ tcp, udp, sctp }} {update} & 0 }}"),
        ]
    })
}

/// Returns the recorded flows. Only the closed firewall of a host has the sets.
pub(crate) fn read(table: &str) -> BTreeSet<BlockedFlow> {
    let (mut client, mut flows) = (SetElementClient::default(), BTreeSet::new());
    for (name, direction) in [
        ("outbound", FlowDirection::Outbound),
        ("inbound", FlowDirection::Inbound),
    ] {
        for (_, version) in FAMILIES {
            let elements = client
                .list_elements(table, format!("blocked_{name}_{version}"))
                .unwrap_or_default();
            flows.extend(elements.iter().filter_map(|it| it.flow()).map(
                |(peer, protocol, port)| BlockedFlow {
                    direction,
                    peer,
                    protocol,
                    port,
                },
            ));
        }
    }
    flows
}
