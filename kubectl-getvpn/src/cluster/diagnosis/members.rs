//! Checks each member's status report for missing firewall rules, missing keys and dropped packets.

use crds::member_report::Report;
use crds::v1alpha1::Problem;
use operator_core::health::{CUT_OFF_REMEDY, Recorder};
use operator_core::member_status::REASON_POD_CUT_OFF;
use operator_core::objects::list_utils::{array_items, counted};
use serde::Deserialize;

use super::drops;
use super::resource::build_parse_failure;
use super::snapshot::NamespaceSnapshot;

/// How long a member may be without the feed before that is reported. It loses the feed for a few
/// seconds whenever the operator's leader changes.
const MAX_FEED_STALE_SECONDS: u64 = 30;

/// Time in which the member of a new pod gets its keys.
const START_SECONDS: i64 = 15;

/// Checks all members and returns the reports that could be parsed, each with its pod's name.
pub(super) fn check<'a>(
    snapshot: &'a NamespaceSnapshot,
    findings: &mut Vec<Problem>,
) -> Vec<(&'a str, Report)> {
    // The operator reports a pod that does not get past its start.
    let is_in_transition = |name: &str| {
        let mut pods = snapshot.pods.iter().map(|pod| &pod.metadata);
        pods.find(|pod| pod.name.as_deref() == Some(name)).is_some_and(|pod| {
            let created = pod.creation_timestamp.as_ref();
            pod.deletion_timestamp.is_some()
                || created.is_some_and(|time| snapshot.now - time.0.as_second() < START_SECONDS)
        })
    };
    for (pod, error) in
        snapshot.unreachable_members.iter().filter(|(pod, _)| !is_in_transition(pod))
    {
        let message = format!("querying the member's status failed: {error}");
        let remedy = format!(
            "check that the pod's node is up (`kubectl describe pod {pod}`), and then `kubectl getvpn logs {pod}`"
        );
        Recorder::new("Pod", pod, findings).add_warning("SidecarSilent", &message, &remedy);
    }
    let mut reports = Vec::new();
    for (pod, json) in &snapshot.members {
        let mut recorder = Recorder::new("Pod", pod, findings);
        match Report::deserialize(json) {
            Ok(report) => {
                // A member lists the senders of dropped packets in `lastOffenders`. The diagnosis
                // uses that list to ignore old drops. Older releases do not report the field, and
                // `Report` parses a missing list as empty. Check the raw JSON to distinguish the
                // two cases.
                let lists_senders =
                    array_items(&json["groups"]).any(|group| group["lastOffenders"].is_array());
                let has_failed = report.groups.iter().any(|group| group.last_error.is_some());
                if has_failed || !is_in_transition(pod) {
                    check_report(&report, &mut recorder);
                }
                let later = snapshot.later_reports.get(pod);
                let later = later.and_then(|json| Report::deserialize(json).ok());
                drops::check(&report, later.as_ref(), lists_senders, &mut recorder);
                reports.push((pod.as_str(), report));
            }
            Err(error) => {
                findings.push(build_parse_failure("Pod", pod, "the member's report", &error))
            }
        }
    }
    reports
}

fn check_report(report: &Report, recorder: &mut Recorder<'_>) {
    let firewall = &report.guard;
    if !firewall.installed {
        let message = "the member's firewall rules are not installed";
        recorder.add_error("NoGuard", message, "save the member's log, then restart the pod");
    }
    for group in report.groups.iter().filter(|group| !group.registered) {
        let cause =
            group.last_error.as_deref().unwrap_or("no registration attempt has finished yet");
        let message = format!("the member has no keys for group {}: {cause}", group.group_id);
        let remedy = "see docs/how-to/runbooks/index.md#members-not-registered";
        recorder.add_error("NotRegistered", &message, remedy);
    }
    if let Some(cause) = &report.cut_off {
        let message = format!("the pod is cut off from other members: {cause}");
        recorder.add_error(REASON_POD_CUT_OFF, &message, CUT_OFF_REMEDY);
    }
    if let Some(seconds) = report.feed_stale_seconds.filter(|it| *it > MAX_FEED_STALE_SECONDS) {
        let message = format!(
            "the member has received no updates from the operator for {seconds} s, so it may not know of new pods and Service endpoints"
        );
        let remedy = "check that the operator is running and that the pod's node can reach it: `kubectl get pods -A -o wide -l app.kubernetes.io/component=operator`";
        recorder.add_warning("FeedStale", &message, remedy);
    }
    if let Some(count @ 1..) = firewall.unmatched.get("unmatched_outbound") {
        let examples = firewall.unmatched_examples.iter().take(3).map(String::as_str);
        let message = format!(
            "{} not encrypted because a Permit rule matches the destination but none matches the source: {}",
            counted(count, "packet was", "packets were"),
            examples.collect::<Vec<_>>().join(", ")
        );
        let remedy = "if NAT is applied before the member, permit the translated addresses; if these packets may stay unencrypted, add a Deny rule";
        recorder.add_warning("UnmatchedSource", &message, remedy);
    }
}
