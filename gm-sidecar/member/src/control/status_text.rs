//! Renders a member's status as human-readable text.

use crds::feed::FlowDirection;
use crds::member_config::KeyProtocol;
use crds::member_config::Protocol;
use crds::member_report::{BlockedFlow, format_flow};
use gm_core::member::host_presets::PresetFlow;
use gm_core::member::{DropSourceReport, GroupReport, TrafficKeyReport};

use super::report::{DeviceReport, PacketTotals, ReplayWindowReport, Report};

/// Number of dropped flows that the text lists. JSON output has more.
const MAX_DROPPED_FLOWS: usize = 10;

/// Renders `report` as multi-line text.
pub fn render(report: &Report) -> String {
    let ready = match (&report.not_ready, report.ready) {
        (_, true) => "ready".to_owned(),
        (Some(not_ready), false) => format!("not ready ({})", not_ready.replace('\n', "; ")),
        (None, false) => "not ready".to_owned(),
    };
    let firewall = match (report.guard.installed, report.guard.closed) {
        (false, _) => "MISSING",
        (true, true) => "closed: only allowed flows pass",
        (true, false) if report.guard.exposed => {
            "EXPOSED: a group was never joined, so its traffic passes unencrypted"
        }
        (true, false) => "active: protected flows pass only encrypted",
    };
    let DeviceReport { name, mtu } = &report.device;
    let PacketTotals { sent, received, .. } = report.packets;
    let ReplayWindowReport { kept, evicted } = report.replay_windows;
    let mut lines = vec![
        format!("member {}: {ready}", report.name),
        format!("firewall rules  {firewall}"),
        format!("device          {name} mtu {mtu}"),
        format!("packets         {sent} sent encrypted, {received} received encrypted"),
        format!("replay windows  {kept} kept, {evicted} evicted"),
    ];
    lines.extend(report.warnings.iter().map(|it| format!("warning         {it}")));
    lines.extend(report.guard.blocked.iter().map(format_blocked_flow));
    if !report.without_multicast.is_empty() {
        let interfaces = report.without_multicast.join(", ");
        lines.push(format!("no multicast    {interfaces}"));
    }
    for (rule, count) in report.guard.drops.iter().filter(|(_, count)| **count > 0) {
        lines.push(format!("dropped         {count} by drop rule {rule}"));
    }
    for (reason, count) in &report.drops {
        lines.push(format!("dropped         {count} {reason}"));
    }
    for flow in report.recent_drops.iter().take(MAX_DROPPED_FLOWS) {
        let peer = flow.describe_peer();
        let reason = &flow.reason;
        let packets = flow.packets;
        let age = flow.last_seen_seconds;
        lines.push(format!("last dropped    {packets} {peer} as {reason}, {age}s ago"));
    }
    let unmatched: u64 = report.guard.unmatched.values().sum();
    if unmatched > 0 {
        lines.push(format!(
            "not encrypted   {unmatched} for protected addresses, from addresses that no rule covers: {}",
            report.guard.unmatched_examples.join(", ")
        ));
    }
    if !report.access_list.is_empty() {
        lines.push("access list".to_owned());
    }
    for entry in &report.access_list {
        let number = entry.number;
        let origin = &entry.origin;
        let action = &entry.action;
        let flow = format_flow(&entry.flow);
        lines.push(format!("  {number:<5}{origin:<18}{action:<25}{flow}"));
    }
    let groups = report.groups.iter().chain(&report.links);
    lines.extend(groups.flat_map(format_group_section));
    lines.join("\n") + "\n"
}

fn format_blocked_flow(flow: &BlockedFlow) -> String {
    let mut text = Protocol::name_of(flow.protocol)
        .map_or_else(|| format!("protocol {}", flow.protocol), str::to_owned);
    if flow.port != 0 {
        text += &format!(" port {}", flow.port);
    }
    text += &match flow.direction {
        FlowDirection::Inbound => format!(" from {}", flow.peer),
        FlowDirection::Outbound => format!(" to {}", flow.peer),
    };
    if let Some(PresetFlow { name, preset, .. }) = PresetFlow::find(flow.protocol, flow.port) {
        text += &format!(" ({name}; see the preset {preset:?})");
    }
    format!("blocked         {text}")
}

