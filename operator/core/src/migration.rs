//! The state machine for migrating live traffic between plaintext and encryption, one step at a
//! time (ADR 19).
//!
//! With a `between: Members` rule, each GroupMember migrates separately (see [`pods`]). With CIDR
//! rules, the whole group migrates together (see [`networks`]).
//!
//! Each step is saved in the object's status before it is sent to members. This lets a newly
//! elected operator leader resume the migration.

pub mod announcements;
mod blocker;
pub mod links;
pub mod networks;
pub mod plaintext;
pub mod plugin_policies;
pub mod pods;
pub mod refused_sources;

use std::time::Duration;

use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional, Strict};
use crds::v1alpha1::{
    GroupMember, Migration, MigrationMode, MigrationStatus, OnFailure, WaitingReason,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::member_status::CONDITION_INJECTION_ALLOWED;
use crate::objects::conditions::{
    CONDITION_MIGRATED, CONDITION_PAUSED, CONDITION_STALLED, ConditionUpdate,
    REASON_MIGRATION_FAILED, REASON_MIGRATION_PAUSED, find_condition,
};
use crate::objects::{fingerprint, labels};

pub use blocker::{Blocker, Check};
pub(crate) use blocker::{wait_for, wait_if};

/// Delay between a status that takes a step and the next decision.
pub const NEXT_STEP_DELAY: Duration = Duration::from_millis(300);
/// Reason used in the `Migrated` condition while a migration is in progress.
pub const REASON_MIGRATING: &str = "Migrating";

/// Reason used in the `InjectionAllowed` and `Migrated` conditions of a GroupMember whose namespace
/// `unprotect --now` has released.
pub const REASON_RELEASED: &str = "Released";

/// Reason used in the `Migrated` condition if only the traffic with some namespaces is left.
pub const REASON_HELD_BACK: &str = "HeldBack";
/// Reason used in the `Migrated` condition if a rehearsal has found no problem.
pub const REASON_REHEARSAL_PASSED: &str = "RehearsalPassed";
/// Reason used in the `Migrated` condition if a rehearsal has found that something would break.
pub const REASON_REHEARSAL_FAILED: &str = "RehearsalFailed";

/// The reasons why a migration cannot leave its current step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationBlockers {
    /// Whether all members have confirmed the current step.
    pub applied: Check,
    /// Whether the next step would drop no traffic.
    pub ready: Check,
    /// Whether encryption causes no packet loss.
    pub working: Check,
}

/// The migration state machine for one group or GroupMember.
#[derive(Clone, Copy)]
pub struct MigrationPlanner<'a> {
    pub spec: &'a Migration,
    pub object: &'a ObjectMeta,
    pub goal: MigrationStep,
    pub now: &'a Time,
}

impl MigrationPlanner<'_> {
    /// Returns the initial status of a migration to encryption.
    ///
    /// Existing plaintext traffic must not be interrupted. If there is any, the migration starts at
    /// `InboundOnly`, where members accept encrypted packets but still send plaintext. Otherwise it
    /// starts at the target step.
    pub fn initial_status(&self, has_plaintext_traffic: bool) -> MigrationStatus {
        if has_plaintext_traffic {
            self.build_status_for_step(InboundOnly, Some(InboundOnly))
        } else {
            self.build_status_for_step(self.goal, None)
        }
    }

    fn retry_hash(&self) -> String {
        let requested_at = labels::annotation(self.object, labels::RETRY_REQUESTED_AT_ANNOTATION);
        fingerprint::hash_hex(&requested_at)
    }

    /// Returns whether the migration is complete, or was rolled back and awaits a retry.
    pub fn is_idle(&self, current: &MigrationStatus) -> bool {
        let is_rolled_back = current.step < self.goal
            && current.last_handled_retry.as_ref() == Some(&self.retry_hash());
        is_rolled_back || (current.step == self.goal && current.from.is_none())
    }

    /// Moves the migration by at most one step and returns the new status.
    pub fn advance_migration(
        &self,
        current: &MigrationStatus,
        blockers: impl FnOnce() -> MigrationBlockers,
    ) -> MigrationStatus {
        let step = current.step;
        let goal = self.goal;
        if self.is_idle(current) {
            return current.clone();
        }
        let Some(from) = current.from else {
            return self.build_status_for_step(step, Some(step));
        };
        let blockers = blockers();
        let wait = |blocker: Blocker| MigrationStatus {
            waiting_for: Some(blocker.message),
            waiting_reason: blocker.reason,
            ..current.clone()
        };
        let current =
            &MigrationStatus { waiting_for: None, waiting_reason: None, ..current.clone() };
        let is_monitoring = step == InboundOptional && step < goal;
        if is_monitoring && let Err(blocker) = blockers.working {
            let failure = Some(blocker.message);
            return if self.spec.on_failure == OnFailure::RollBack && from < step {
                MigrationStatus {
                    failure,
                    last_handled_retry: Some(self.retry_hash()),
                    ..self.build_status_for_step(InboundOnly, Some(from))
                }
            } else {
                MigrationStatus { failure, ..current.clone() }
            };
        }
        if current.failure.is_some() {
            return self.build_status_for_step(step, Some(from));
        }
        // No member has encrypted yet, so there is nothing to confirm.
        let is_cancelled = (from, step, goal) == (InboundOnly, InboundOnly, InboundOnly);
        // Wait until all members have confirmed the current step. Skip the wait when going back
        // from `Strict`. The only effect of that change is that members accept connections from
        // non-members again.
        if let Err(blocker) = blockers.applied
            && (step != Strict || goal == Strict)
            && !is_cancelled
        {
            return wait(blocker);
        }
        if step == goal {
            return MigrationStatus { from: None, ..current.clone() };
        }
        if step < goal {
            let hold = self.spec.hold_seconds;
            if self.spec.mode == MigrationMode::Paused {
                let message = "`migration.mode` of the group is 'Paused'".to_owned();
                return wait(Blocker { reason: Some(WaitingReason::Paused), message });
            }
            if let Err(blocker) = blockers.ready {
                return wait(blocker);
            }
            if is_monitoring && self.seconds_since_step_started(current) <= hold.into() {
                return wait(Blocker::new(format!("watching the encrypted traffic for {hold} s")));
            }
        }
        let next = match (step, step < goal) {
            (InboundOptional, false) => InboundOnly,
            (InboundOnly, _) | (Bidirectional, false) => InboundOptional,
            (InboundOptional, true) | (Strict, _) => Bidirectional,
            (Bidirectional, true) => Strict,
        };
        self.build_status_for_step(next, Some(from))
    }

    fn build_status_for_step(
        &self,
        step: MigrationStep,
        from: Option<MigrationStep>,
    ) -> MigrationStatus {
        MigrationStatus { from, ..MigrationStatus::new(step, self.now.clone()) }
    }

    fn seconds_since_step_started(&self, status: &MigrationStatus) -> i64 {
        self.now.0.as_second() - status.since_time.0.as_second()
    }
}

