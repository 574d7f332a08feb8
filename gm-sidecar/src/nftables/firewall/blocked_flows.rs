//! Records what the firewall drops before the first registration, so that `status` can name a flow
//! that the registration depends on.

use std::fmt::Write as _;

use crds::feed::FlowDirection;
use crds::member_report::BlockedFlow;

use super::rule_order::Direction;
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

/// Parses a set's elements, such as `192.0.2.1 . 6 . 179 expires 4m`. Other sets have none.
pub(super) fn parse<'a>(set: &str, body: &'a str) -> impl Iterator<Item = BlockedFlow> + use<'a> {
    let direction = match set.rsplit_once('_') {
        Some(("blocked_outbound", _)) => Some(FlowDirection::Outbound),
        Some(("blocked_inbound", _)) => Some(FlowDirection::Inbound),
        _ => None,
    };
    body.split(['{', ',']).filter_map(move |element| {
        let mut fields = element.split_whitespace().step_by(2);
        Some(BlockedFlow {
            direction: direction?,
            peer: fields.next()?.parse().ok()?,
            protocol: fields.next()?.parse().ok()?,
            port: fields.next()?.parse().ok()?,
        })
    })
}
