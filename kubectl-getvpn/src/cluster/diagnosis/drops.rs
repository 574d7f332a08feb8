//! Reports the packets that a member drops.
//!
//! A member counts drops since it started, so a counter does not show whether a fault is over. Drops
//! are a problem only if the counter grows between two reports, or if their flow is recent.

use crds::feed::DroppedFlow;
use crds::member_report::{DropSourceReport, Report};
use crds::v1alpha1::Severity;
use operator_core::health::Recorder;
use operator_core::objects::list_utils::{counted, join_truncated};
use operator_core::traffic::drops::{DropKind, Level, find_outbound_fault};

use crate::cluster::table::format_duration;

/// Name prefix of the firewall's counters for unencrypted packets of protected flows.
const PLAINTEXT_COUNTER_PREFIX: &str = "clear_";

/// How long drops are reported after the last one.
const RECENT_DROP_WINDOW_SECONDS: u64 = 600;
/// How long the source of an unencrypted packet is a problem.
const ACTIVE_PLAINTEXT_WINDOW_SECONDS: u64 = 60;
/// How long a failed flow of the pod is a problem. Its client may wait before it tries again.
const FAILED_FLOW_WINDOW_SECONDS: u64 = 30;

/// Returns whether a member has counted drops, so that [`check`] needs a later report.
pub(crate) fn has_drops(report: &Report) -> bool {
    list_drops(report).any(|(kind, _)| kind.level != Level::Intended)
}

fn list_drops(report: &Report) -> impl Iterator<Item = (&'static DropKind, u64)> {
    let counters = report.drops.iter().chain(&report.guard.drops);
    counters
        .filter_map(|(label, count)| Some((DropKind::find(label)?, *count)).filter(|_| *count > 0))
}

/// Checks the drop counters in `report`. Without a `later` report, all drops count as current.
///
/// `lists_senders` is false for older members, which do not report `lastOffenders`.
pub(super) fn check(
    report: &Report,
    later: Option<&Report>,
    lists_senders: bool,
    recorder: &mut Recorder<'_>,
) {
    let latest = later.unwrap_or(report);
    for (kind, count) in list_drops(report) {
        let label = kind.label;
        let mut is_current = later.is_none_or(|later| {
            list_drops(later).any(|(other, new)| other.label == label && new > count)
        });
        let flows = || latest.recent_drops.iter().filter(|flow| flow.reason == label);
        let mut peers = join_truncated(flows().map(describe_peer));
        let mut message =
            format!("the firewall dropped {count} unencrypted packets of protected flows");
        if !label.starts_with(PLAINTEXT_COUNTER_PREFIX) {
            let packets = counted(count, "packet was", "packets were");
            message = format!("{packets} dropped as `{label}` since the member started");
            is_current |= flows().any(|flow| {
                flow.last_seen_seconds <= FAILED_FLOW_WINDOW_SECONDS
                    && find_outbound_fault(flow).is_some()
            });
        } else if label == "clear_inbound" && lists_senders {
            let senders = recent_plaintext_senders(latest);
            let Some(age) = senders.iter().map(|it| it.last_seen_seconds).min() else {
                continue;
            };
            is_current = age <= ACTIVE_PLAINTEXT_WINDOW_SECONDS;
            let senders: Vec<_> = senders.into_iter().map(describe_sender).collect();
            peers = Some(format!("from {}", senders.join(", ")));
        }
        message.extend(peers.map(|peers| format!(", most recently {peers}")));
        let age = flows().map(|flow| flow.last_seen_seconds).min().filter(|_| !is_current);
        if age > Some(RECENT_DROP_WINDOW_SECONDS) {
            continue;
        }
        message
            .extend(age.map(|age| format!("; the last one {} ago", format_duration(age * 1000))));
        match (kind.level, is_current) {
            (Level::Fault, true) => recorder.add_warning(label, &message, kind.remedy),
            (Level::Fault, false) => add_past_drops(recorder, label, &message),
            (Level::Transient, false) => {}
            _ => _ = recorder.add(Severity::Note, label, &message, kind.remedy),
        }
    }
}

/// Quotes the address, so that `diagnose` replaces it with the name of its pod.
fn describe_peer(flow: &DroppedFlow) -> String {
    let text = flow.describe_peer();
    match flow.peer {
        Some(peer) => text.replacen(&peer.to_string(), &format!("`{peer}`"), 1),
        None => text,
    }
}

fn add_past_drops(recorder: &mut Recorder<'_>, reason: &str, message: &str) {
    let message = format!("{message}; none were dropped during this check");
    let remedy = "nothing, unless traffic still fails; then run this command while it fails";
    recorder.add(Severity::Note, reason, &message, remedy);
}

fn recent_plaintext_senders(report: &Report) -> Vec<&DropSourceReport> {
    let senders = report.groups.iter().flat_map(|group| &group.last_offenders);
    senders
        .filter(|it| it.reason == "clear" && it.last_seen_seconds <= RECENT_DROP_WINDOW_SECONDS)
        .collect()
}

fn describe_sender(sender: &DropSourceReport) -> String {
    let address = &sender.source;
    let age = sender.last_seen_seconds;
    match &sender.source_name {
        Some(name) => format!("{name} ({address}) {age} s ago"),
        None => format!("{address} {age} s ago"),
    }
}
