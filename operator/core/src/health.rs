//! The one list of what is wrong with a group or GroupMember (ADR 33).
//!
//! The operator writes it to `status.health` with [`complete`]. Commands and metrics get it through
//! [`read`], and add only what the operator cannot see.

mod conditions;
#[cfg(test)]
mod tests;

use crds::v1alpha1::{GetVpnGroup, GroupMember, Health, Problem, Severity};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use k8s_openapi::jiff::SignedDuration;

use crate::key_server::status::{
    REASON_KEY_SERVER_MISMATCH, REASON_QUORUM_AT_RISK, REASON_QUORUM_LOST,
};
use crate::link::REASON_PROBES_LOST;
use crate::member_status::REASON_POD_CUT_OFF;
use crate::objects::conditions::{CONDITION_READY, find_condition, is_condition_true};
pub use crate::traffic::verdict::REASON_PROTECTION_LOST;
use crate::workload::{REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY};

pub use conditions::{CUT_OFF_REMEDY, list_problems as list_stated_problems};

/// Condition type: there is a problem that no other condition states.
pub const CONDITION_DEGRADED: &str = "Degraded";

pub const REASON_NOT_OBSERVED: &str = "NotObserved";
/// The operator has stopped renewing the list.
pub const REASON_STATUS_STALE: &str = "StatusStale";
/// The operator is too old to write the list.
pub const REASON_OPERATOR_TOO_OLD: &str = "OperatorTooOld";
pub const REASON_NODE_AGENT_KILLED: &str = "NodeAgentKilled";
pub const REASON_QUORUM_ON_ONE_NODE: &str = "QuorumOnOneNode";

/// The lifetime of a list. The operator decides at least every five and a half minutes.
const LIFETIME: SignedDuration = SignedDuration::from_mins(15);
const RENEW_BEFORE: SignedDuration = SignedDuration::from_mins(11);
/// Tolerated difference between the clocks of the reader and the operator, in seconds.
pub const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

/// Reasons that explain others, the deepest cause first.
const CAUSES: &[&str] = &[
    REASON_KEY_SERVER_MISMATCH,
    REASON_NODE_NOT_READY,
    "FailedCreate",
    "NoOperator",
    "OperatorStopped",
    "VolumePending",
    "CrashLoopBackOff",
    "ErrImagePull",
    "ImagePullBackOff",
    "Unschedulable",
    REASON_QUORUM_LOST,
    "NoQuorum",
    REASON_NODE_AGENT_UNAVAILABLE,
    REASON_POD_CUT_OFF,
    REASON_QUORUM_AT_RISK,
    REASON_PROBES_LOST,
    REASON_NODE_AGENT_KILLED,
    "network_policy_ingress",
    "network_policy_egress",
];

/// Returns the key by which lists are sorted: by severity, and causes before their symptoms.
pub fn urgency(problem: &Problem) -> (Severity, usize) {
    let rank = CAUSES.iter().position(|cause| *cause == problem.reason);
    let is_standing_advice = problem.reason == REASON_QUORUM_ON_ONE_NODE;
    (problem.severity, rank.unwrap_or(CAUSES.len() + usize::from(is_standing_advice)))
}

pub fn sort(problems: &mut Vec<Problem>) {
    problems.sort_by(|one, other| (urgency(one), one).cmp(&(urgency(other), other)));
    problems.dedup();
}

/// Adds the problems of one object to a list.
pub struct Recorder<'a> {
    object: String,
    problems: &'a mut Vec<Problem>,
}

impl<'a> Recorder<'a> {
    pub fn new(kind: &str, name: &str, problems: &'a mut Vec<Problem>) -> Self {
        Self { object: format!("{kind}/{name}"), problems }
    }

    /// Returns the new entry, so that the caller can add its times.
    pub fn add(
        &mut self,
        severity: Severity,
        reason: &str,
        message: &str,
        remedy: &str,
    ) -> &mut Problem {
        let index = self.problems.len();
        self.problems.push(Problem::new(severity, &self.object, reason, message, remedy));
        &mut self.problems[index]
    }

    pub fn add_error(&mut self, reason: &str, message: &str, remedy: &str) {
        self.add(Severity::Error, reason, message, remedy);
    }

    pub fn add_warning(&mut self, reason: &str, message: &str, remedy: &str) {
        self.add(Severity::Warning, reason, message, remedy);
    }
}

/// A group or GroupMember with its stored status.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    kind: &'static str,
    metadata: &'a ObjectMeta,
    observed_generation: Option<i64>,
    conditions: &'a [Condition],
    health: Option<&'a Health>,
}

impl<'a> From<&'a GetVpnGroup> for Subject<'a> {
    fn from(group: &'a GetVpnGroup) -> Self {
        let status = group.status.as_ref();
        Self {
            kind: "GetVpnGroup",
            metadata: &group.metadata,
            observed_generation: status.map(|status| status.observed_generation),
            conditions: status.map_or(&[], |status| &status.conditions),
            health: status.and_then(|status| status.health.as_ref()),
        }
    }
}

