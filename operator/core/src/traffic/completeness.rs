//! Decides whether the counts of a GroupMember's members are complete. All times are Unix seconds.

use std::collections::{BTreeMap, HashMap};

use crds::feed::TrafficCounts;

use super::MAX_DATING_ERROR_SECONDS;
use crate::workload::Workload;

/// Time without counts after which a member's traffic is missing.
const SILENCE_SECONDS: i64 = 3 * TrafficCounts::INTERVAL.as_secs() as i64;
/// Time by which the last counts can follow the end of their pod, as after a forced deletion.
const LAST_COUNTS_DELAY_SECONDS: i64 = 30;

/// The latest message of a member. See [`TrafficCounts`].
#[derive(Clone, Copy, Debug)]
pub struct Contact {
    pub time: i64,
    /// The time of the first message that this replica has got since the member last stopped.
    pub first_time: i64,
    pub sends_last: bool,
    pub is_last: bool,
}

impl Contact {
    /// Returns whether the member has been gone for longer than a restart takes.
    pub(super) fn has_stopped(&self, now: i64) -> bool {
        self.is_last && now - self.time > LAST_COUNTS_DELAY_SECONDS
    }
}

/// A pod or host that has a member.
#[derive(Clone, Copy)]
pub struct Counter<'a> {
    pub workload: &'a Workload,
    /// Whether it should send last counts. Applies until the member says so itself.
    pub sends_last: bool,
}

/// The members that have run in the period, by UID.
#[derive(Debug, Default)]
pub(super) struct Completeness(BTreeMap<String, Member>);

#[derive(Debug)]
struct Member {
    name: String,
    created: i64,
    first_seen: i64,
    ended: Option<i64>,
    /// Whether it has run its containers, and was expected to send last counts.
    owes_last: bool,
    /// The time of last counts that the pod has outlived, as when it left the group and came back.
    outlived: Option<i64>,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Its counts are complete up to this time, and more are expected soon.
    Counting(i64),
    /// It has just started.
    Starting,
    Missing,
    Done,
}

#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) reporting: usize,
    /// The members that are missing, or have just started.
    pub(super) silent: Vec<String>,
    /// The members that are missing, each with the last time at which it ran.
    pub(super) missing: Vec<(String, i64)>,
    /// The time up to which the counts of all other members are complete.
    pub(super) until: i64,
}

impl Completeness {
    /// `contacts` are by UID.
    pub(super) fn update(
        &mut self,
        counters: &[Counter<'_>],
        contacts: &HashMap<String, Contact>,
        since: i64,
        now: i64,
    ) -> Summary {
        let mut present = HashMap::new();
        for counter in counters {
            let pod = counter.workload;
            present.insert(pod.uid.as_str(), pod);
            let created = pod.created.as_ref().map_or(0, |time| time.0.as_second());
            // A short Job can finish between two updates.
            if is_live(pod) || (pod.is_finished && !pod.addresses.is_empty() && created >= since) {
                let member = self.0.entry(pod.uid.clone()).or_insert_with(|| Member {
                    name: pod.name.clone(),
                    created,
                    first_seen: now,
                    ended: None,
                    owes_last: false,
                    outlived: None,
                    state: State::Starting,
                });
                member.owes_last |= counter.sends_last
                    && (pod.is_running || (pod.is_finished && !pod.is_terminating));
            }
        }
        let mut summary = Summary { until: now, ..Summary::default() };
        self.0.retain(|uid, member| {
            let pod = present.get(uid.as_str()).copied();
            member.update(pod, contacts.get(uid), since, now);
            summary.add(member, pod.is_some_and(|pod| pod.is_active()), now);
            pod.is_some() || member.state != State::Done
        });
        summary
    }

    /// Returns whether counts from this member would change the summary.
    pub(super) fn awaits(&self, uid: &str) -> bool {
        self.0
            .get(uid)
            .is_some_and(|member| matches!(member.state, State::Starting | State::Missing))
    }
}

fn is_live(pod: &Workload) -> bool {
    !(pod.is_finished || pod.addresses.is_empty())
}

impl Member {
    fn update(&mut self, pod: Option<&Workload>, contact: Option<&Contact>, since: i64, now: i64) {
        self.ended = if pod.is_some_and(is_live) { None } else { self.ended.or(Some(now)) };
        let is_ending = self.ended.is_some() || pod.is_some_and(|pod| pod.is_terminating);
        let is_outlived = |last: &&Contact| {
            last.has_stopped(now) || (last.is_last && last.time < self.first_seen)
        };
        if !is_ending && let Some(old) = contact.filter(is_outlived) {
            self.outlived = Some(old.time);
        }
        let has_sent_last = self.state == State::Done
            || contact.is_some_and(|last| last.is_last && self.outlived != Some(last.time));
        let last = contact.map_or(self.first_seen, |last| last.time);
        let must_send_last = contact.map_or(self.owes_last, |last| last.sends_last);
        let counted_until = contact.map_or(last - MAX_DATING_ERROR_SECONDS, |_| last);
        self.state = match self.ended {
            _ if is_ending && has_sent_last => State::Done,
            Some(ended) if ended < since => State::Done,
            Some(ended) if ended - last > SILENCE_SECONDS => State::Missing,
            Some(_) if !must_send_last => State::Done,
            Some(ended) if now - ended > LAST_COUNTS_DELAY_SECONDS => State::Missing,
            Some(_) => State::Counting(counted_until),
            None if now - last > SILENCE_SECONDS => State::Missing,
            None if contact.is_some() && last >= since => State::Counting(last),
            None if contact.is_none() && self.created >= since => State::Starting,
            None => State::Missing,
        };
    }
}

impl Summary {
    fn add(&mut self, member: &Member, is_active: bool, now: i64) {
        match member.state {
            State::Counting(until) => {
                self.reporting += usize::from(is_active);
                self.until = self.until.min(until);
            }
            State::Starting => {
                self.silent.extend(is_active.then(|| member.name.clone()));
                self.until = self.until.min(member.first_seen - MAX_DATING_ERROR_SECONDS);
            }
            State::Missing => {
                self.silent.push(member.name.clone());
                self.missing.push((member.name.clone(), member.ended.unwrap_or(now)));
            }
            State::Done => {}
        }
    }
}
