//! The status reports that this replica has received from members.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crds::enrolment::MemberReport;
use crds::node_member::PodName;

use super::Index;
use super::reads::Key;

/// Time after which a member's status report expires.
///
/// A member reports every five minutes when connected to the operator's leader replica, and every
/// minute otherwise.
const MAX_REPORT_AGE: Duration = Duration::from_secs(900);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportSource {
    /// The member sends every change to this replica.
    Feed,
    /// A long poll can go to any replica, so another replica may have a newer report.
    LongPoll,
}

#[derive(Default)]
pub(super) struct Reports {
    /// By UID.
    latest: BTreeMap<String, (MemberReport, ReportSource, Instant)>,
    /// By UID: until when a member last sent plaintext because it had failed open.
    pub(super) exposed_until: BTreeMap<String, Instant>,
    next_sweep: Option<Instant>,
}

impl Reports {
    pub(super) fn get(&self, uid: &str, now: Instant) -> Option<(&MemberReport, ReportSource)> {
        let (report, source, received_at) = self.latest.get(uid)?;
        (now <= *received_at + MAX_REPORT_AGE).then_some((report, *source))
    }
}

pub(super) fn is_exposed(report: &MemberReport) -> bool {
    report.groups.iter().any(|group| group.exposed)
}

impl Index {
    pub fn record_report(
        &mut self,
        pod: &PodName,
        report: MemberReport,
        source: ReportSource,
        now: Instant,
    ) {
        if self.reports.get(&pod.uid, now) != Some((&report, source)) {
            self.record_activity(&pod.uid);
        }
        let Reports { latest, exposed_until, next_sweep } = &mut self.reports;
        if next_sweep.is_none_or(|at| at <= now) {
            latest.retain(|_, (.., received_at)| now <= *received_at + MAX_REPORT_AGE);
            exposed_until.retain(|uid, _| latest.contains_key(uid));
            *next_sweep = Some(now + MAX_REPORT_AGE);
        }
        if is_exposed(&report) || latest.get(&pod.uid).is_some_and(|(old, ..)| is_exposed(old)) {
            exposed_until.insert(pod.uid.clone(), now);
        }
        latest.insert(pod.uid.clone(), (report, source, now));
    }

    /// Records that a pod's member exited at `exited_at`, unless a newer report has arrived.
    pub fn record_exit(&mut self, pod: &PodName, exited_at: Instant, now: Instant) {
        let last = self.reports.latest.get(&pod.uid);
        if let Some((mut report, ..)) = last.filter(|(.., at)| *at <= exited_at).cloned() {
            for group in &mut report.groups {
                group.registered = false;
                group.reason = "MemberExited".to_owned();
            }
            self.record_report(pod, report, ReportSource::Feed, now);
        }
    }

    /// Stops treating reports as current, because this replica no longer serves the feed.
    pub fn handle_feed_closed(&mut self) {
        for (_, source, _) in self.reports.latest.values_mut() {
            *source = ReportSource::LongPoll;
        }
    }

    /// Repeats the decisions that have read the member's report, because its flows have changed.
    pub fn record_activity(&mut self, uid: &str) {
        self.counters.record_change(Key::Report(uid));
    }
}
