//! Stores the status reports that this replica has received from members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use crds::enrolment::MemberReport;
use crds::node_member::PodName;
use tokio::sync::broadcast;

/// Time after which a member's status report expires.
///
/// A member reports every five minutes when connected to the operator's leader replica, and every
/// minute otherwise.
const MAX_REPORT_AGE: Duration = Duration::from_secs(900);

#[derive(Debug, Default)]
struct ReportTable {
    /// The latest report of each pod, with the time it was received.
    reports: BTreeMap<PodName, (MemberReport, Instant)>,
    /// The pods whose latest report came on the feed.
    on_feed: BTreeSet<PodName>,
    /// Time when expired reports were last removed.
    last_sweep: Option<Instant>,
}

/// The latest report of each pod. Clones share the same map.
#[derive(Clone, Debug)]
pub struct MemberReports {
    latest: Arc<RwLock<ReportTable>>,
    changed: broadcast::Sender<(String, String)>,
}

impl Default for MemberReports {
    fn default() -> Self {
        Self {
            latest: Arc::default(),
            changed: broadcast::channel(1024).0,
        }
    }
}

impl MemberReports {
    /// Stores `report`, and notifies subscribers if it differs from the pod's previous report.
    pub fn record(&self, pod: PodName, report: MemberReport) {
        if self.insert(pod.clone(), report, runtime::clock::now()) {
            self.notify_subscribers((pod.namespace, pod.name));
        }
    }

    /// Like [`Self::record`], for a member that sends every change to this replica.
    pub fn record_from_feed(&self, pod: PodName, report: MemberReport) {
        let is_new = self.get_current(&pod).as_ref() != Some(&report);
        self.insert(pod.clone(), report, runtime::clock::now());
        let mut latest = self.latest.write().unwrap_or_else(PoisonError::into_inner);
        latest.on_feed.insert(pod.clone());
        if is_new {
            self.notify_subscribers((pod.namespace, pod.name));
        }
    }

    /// Stops treating reports as current, because this replica no longer serves the feed.
    pub fn handle_feed_closed(&self) {
        let mut latest = self.latest.write().unwrap_or_else(PoisonError::into_inner);
        latest.on_feed.clear();
    }

    /// Returns a pod's report if it came on the feed. A long poll can go to any replica, so another
    /// replica may have a newer report.
    fn get_current(&self, pod: &PodName) -> Option<MemberReport> {
        let latest = self.latest.read().unwrap_or_else(PoisonError::into_inner);
        let is_on_feed = latest.on_feed.contains(pod);
        drop(latest);
        self.get(pod).filter(|_| is_on_feed)
    }

    /// Returns the pod's report if it is current and says that the member is not ready.
    pub fn get_current_failure(&self, pod: &PodName) -> Option<MemberReport> {
        let report = self.get_current(pod);
        report.filter(|it| it.groups.iter().any(|group| !group.registered))
    }

    /// Records that a pod's member exited at `exited_at`, unless a newer report has arrived.
    pub fn record_exit(&self, pod: PodName, exited_at: Instant) {
        let latest = self.latest.read().unwrap_or_else(PoisonError::into_inner);
        let last = latest.reports.get(&pod).filter(|(_, at)| *at <= exited_at);
        let last = last.map(|(report, _)| report.clone());
        drop(latest);
        if let Some(mut report) = last {
            for group in &mut report.groups {
                (group.registered, group.reason) = (false, "MemberExited".to_owned());
            }
            self.record_from_feed(pod, report);
        }
    }

    /// Notifies subscribers that a pod's status report has changed. `pod` is `(namespace, name)`.
    pub fn notify_subscribers(&self, pod: (String, String)) {
        // Ignore the error for a channel without receivers. Only the operator's leader replica has
        // subscribers.
        let _ = self.changed.send(pod);
    }

    /// Stores `report` and returns whether it differs from the previous report. Also periodically
    /// removes expired reports, which cleans up after deleted pods.
    fn insert(&self, pod: PodName, report: MemberReport, now: Instant) -> bool {
        let mut latest = self.latest.write().unwrap_or_else(PoisonError::into_inner);
        let age_of = |received_at: Instant| now.saturating_duration_since(received_at);
        if latest
            .last_sweep
            .is_none_or(|last_sweep| age_of(last_sweep) > MAX_REPORT_AGE)
        {
            latest
                .reports
                .retain(|_, (_, received_at)| age_of(*received_at) <= MAX_REPORT_AGE);
            let ReportTable {
                reports, on_feed, ..
            } = &mut *latest;
            on_feed.retain(|it| reports.contains_key(it));
            latest.last_sweep = Some(now);
        }
        latest.on_feed.remove(&pod);
        let previous = latest.reports.insert(pod, (report.clone(), now));
        previous.is_none_or(|(previous, _)| previous != report)
    }

    /// Returns the latest report of a pod, unless it has expired.
    pub fn get(&self, pod: &PodName) -> Option<MemberReport> {
        let latest = self.latest.read().unwrap_or_else(PoisonError::into_inner);
        let (report, received_at) = latest.reports.get(pod)?;
        let age = runtime::clock::now().saturating_duration_since(*received_at);
        (age <= MAX_REPORT_AGE).then(|| report.clone())
    }

    /// Subscribes to changes in the pods' status reports. Each event is a pod's
    /// `(namespace, name)`. A receiver that falls 1024 events behind gets a `Lagged` error.
    pub fn subscribe(&self) -> broadcast::Receiver<(String, String)> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> PodName {
        PodName {
            namespace: "wan".to_owned(),
            name: name.to_owned(),
            uid: "1".to_owned(),
        }
    }

    #[test]
    fn notifies_only_when_report_changes() {
        let reports = MemberReports::default();
        let mut changes = reports.subscribe();
        reports.record(pod("web-0"), MemberReport::default());
        reports.record(pod("web-0"), MemberReport::default());
        assert_eq!(
            changes.try_recv().ok(),
            Some(("wan".to_owned(), "web-0".to_owned()))
        );
        assert!(changes.try_recv().is_err());
        assert!(reports.get(&pod("web-0")).is_some());
    }

    #[test]
    fn removes_expired_reports() {
        let (reports, start) = (MemberReports::default(), Instant::now());
        let receive = |name: &str, seconds: u64| {
            let received_at = start + Duration::from_secs(seconds);
            reports.insert(pod(name), MemberReport::default(), received_at);
        };
        receive("gone", 0);
        for minute in 0..=20 {
            receive("stays", 60 * minute);
        }
        let latest = reports.latest.read().expect("lock is not poisoned");
        assert_eq!(latest.reports.keys().collect::<Vec<_>>(), [&pod("stays")]);
    }
}
