//! Publishes Kubernetes Events that explain why a pod has no keys yet.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crds::enrolment::{GroupReport, MemberReport, RELEASED_REASON};
use crds::node_member::{PodName, StartFailure};
use operator_core::workload::Workload;
use runtime::lock;
use runtime::message::Message;

use super::EnrolmentError;
use super::caller::AuthenticatedPod;
use crate::k8s::events::EventPublisher;
use crate::messages::{BUDGET_EXCEEDED, NOT_ENROLLED, NOT_REGISTERED, SIDECAR_RELEASED};

/// Time for which a problem must persist before it is reported. Brief failures at pod startup are
/// normal.
const MIN_PROBLEM_DURATION: Duration = Duration::from_secs(4);
/// Minimum interval between identical Events for one pod. Pods retry every few seconds, which would
/// otherwise repeat the Event each time.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The `reason` in a member's status report while it first registers with a key server.
const REGISTERING_REASON: &str = "Registering";
/// Maximum number of tracked pods. Beyond this limit the oldest entry is evicted, so its Event may
/// be repeated early.
const MAX_TRACKED_PODS: usize = 4096;

/// A rate-limited publisher of Kubernetes Events about pods. Clones share the same state.
#[derive(Clone, Default)]
pub struct PodEventPublisher {
    problems: Arc<Mutex<BTreeMap<PodName, PodFailureRecord>>>,
}

/// The current enrolment or registration problem of a pod.
struct PodFailureRecord {
    note: String,
    first_seen: Instant,
    /// Time when an Event was last published for this problem.
    last_emitted: Option<Instant>,
}

impl PodEventPublisher {
    /// Publishes an Event with the reason why the pod's enrolment was rejected.
    pub(super) fn report_rejection(
        &self,
        events: &EventPublisher,
        caller: &AuthenticatedPod,
        rejection: &EnrolmentError,
    ) {
        let note = format!("{}: {}", rejection.reason, rejection.message);
        self.publish_rate_limited_event(events, caller, &NOT_ENROLLED, note);
    }

    /// Publishes an Event with the error of a member that does not start. Its agent has already
    /// waited for the problem to persist, and repeats it only twice a minute.
    pub(super) fn report_start_failure(
        &self,
        events: &EventPublisher,
        pod: &Workload,
        failure: &StartFailure,
    ) {
        let note = format!("the member does not start: {}", failure.message);
        if self.should_publish_event(&failure.pod, &note, Duration::ZERO, runtime::clock::now()) {
            spawn_event(events, pod, &NOT_ENROLLED, note);
        }
    }

    /// Publishes an Event on a pod whose NetworkPolicies exceed the budget.
    pub(super) fn report_large_policies(
        &self,
        events: &EventPublisher,
        caller: &AuthenticatedPod,
        note: String,
    ) {
        if self.should_publish_event(&caller.key, &note, Duration::ZERO, runtime::clock::now()) {
            spawn_event(events, &caller.request.pod, &BUDGET_EXCEEDED, note);
        }
    }

    /// Publishes an Event if the member's report shows that it has no keys for a group.
    pub(super) fn report_missing_keys(
        &self,
        events: &EventPublisher,
        caller: &AuthenticatedPod,
        report: &MemberReport,
    ) {
        // Do not report a first registration attempt that is still in progress.
        let waiting = |group: &&GroupReport| {
            !group.registered && !["", REGISTERING_REASON].contains(&group.reason.as_str())
        };
        let Some(group) = report.groups.iter().find(waiting) else {
            return;
        };
        let (message, note) = match group.reason.as_str() {
            RELEASED_REASON => (
                &SIDECAR_RELEASED,
                "`gm-sidecar release` has turned encryption off; recreate the pod to turn it on"
                    .to_owned(),
            ),
            _ => (&NOT_REGISTERED, format_missing_keys_message(group)),
        };
        self.publish_rate_limited_event(events, caller, message, note);
    }