impl<'a> From<&'a GroupMember> for Subject<'a> {
    fn from(member: &'a GroupMember) -> Self {
        let status = member.status.as_ref();
        Self {
            kind: "GroupMember",
            metadata: &member.metadata,
            observed_generation: status.map(|status| status.observed_generation),
            conditions: status.map_or(&[], |status| &status.conditions),
            health: status.and_then(|status| status.health.as_ref()),
        }
    }
}

impl<'a> Subject<'a> {
    fn name(&self) -> &'a str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn recorder<'b>(&self, problems: &'b mut Vec<Problem>) -> Recorder<'b> {
        Recorder::new(self.kind, self.name(), problems)
    }

    pub fn stored_problems(&self) -> &'a [Problem] {
        self.health.map_or(&[], |health| &health.problems)
    }

    /// Builds a condition that states `problem`.
    fn render(&self, kind: &str, status: &str, problem: &Problem, now: &Time) -> Condition {
        let before = find_condition(self.conditions, kind).filter(|old| old.status == status);
        Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: problem.reason.clone(),
            message: problem.message.clone(),
            observed_generation: Some(self.metadata.generation.unwrap_or(0)),
            last_transition_time: before.map_or(now, |old| &old.last_transition_time).clone(),
        }
    }
}

/// Returns the next list: what the next `conditions` state, and the `further` problems.
///
/// The most urgent further problem becomes the condition `Degraded`. An error of the subject itself
/// also ends `Ready`.
pub fn complete(
    subject: Subject<'_>,
    conditions: &mut Vec<Condition>,
    mut further: Vec<Problem>,
    now: &Time,
) -> Health {
    let mut problems = conditions::list_problems(subject.kind, subject.name(), conditions);
    sort(&mut further);
    problems.extend_from_slice(&further);
    for problem in &mut problems {
        let mut stored = subject.stored_problems().iter();
        let old =
            stored.find(|old| (&old.object, &old.reason) == (&problem.object, &problem.reason));
        let old = old.and_then(|old| old.since_time.clone());
        problem.since_time = old.or(problem.since_time.take()).or(Some(now.clone()));
        let message = &mut problem.message;
        message.truncate(message.floor_char_boundary(Health::MAX_MESSAGE_LEN));
    }
    sort(&mut problems);
    problems.truncate(Health::MAX_PROBLEMS);

    let object = format!("{}/{}", subject.kind, subject.name());
    let own_error = further
        .iter()
        .find(|problem| problem.severity == Severity::Error && problem.object == object);
    if let Some(problem) = own_error.filter(|_| is_condition_true(conditions, CONDITION_READY)) {
        conditions.retain(|old| old.type_ != CONDITION_READY);
        conditions.insert(0, subject.render(CONDITION_READY, "False", problem, now));
    }
    if let Some(problem) = further.first().filter(|problem| problem.needs_attention()) {
        conditions.push(subject.render(CONDITION_DEGRADED, "True", problem, now));
    }

    let stored = subject.health.map(|health| health.expire_time.clone());
    let stored = stored.filter(|time| time.0 > now.0 + RENEW_BEFORE);
    let mut health = Health::new(stored.unwrap_or(Time(now.0 + LIFETIME)));
    health.problems = problems;
    health
}

/// Returns the problems of a stored status. The result is never empty if the list is absent or out
/// of date. `now` is in Unix seconds.
pub fn read<'a>(subject: impl Into<Subject<'a>>, now: i64) -> Vec<Problem> {
    let subject = subject.into();
    let Some(health) = subject.health else {
        let mut problems =
            conditions::list_problems(subject.kind, subject.name(), subject.conditions);
        if !subject.conditions.is_empty() {
            let message = "the operator is older than this plugin, so it is unknown whether encrypted packets pass between nodes, a CA is about to expire, or a namespace has lost its protection";
            let remedy = "`kubectl getvpn connectivity-test` tests the paths; `kubectl getvpn install` upgrades, after which this note stays for a moment";
            subject.recorder(&mut problems).add(
                Severity::Note,
                REASON_OPERATOR_TOO_OLD,
                message,
                remedy,
            );
        }
        return problems;
    };
    let mut problems = health.problems.clone();
    let mut recorder = subject.recorder(&mut problems);
    let remedy = "the log of deployment/getvpn-operator shows why it does not update the status";
    if now > health.expire_time.0.as_second() + MAX_CLOCK_SKEW_SECONDS {
        let message = "the status is out of date, so it is unknown whether anything is wrong";
        recorder.add(Severity::Warning, REASON_STATUS_STALE, message, remedy).since_time =
            Some(health.expire_time.clone());
    } else if subject.observed_generation < subject.metadata.generation {
        let message = "the operator has not reconciled the last change of this resource yet";
        recorder.add_warning(REASON_NOT_OBSERVED, message, &format!("wait; if it lasts, {remedy}"));
    }
    problems
}
