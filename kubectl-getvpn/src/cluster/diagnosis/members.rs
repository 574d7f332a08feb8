//! Checks each member's status report for missing firewall rules, missing keys and dropped packets.

use crds::member_report::Report;
use serde::Deserialize;

use super::finding::{Finding, FindingRecorder, Severity};
use super::snapshot::NamespaceSnapshot;
use crate::cluster::table::array_items;

/// Pairs of packet drop reason and suggested fix. Only reasons that indicate a problem are listed.
const REMEDIES_BY_DROP_REASON: &[(&str, &str)] = &[
    (
        "outside_time_window",
        "the pseudotimes of the sender and this member differ, or the network delays packets: see docs/how-to/runbooks/pseudotime-drift.md",
    ),
    (
        "replayed",
        "packets arrive twice: see docs/how-to/runbooks/replay-drops-high.md",
    ),
    (
        "authentication_failed",
        "a sender uses another key with a known SPI: compare `kubectl getvpn sa` with the sender's keys",
    ),
    (
        "address_mismatch",
        "addresses of encrypted packets are translated in transit, often where they leave the pod network: exempt the other members from NAT; see docs/how-to/gateway.md",
    ),
    (
        "volume_exhausted",
        "the member reached a key's volume limit before the next key arrived: raise `traffic.lifetimeKilobytes`",
    ),
    (
        "counter_exhausted",
        "the member sent more packets than one key allows: shorten `traffic.lifetimeSeconds` or set `traffic.lifetimeKilobytes`",
    ),
];

/// Pairs of packet drop reason and suggested fix, for drops that may be intentional.
const NOTES_BY_DROP_REASON: &[(&str, &str)] = &[
    (
        "network_policy_ingress",
        "no NetworkPolicy allows this traffic into the pod; if it is needed, add an ingress rule: see docs/how-to/network-policies.md",
    ),
    (
        "network_policy_egress",
        "no NetworkPolicy allows this traffic out of the pod; if it is needed, add an egress rule: see docs/how-to/network-policies.md",
    ),
    (
        "unknown_spi",
        "the sender belongs to another group, was evicted, or missed a rekey; pods that call each other need the same group: check with `kubectl getvpn explain`",
    ),
];

/// How long a source address is reported after it last sent an unencrypted packet.
const RECENT_PLAINTEXT_WINDOW_SECONDS: u64 = 600;

/// Checks all members and returns the reports that could be parsed, each with its pod's name.
pub(super) fn check<'a>(
    snapshot: &'a NamespaceSnapshot,
    findings: &mut Vec<Finding>,
) -> Vec<(&'a str, Report)> {
    for (pod, error) in &snapshot.unreachable_members {
        let message = format!("the member is running, but querying its status failed: {error}");
        let remedy = format!(
            "check `kubectl getvpn logs {pod}`; the query needs permission to `create` pods/exec"
        );
        FindingRecorder::new("Pod", pod, findings).add_warning("SidecarSilent", &message, &remedy);
    }
    let mut reports = Vec::new();
    for (pod, json) in &snapshot.members {
        let mut recorder = FindingRecorder::new("Pod", pod, findings);
        match Report::deserialize(json) {
            Ok(report) => {
                // A member lists the senders of dropped packets in `lastOffenders`. The diagnosis
                // uses that list to ignore old drops. Older releases do not report the field, and
                // `Report` parses a missing list as empty. Check the raw JSON to distinguish the
                // two cases.
                let lists_senders =
                    array_items(&json["groups"]).any(|group| group["lastOffenders"].is_array());
                check_report(&report, &mut recorder);
                check_unencrypted_drops(&report, lists_senders, &mut recorder);
                reports.push((pod.as_str(), report));
            }
            Err(error) => recorder.add_parse_failure("the member's report", &error),
        }
    }
    reports
}

fn check_report(report: &Report, recorder: &mut FindingRecorder<'_>) {
    let firewall = &report.guard;
    if !firewall.installed {
        let message = "the member's firewall rules are not installed";
        recorder.add_error(
            "NoGuard",
            message,
            "save the member's log, then restart the pod",
        );
    }
    for group in report.groups.iter().filter(|group| !group.registered) {
        let cause = group
            .last_error
            .as_deref()
            .unwrap_or("no registration attempt has finished yet");
        let message = format!(
            "the member has no keys for group {}: {cause}",
            group.group_id
        );
        let remedy = "see docs/how-to/runbooks/members-unregistered.md";
        recorder.add_error("NotRegistered", &message, remedy);
    }
    for (severity, remedies) in [
        (Severity::Warning, REMEDIES_BY_DROP_REASON),
        (Severity::Note, NOTES_BY_DROP_REASON),
    ] {
        for (reason, remedy) in remedies {
            if let Some(count @ 1..) = report.drops.get(*reason) {
                let message =
                    format!("{count} packets were dropped as `{reason}` since the member started");
                recorder.add(severity, reason, &message, remedy);
            }
        }
    }
    if let Some(count @ 1..) = firewall.unmatched.get("unmatched_outbound") {
        let examples = firewall
            .unmatched_examples
            .iter()
            .take(3)
            .map(String::as_str);
        let message = format!(
            "{count} packets were not encrypted because a Permit rule matches their destination but none matches their source: {}",
            Vec::from_iter(examples).join(", ")
        );
        let remedy = "if NAT is applied before the member, permit the translated addresses; if these packets may stay unencrypted, add a Deny rule";
        recorder.add_warning("UnmatchedSource", &message, remedy);
    }
}

fn check_unencrypted_drops(
    report: &Report,
    lists_senders: bool,
    recorder: &mut FindingRecorder<'_>,
) {
    for (rule, &count) in &report.guard.drops {
        if !rule.starts_with("clear_") || count == 0 {
            continue;
        }
        let mut message =
            format!("the firewall dropped {count} unencrypted packets of protected flows");
        // List the senders of dropped inbound packets. The member does not record senders for other
        // drops.
        if rule == "clear_inbound" && lists_senders {
            let senders = describe_recent_plaintext_senders(report);
            if senders.is_empty() {
                continue;
            }
            message = format!("{message}, most recently from {}", senders.join(", "));
        }
        recorder.add_warning(rule, &message, "see docs/how-to/runbooks/clear-traffic.md");
    }
}

/// Formats the sources that sent unencrypted packets in the last
/// [`RECENT_PLAINTEXT_WINDOW_SECONDS`].
fn describe_recent_plaintext_senders(report: &Report) -> Vec<String> {
    report
        .groups
        .iter()
        .flat_map(|group| &group.last_offenders)
        .filter(|sender| {
            sender.reason == "clear" && sender.last_seen_seconds <= RECENT_PLAINTEXT_WINDOW_SECONDS
        })
        .map(|sender| {
            let (address, age) = (&sender.source, sender.last_seen_seconds);
            match &sender.source_name {
                Some(name) => format!("{name} ({address}) {age} s ago"),
                None => format!("{address} {age} s ago"),
            }
        })
        .collect()
}
