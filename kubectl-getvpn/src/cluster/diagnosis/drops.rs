//! Reports the packets that a member drops.
//!
//! A member counts drops since it started, so a counter does not show whether a fault is over. Drops
//! are a problem only if the counter grows between two reports, or if their sender is recent.

use std::collections::BTreeMap;

use crds::member_report::{DropSourceReport, Report};
use operator_core::objects::list_utils::counted;

use super::finding::{FindingRecorder, Severity};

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
        "group_key_refused",
        "a sender uses the group key for traffic that needs pair keys, so it missed a rekey or forges packets: see docs/how-to/pair-keys.md",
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
        "no_peer_key",
        "the roster has no public key for a peer, which is normal while that pod starts: see docs/how-to/pair-keys.md",
    ),
    (
        UNKNOWN_SPI,
        "the sender belongs to another group, was evicted, or missed a rekey; pods that call each other need the same group: check with `kubectl getvpn explain`",
    ),
];

/// The drop reason of packets with a key that the member lacks. A few are normal while it starts.
const UNKNOWN_SPI: &str = "unknown_spi";
/// Name prefix of the firewall's counters for unencrypted packets of protected flows.
const PLAINTEXT_COUNTER_PREFIX: &str = "clear_";

/// How long a source address is reported after it last sent an unencrypted packet.
const RECENT_PLAINTEXT_WINDOW_SECONDS: u64 = 600;
/// How long such a source address is a problem.
const ACTIVE_PLAINTEXT_WINDOW_SECONDS: u64 = 60;

/// Returns whether a member has counted drops, so that [`check`] needs a later report.
pub(crate) fn has_drops(report: &Report) -> bool {
    let reasons = REMEDIES_BY_DROP_REASON.iter().map(|(reason, _)| *reason);
    let mut counts = (reasons.chain([UNKNOWN_SPI])).filter_map(|reason| report.drops.get(reason));
    counts.any(|count| *count > 0) || plaintext_counters(report).next().is_some()
}

/// Checks the drop counters in `report`. Without a `later` report, all drops count as current.
///
/// `lists_senders` is false for older members, which do not report `lastOffenders`.
pub(super) fn check(
    report: &Report,
    later: Option<&Report>,
    lists_senders: bool,
    recorder: &mut FindingRecorder<'_>,
) {
    let has_grown = |counters: fn(&Report) -> &BTreeMap<String, u64>, name: &str| {
        later.is_none_or(|later| counters(later).get(name) > counters(report).get(name))
    };
    for (severity, remedies) in [
        (Severity::Warning, REMEDIES_BY_DROP_REASON),
        (Severity::Note, NOTES_BY_DROP_REASON),
    ] {
        for &(reason, remedy) in remedies {
            let Some(count @ 1..) = report.drops.get(reason) else {
                continue;
            };
            let message = format!(
                "{} dropped as `{reason}` since the member started",
                counted(count, "packet was", "packets were")
            );
            let is_current = has_grown(|it| &it.drops, reason);
            match severity {
                Severity::Warning if !is_current => add_past_drops(recorder, reason, &message),
                _ if reason == UNKNOWN_SPI && !is_current => {}
                _ => recorder.add(severity, reason, &message, remedy),
            }
        }
    }
    for (rule, count) in plaintext_counters(report) {
        let mut message =
            format!("the firewall dropped {count} unencrypted packets of protected flows");
        let mut is_current = has_grown(|it| &it.guard.drops, rule);
        // The member records the senders only of inbound packets.
        if rule == "clear_inbound" && lists_senders {
            let senders = recent_plaintext_senders(later.unwrap_or(report));
            let Some(age) = senders.iter().map(|it| it.last_seen_seconds).min() else {
                continue;
            };
            is_current = age <= ACTIVE_PLAINTEXT_WINDOW_SECONDS;
            let senders = Vec::from_iter(senders.into_iter().map(describe_sender));
            message = format!("{message}, most recently from {}", senders.join(", "));
        }
        if is_current {
            recorder.add_warning(rule, &message, "see docs/how-to/runbooks/clear-traffic.md");
        } else {
            add_past_drops(recorder, rule, &message);
        }
    }
}

fn add_past_drops(recorder: &mut FindingRecorder<'_>, reason: &str, message: &str) {
    let message = format!("{message}; none were dropped during this check");
    let remedy = "nothing, unless traffic still fails; then run this command while it fails";
    recorder.add(Severity::Note, reason, &message, remedy);
}

fn plaintext_counters(report: &Report) -> impl Iterator<Item = (&String, &u64)> {
    let counters = report.guard.drops.iter();
    counters.filter(|(rule, count)| rule.starts_with(PLAINTEXT_COUNTER_PREFIX) && **count > 0)
}

fn recent_plaintext_senders(report: &Report) -> Vec<&DropSourceReport> {
    let senders = report.groups.iter().flat_map(|group| &group.last_offenders);
    senders
        .filter(|it| {
            it.reason == "clear" && it.last_seen_seconds <= RECENT_PLAINTEXT_WINDOW_SECONDS
        })
        .collect()
}

fn describe_sender(sender: &DropSourceReport) -> String {
    let (address, age) = (&sender.source, sender.last_seen_seconds);
    match &sender.source_name {
        Some(name) => format!("{name} ({address}) {age} s ago"),
        None => format!("{address} {age} s ago"),
    }
}
