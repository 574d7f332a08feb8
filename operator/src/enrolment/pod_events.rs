//! Publishes Events on pods that explain why they are still waiting for keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crds::enrolment::{GroupReport, MemberReport};
use crds::node_member::PodName;
use k8s_openapi::api::core::v1::Pod;
use runtime::lock;
use runtime::message::Message;

use super::Refused;
use super::caller::Caller;
use crate::events::Events;
use crate::messages::{NOT_ENROLLED, NOT_REGISTERED};

/// Time for which a problem must persist before it is reported. Brief failures at pod startup are
/// normal.
const PATIENCE: Duration = Duration::from_secs(4);
/// Minimum interval between identical Events for one pod, which retries every few seconds.
const QUIET: Duration = Duration::from_secs(60);
/// The reason that a member reports during its first registration attempt.
const UNDER_WAY: &str = "Registering";
/// Maximum number of tracked pods. Beyond this limit the oldest entry is evicted, so its Event may
/// be repeated early.
const MOST: usize = 4096;

/// Rate-limited publisher of Events on pods. Clones share the same state.
#[derive(Clone, Default)]
pub struct PodEvents {
    last: Arc<Mutex<BTreeMap<PodName, Said>>>,
}

/// The current enrolment or registration problem of a pod.
struct Said {
    note: String,
    since: Instant,
    /// Time when an Event was last published for this problem.
    at: Option<Instant>,
}

impl PodEvents {
    /// Publishes an Event with the reason why the pod's enrolment was rejected.
    pub(super) fn refused(&self, events: &Events, caller: &Caller, refused: &Refused) {
        let note = format!("{}: {}", refused.reason, refused.message);
        self.emit(events, caller, &NOT_ENROLLED, note);
    }

    /// Publishes an Event if the member's report shows that it has no keys for a group.
    pub(super) fn report(&self, events: &Events, caller: &Caller, report: &MemberReport) {
        // Do not report a first registration attempt that is still in progress.
        let waiting = |group: &&GroupReport| {
            !group.registered && !["", UNDER_WAY].contains(&group.reason.as_str())
        };
        let Some(group) = report.groups.iter().find(waiting) else {
            return;
        };
        self.emit(events, caller, &NOT_REGISTERED, without_keys(group));
    }

    fn emit(&self, events: &Events, caller: &Caller, message: &'static Message, note: String) {
        if !self.is_news(&caller.key, &note, runtime::clock::now()) {
            return;
        }
        let (events, pod): (Events, Arc<Pod>) = (events.clone(), Arc::clone(&caller.pod));
        tokio::spawn(async move { events.emit(&*pod, message, "Enrol", &note).await });
    }

    /// Returns whether the problem has lasted for the grace period and was not reported recently.
    /// If so, marks it as reported at `now`.
    fn is_news(&self, pod: &PodName, note: &str, now: Instant) -> bool {
        let mut last = lock(&self.last);
        if last.len() >= MOST && !last.contains_key(pod) {
            let oldest = last.iter().min_by_key(|(_, said)| said.since);
            if let Some(oldest) = oldest.map(|(pod, _)| pod.clone()) {
                last.remove(&oldest);
            }
        }
        let new = || Said {
            note: note.to_owned(),
            since: now,
            at: None,
        };
        let said = last.entry(pod.clone()).or_insert_with(new);
        if said.note != note {
            *said = new();
        }
        let lasting = now.saturating_duration_since(said.since) >= PATIENCE;
        let quiet = said
            .at
            .is_none_or(|at| now.saturating_duration_since(at) >= QUIET);
        if lasting && quiet {
            said.at = Some(now);
        }
        lasting && quiet
    }
}

/// Formats the Event note for a member that has no keys for `group`.
fn without_keys(group: &GroupReport) -> String {
    let meanwhile = if group.exposed {
        "is sent unencrypted"
    } else {
        "is dropped"
    };
    format!(
        "the member has no keys for group {} yet: {}; until then, the group's traffic {meanwhile}",
        group.group_id, group.reason
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> PodName {
        PodName {
            namespace: "wan".to_owned(),
            name: name.to_owned(),
            uid: name.to_owned(),
        }
    }

    #[test]
    fn what_lasts_is_said_once_a_minute_and_something_else_after_a_moment_as_well() {
        let (pod_events, start) = (PodEvents::default(), Instant::now());
        let say = |name: &str, note: &str, after: u64| {
            pod_events.is_news(&pod(name), note, start + Duration::from_secs(after))
        };
        assert!(!say("a", "no key server", 0));
        assert!(say("a", "no key server", 4));
        assert!(!say("a", "no key server", 59));
        assert!(!say("b", "no key server", 59));
        assert!(say("a", "no key server", 64));
        assert!(!say("a", "not selected", 65));
        assert!(say("a", "not selected", 70));
    }

    #[test]
    fn what_goes_in_clear_for_want_of_keys_is_not_said_to_be_dropped() {
        let note = |exposed| {
            without_keys(&GroupReport {
                exposed,
                ..GroupReport::default()
            })
        };
        assert!(note(true).ends_with("the group's traffic is sent unencrypted"));
        assert!(note(false).ends_with("the group's traffic is dropped"));
    }

    #[test]
    fn memory_stays_bounded() {
        let (pod_events, start) = (PodEvents::default(), Instant::now());
        for number in 0..MOST + 10 {
            let at = start + Duration::from_millis(number as u64);
            pod_events.is_news(&pod(&number.to_string()), "waits", at);
        }
        assert_eq!(
            pod_events.last.lock().expect("mutex is not poisoned").len(),
            MOST
        );
    }
}