fn format_group_section(group: &GroupReport) -> Vec<String> {
    let server = match (&group.key_server, &group.key_server_identity) {
        (Some(address), Some(identity)) => format!("{address} ({identity})"),
        _ => "none".to_owned(),
    };
    let registered = if group.registered { "yes" } else { "no" };
    let mut lines = vec![
        format!("\ngroup {}", group.group_id),
        format!("  registered    {registered}"),
        format!("  key server    {server}"),
    ];
    if group.protocol != KeyProtocol::default() {
        lines.push(format!("  protocol      {}", group.protocol.as_str()));
    }
    if let Some(error) = &group.last_error {
        lines.push(format!("  last failure  {error}"));
    }
    lines.push(format!(
        "  sender-id     {}   policy revision {}   pseudotime {} ms",
        format_or_dash(group.sender_id),
        format_or_dash(group.policy_revision),
        format_or_dash(group.pseudotime_milliseconds),
    ));
    let last = match (group.last_rekey_message_id, group.last_rekey_seconds) {
        (Some(number), Some(since)) => format!("number {number}, {since:.0} s ago"),
        _ => "none since the registration".to_owned(),
    };
    let expires_in = group.rekey_sa_remaining_seconds;
    let expires_in = format_or_dash(expires_in.map(|seconds| format!("{seconds:.0} s")));
    lines.push(format!("  last rekey    {last}; rekey SA ends in {expires_in}"));
    if !group.traffic_keys.is_empty() {
        lines.push(format!(
            "  {:<12}{:<6}{:<4}{:<18}{:<10}{:>8}{:>9}{:>11}{:>11}",
            "SPI", "ASSOC", "IP", "ALGORITHM", "PHASE", "STARTS", "ENDS", "SENT", "RECEIVED"
        ));
    }
    lines.extend(group.traffic_keys.iter().map(format_key_row));
    if !group.last_offenders.is_empty() {
        lines.push(format!(
            "  {:<40}{:<11}{:<10}{:>9}{:>11}",
            "DROPPED FROM", "SENDER-ID", "REASON", "PACKETS", "LAST SEEN"
        ));
    }
    lines.extend(group.last_offenders.iter().map(format_drop_source_row));
    lines
}

fn format_drop_source_row(offender: &DropSourceReport) -> String {
    let sender_id = format_or_dash(offender.sender_id);
    format!(
        "  {:<40}{sender_id:<11}{:<10}{:>9}{:>10}s",
        offender.source, offender.reason, offender.packets, offender.last_seen_seconds
    )
}

fn format_key_row(key: &TrafficKeyReport) -> String {
    format!(
        "  {:<12}{:<6}{:<4}{:<18}{:<10}{:>7.0}s{:>8.0}s{:>11}{:>11}",
        key.spi,
        key.association,
        key.ip_version,
        key.algorithm,
        format!("{:?}", key.phase).to_lowercase(),
        key.activates_in_seconds,
        key.remaining_seconds,
        key.sent_packets,
        key.received_packets
    )
}

fn format_or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::report::FirewallReport;

    #[test]
    fn formats_flows_with_protocol_names_and_single_ports() {
        for (raw, shown) in [
            (
                "IPv4 any -> 10.9.0.0/16 protocol 6 destination ports 22-22",
                "IPv4 any -> 10.9.0.0/16 TCP destination port 22",
            ),
            (
                "IPv4 any -> any protocol 17 source ports 100-200 destination ports 5-5",
                "IPv4 any -> any UDP source ports 100-200 destination port 5",
            ),
            ("IPv6 any -> any protocol 99", "IPv6 any -> any protocol 99"),
        ] {
            assert_eq!(format_flow(raw), shown);
        }
    }

    #[test]
    fn shows_unmatched_packets_and_absence_of_rekeys() {
        let report = Report {
            guard: FirewallReport {
                unmatched: [("unmatched_outbound".to_owned(), 5)].into(),
                unmatched_examples: vec!["192.0.2.2 -> 10.1.2.2".to_owned()],
                ..FirewallReport::default()
            },
            groups: vec![GroupReport::default()],
            ..Report::default()
        };
        let text = render(&report);
        assert!(
            text.contains("not encrypted   5 for protected addresses, from addresses that no rule covers: 192.0.2.2 -> 10.1.2.2\n"),
            "{text}"
        );
        assert!(text.contains("last rekey    none since the registration; "), "{text}");
        assert!(!render(&Report::default()).contains("not encrypted"));
    }
}
