//! The state of a member as text for people.

use std::fmt::Write as _;

use crds::member_config::KeyProtocol;

use super::offenders::OffenderReport;
use super::report::{GroupReport, Report, TrafficKeyReport};

/// Names of protocols (IANA protocol-numbers).
const PROTOCOLS: [(&str, &str); 8] = [
    ("1", "ICMP"),
    ("2", "IGMP"),
    ("6", "TCP"),
    ("17", "UDP"),
    ("47", "GRE"),
    ("50", "ESP"),
    ("58", "ICMPv6"),
    ("89", "OSPF"),
];

/// A report as lines of text.
pub fn render(report: &Report) -> String {
    let mut text = String::new();
    let ready = match (&report.not_ready, report.ready) {
        (_, true) => "ready".to_owned(),
        (Some(why), false) => format!("not ready ({})", why.replace('\n', "; ")),
        (None, false) => "not ready".to_owned(),
    };
    let guard = match (report.guard.installed, report.guard.closed) {
        (false, _) => "MISSING",
        (true, true) => "closed: only allowed flows pass",
        (true, false) if report.guard.exposed => {
            "EXPOSED: a group was never joined, and what it may protect goes unencrypted"
        }
        (true, false) => "open: protected flows only encrypted",
    };
    let _ = writeln!(text, "member {}: {ready}", report.name);
    let _ = writeln!(text, "firewall rules  {guard}");
    let _ = writeln!(
        text,
        "device          {} mtu {}",
        report.device.name, report.device.mtu
    );
    let _ = writeln!(
        text,
        "packets         {} sent encrypted, {} received encrypted",
        report.packets.sent, report.packets.received
    );
    let _ = writeln!(
        text,
        "replay windows  {} kept, {} made room for others",
        report.replay_windows.kept, report.replay_windows.evicted
    );
    if !report.without_multicast.is_empty() {
        let _ = writeln!(
            text,
            "no multicast    {}",
            report.without_multicast.join(", ")
        );
    }
    for (rule, count) in report.guard.drops.iter().filter(|(_, count)| **count > 0) {
        let _ = writeln!(text, "dropped         {count} by drop rule {rule}");
    }
    for (reason, count) in &report.drops {
        let _ = writeln!(text, "dropped         {count} {reason}");
    }
    let unmatched: u64 = report.guard.unmatched.values().sum();
    if unmatched > 0 {
        let _ = writeln!(
            text,
            "not encrypted   {unmatched} for protected addresses, from addresses that no rule covers: {}",
            report.guard.unmatched_examples.join(", ")
        );
    }
    if !report.access_list.is_empty() {
        text.push_str("access list\n");
    }
    for entry in &report.access_list {
        let _ = writeln!(
            text,
            "  {:<5}{:<12}{:<25}{}",
            entry.number,
            entry.origin,
            entry.action,
            flow(&entry.flow)
        );
    }
    for group in &report.groups {
        render_group(&mut text, group);
    }
    text
}

/// A flow in the words of people: `IPv4 any -> 10.0.0.0/8 TCP destination port 22`.
fn flow(written: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    let mut rest = written.split(' ').peekable();
    while let Some(word) = rest.next() {
        let next = rest.peek().copied().unwrap_or_default();
        let name = PROTOCOLS.iter().find(|(number, _)| *number == next);
        match (word, name, next.split_once('-')) {
            ("protocol", Some((_, name)), _) => {
                words.push((*name).to_owned());
                rest.next();
            }
            ("ports", _, Some((first, last))) if first == last => {
                words.push(format!("port {first}"));
                rest.next();
            }
            _ => words.push(word.to_owned()),
        }
    }
    words.join(" ")
}