    fn publish_rate_limited_event(
        &self,
        events: &EventPublisher,
        caller: &AuthenticatedPod,
        message: &'static Message,
        note: String,
    ) {
        if self.should_publish_event(
            &caller.key,
            &note,
            MIN_PROBLEM_DURATION,
            runtime::clock::now(),
        ) {
            spawn_event(events, &caller.request.pod, message, note);
        }
    }

    /// Returns whether to publish an Event for a pod's problem, and if so records the time.
    ///
    /// The problem must have lasted for `min_duration` and must not have been reported recently.
    fn should_publish_event(
        &self,
        pod: &PodName,
        note: &str,
        min_duration: Duration,
        now: Instant,
    ) -> bool {
        let mut problems = lock(&self.problems);
        if problems.len() >= MAX_TRACKED_PODS && !problems.contains_key(pod) {
            let oldest = problems.iter().min_by_key(|(_, problem)| problem.first_seen);
            if let Some(oldest) = oldest.map(|(pod, _)| pod.clone()) {
                problems.remove(&oldest);
            }
        }
        let new =
            || PodFailureRecord { note: note.to_owned(), first_seen: now, last_emitted: None };
        let problem = problems.entry(pod.clone()).or_insert_with(new);
        if problem.note != note {
            *problem = new();
        }
        let has_persisted = now.saturating_duration_since(problem.first_seen) >= min_duration;
        let is_due = problem
            .last_emitted
            .is_none_or(|at| now.saturating_duration_since(at) >= MIN_REPEAT_INTERVAL);
        if has_persisted && is_due {
            problem.last_emitted = Some(now);
        }
        has_persisted && is_due
    }
}

fn spawn_event(events: &EventPublisher, pod: &Workload, message: &'static Message, note: String) {
    let Some(pod) = pod.pod.clone() else { return };
    let events = events.clone();
    tokio::spawn(async move { events.log_and_publish(&*pod, message, "Enrol", &note).await });
}

/// Formats the Event note for a member that has no keys for `group`.
fn format_missing_keys_message(group: &GroupReport) -> String {
    let effect = if group.exposed { "is sent unencrypted" } else { "is dropped" };
    format!(
        "the member has no keys for group {} yet: {}; until then, the group's traffic {effect}",
        group.group_id, group.reason
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> PodName {
        PodName { namespace: "wan".to_owned(), name: name.to_owned(), uid: name.to_owned() }
    }

    #[test]
    fn emits_after_grace_period_and_at_most_once_per_minute() {
        let pod_events = PodEventPublisher::default();
        let start = Instant::now();
        let emits = |name: &str, note: &str, after: u64| {
            pod_events.should_publish_event(
                &pod(name),
                note,
                MIN_PROBLEM_DURATION,
                start + Duration::from_secs(after),
            )
        };
        assert!(!emits("a", "no key server", 0));
        assert!(emits("a", "no key server", 4));
        assert!(!emits("a", "no key server", 59));
        assert!(!emits("b", "no key server", 59));
        assert!(emits("a", "no key server", 64));
        assert!(!emits("a", "not selected", 65));
        assert!(emits("a", "not selected", 70));
    }

    #[test]
    fn note_distinguishes_unencrypted_from_dropped_traffic() {
        let note = |exposed| {
            format_missing_keys_message(&GroupReport { exposed, ..GroupReport::default() })
        };
        assert!(note(true).ends_with("the group's traffic is sent unencrypted"));
        assert!(note(false).ends_with("the group's traffic is dropped"));
    }

    #[test]
    fn memory_stays_bounded() {
        let pod_events = PodEventPublisher::default();
        let start = Instant::now();
        for number in 0..MAX_TRACKED_PODS + 10 {
            let at = start + Duration::from_millis(number as u64);
            pod_events.should_publish_event(
                &pod(&number.to_string()),
                "waits",
                MIN_PROBLEM_DURATION,
                at,
            );
        }
        assert_eq!(
            pod_events.problems.lock().expect("mutex is not poisoned").len(),
            MAX_TRACKED_PODS
        );
    }
}