/// Builds the status conditions that describe a migration. The `Migrated` condition comes first.
pub fn build_migration_conditions(status: &MigrationStatus) -> Vec<ConditionUpdate> {
    let step = status.step;
    if let Some(failure) = &status.failure {
        let message = match status.last_handled_retry {
            Some(_) => format!(
                "rolled back to {step:?}: {failure}; fix the cause and run `kubectl getvpn migration --retry`"
            ),
            None => format!("holding at {step:?}: {failure}"),
        };
        return vec![
            ConditionUpdate::new(CONDITION_MIGRATED, false, REASON_MIGRATION_FAILED, &message),
            ConditionUpdate::new(CONDITION_STALLED, true, REASON_MIGRATION_FAILED, message),
        ];
    }
    if status.from.is_none() {
        return vec![ConditionUpdate::new(
            CONDITION_MIGRATED,
            true,
            "Complete",
            format!("members are at {step:?}"),
        )];
    }
    let reason = describe_wait(status);
    let code = match status.waiting_reason {
        Some(WaitingReason::RehearsalPassed) => REASON_REHEARSAL_PASSED,
        Some(WaitingReason::RehearsalFailed) => REASON_REHEARSAL_FAILED,
        _ if step >= Bidirectional && !status.held_back.is_empty() => REASON_HELD_BACK,
        _ => REASON_MIGRATING,
    };
    let mut updates =
        vec![ConditionUpdate::new(CONDITION_MIGRATED, false, code, format!("{step:?}: {reason}"))];
    if status.waiting_reason == Some(WaitingReason::Paused) {
        updates.push(ConditionUpdate::new(CONDITION_PAUSED, true, REASON_MIGRATION_PAUSED, reason));
    }
    updates
}

/// Describes what a running migration waits for.
pub fn describe_wait(status: &MigrationStatus) -> &str {
    status.waiting_for.as_deref().unwrap_or("sending the step to the members")
}

/// Builds a condition of type `kind` that is false because the namespace is released.
pub fn build_released_condition(kind: &'static str) -> ConditionUpdate {
    let message = "`kubectl getvpn unprotect --now` has released the namespace, so its traffic is not encrypted; run `kubectl getvpn unprotect` to finish";
    ConditionUpdate::new(kind, false, REASON_RELEASED, message)
}

/// Returns whether the GroupMember's status shows that its namespace is released.
pub fn is_released(member: &GroupMember) -> bool {
    let conditions = member.status.as_ref().map(|it| &it.conditions[..]);
    find_condition(conditions.unwrap_or_default(), CONDITION_INJECTION_ALLOWED)
        .is_some_and(|it| it.reason == REASON_RELEASED)
}

/// Formats `problem` followed by a truncated list of `names`. Returns `None` if `names` is empty.
pub(crate) fn format_problem_and_affected_objects(
    problem: &str,
    names: impl IntoIterator<Item = String>,
) -> Option<String> {
    crate::objects::list_utils::join_truncated(names).map(|names| format!("{problem}: {names}"))
}

/// Returns the delay until the next decision, if a migration is in progress or its status has just
/// changed. That decision also repeats a write that has met a conflict.
pub fn requeue_delay(
    before: Option<&MigrationStatus>,
    after: Option<&MigrationStatus>,
    now: &Time,
) -> Option<Duration> {
    if before != after {
        return Some(NEXT_STEP_DELAY);
    }
    let running = after.filter(|status| status.from.is_some())?;
    let waited = now.0.as_second() - running.since_time.0.as_second();
    Some(Duration::from_secs(if waited < 120 { 1 } else { 3 }))
}