fn render_group(text: &mut String, group: &GroupReport) {
    let _ = writeln!(text, "\ngroup {}", group.group_id);
    let none = || "-".to_owned();
    let number = |value: Option<u64>| value.map_or_else(none, |value| value.to_string());
    let seconds = |value: Option<f64>| value.map_or_else(none, |value| format!("{value:.0} s"));
    let server = match (&group.key_server, &group.key_server_identity) {
        (Some(address), Some(identity)) => format!("{address} ({identity})"),
        _ => "none".to_owned(),
    };
    let _ = writeln!(
        text,
        "  registered    {}",
        if group.registered { "yes" } else { "no" }
    );
    let _ = writeln!(text, "  key server    {server}");
    if group.protocol != KeyProtocol::default() {
        let _ = writeln!(text, "  protocol      {}", group.protocol.word());
    }
    if let Some(error) = &group.last_error {
        let _ = writeln!(text, "  last failure  {error}");
    }
    let _ = writeln!(
        text,
        "  sender-id     {}   policy revision {}   pseudotime {} ms",
        number(group.sender_id.map(u64::from)),
        number(group.policy_revision),
        number(group.pseudotime_milliseconds),
    );
    let last = match (group.last_rekey_message_id, group.last_rekey_seconds) {
        (Some(number), Some(since)) => format!("number {number}, {since:.0} s ago"),
        _ => "none since the registration".to_owned(),
    };
    let _ = writeln!(
        text,
        "  last rekey    {last}; rekey SA ends in {}",
        seconds(group.rekey_sa_remaining_seconds),
    );
    if !group.traffic_keys.is_empty() {
        let _ = writeln!(
            text,
            "  {:<12}{:<6}{:<4}{:<18}{:<10}{:>8}{:>9}{:>11}{:>11}",
            "SPI", "ASSOC", "IP", "ALGORITHM", "PHASE", "STARTS", "ENDS", "SENT", "RECEIVED"
        );
    }
    for key in &group.traffic_keys {
        render_key(text, key);
    }
    if !group.last_offenders.is_empty() {
        let _ = writeln!(
            text,
            "  {:<40}{:<11}{:<10}{:>9}{:>11}",
            "DROPPED FROM", "SENDER-ID", "REASON", "PACKETS", "LAST SEEN"
        );
    }
    for offender in &group.last_offenders {
        render_offender(text, offender);
    }
}

fn render_offender(text: &mut String, offender: &OffenderReport) {
    let sender_id = offender.sender_id.map(|number| number.to_string());
    let _ = writeln!(
        text,
        "  {:<40}{:<11}{:<10}{:>9}{:>10}s",
        offender.source,
        sender_id.as_deref().unwrap_or("-"),
        offender.reason,
        offender.packets,
        offender.last_seen_seconds
    );
}

fn render_key(text: &mut String, key: &TrafficKeyReport) {
    let _ = writeln!(
        text,
        "  {:<12}{:<6}{:<4}{:<18}{:<10}{:>7.0}s{:>8.0}s{:>11}{:>11}",
        key.spi,
        key.association,
        key.ip_version,
        key.algorithm,
        key.phase,
        key.activates_in_seconds,
        key.remaining_seconds,
        key.sent_packets,
        key.received_packets
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::report::GuardReport;

    #[test]
    fn flows_are_shown_with_names_of_protocols_and_single_ports() {
        for (written, shown) in [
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
            assert_eq!(flow(written), shown);
        }
    }

    #[test]
    fn packets_that_no_rule_covers_are_shown_with_examples_and_a_group_without_rekeys_says_so() {
        let report = Report {
            guard: GuardReport {
                unmatched: [("unmatched_outbound".to_owned(), 5)].into(),
                unmatched_examples: vec!["192.0.2.2 -> 10.1.2.2".to_owned()],
                ..GuardReport::default()
            },
            groups: vec![GroupReport::default()],
            ..Report::default()
        };
        let text = render(&report);
        assert!(
            text.contains("not encrypted   5 for protected addresses, from addresses that no rule covers: 192.0.2.2 -> 10.1.2.2\n"),
            "{text}"
        );
        assert!(
            text.contains("last rekey    none since the registration; "),
            "{text}"
        );
        assert!(!render(&Report::default()).contains("not encrypted"));
    }
}
