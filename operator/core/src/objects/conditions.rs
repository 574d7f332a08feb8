//! Builds status conditions. A condition keeps its transition time while its status is unchanged,
//! and conditions that no longer apply are dropped.

use crds::v1alpha1::MAX_CONDITION_MESSAGE_LEN;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// Condition type: the object is fully reconciled and healthy.
pub const CONDITION_READY: &str = "Ready";
/// Condition type: the operator is working towards the object's desired state.
pub const CONDITION_RECONCILING: &str = "Reconciling";
/// Condition type: the operator cannot reach the desired state, and retrying will not help.
pub const CONDITION_STALLED: &str = "Stalled";
/// Condition type: a user has paused reconciliation of the object.
pub const CONDITION_PAUSED: &str = "Paused";
/// Condition type: the migration from plaintext to encrypted traffic is complete.
pub const CONDITION_MIGRATED: &str = "Migrated";
/// Condition type of a group that uses GDOI, which is weaker than G-IKEv2.
pub const CONDITION_SECURITY_REDUCED: &str = "SecurityReduced";
/// Condition reason: the migration from plaintext to encrypted traffic failed. Used in
/// [`CONDITION_STALLED`] and [`CONDITION_MIGRATED`].
pub const REASON_MIGRATION_FAILED: &str = "MigrationFailed";
/// Reason for [`CONDITION_PAUSED`]: the migration from plaintext to encrypted traffic is paused,
/// but other reconciliation continues.
pub const REASON_MIGRATION_PAUSED: &str = "MigrationPaused";

/// The `status` field of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionStatus {
    True,
    False,
    Unknown,
}

impl ConditionStatus {
    const fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

impl From<bool> for ConditionStatus {
    fn from(value: bool) -> Self {
        if value { Self::True } else { Self::False }
    }
}

/// The desired value of a status condition. `lastTransitionTime` and `observedGeneration` are
/// filled in later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionUpdate {
    /// The condition type, such as [`CONDITION_READY`].
    pub kind: &'static str,
    pub status: ConditionStatus,
    /// One of the documented CamelCase condition reasons.
    pub reason: &'static str,
    pub message: String,
}

impl ConditionUpdate {
    pub fn new(
        kind: &'static str,
        status: impl Into<ConditionStatus>,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self { kind, status: status.into(), reason, message: message.into() }
    }
}

/// Converts `updates` into conditions. A condition keeps its `lastTransitionTime` if its status is
/// the same as in `previous`.
pub fn build_conditions(
    updates: &[ConditionUpdate],
    previous: &[Condition],
    generation: i64,
    now: &Time,
) -> Vec<Condition> {
    updates
        .iter()
        .map(|update| {
            let status = update.status.as_str();
            let before = previous
                .iter()
                .find(|condition| condition.type_ == update.kind && condition.status == status);
            Condition {
                type_: update.kind.to_owned(),
                status: status.to_owned(),
                reason: update.reason.to_owned(),
                message: truncate_message(&update.message),
                observed_generation: Some(generation),
                last_transition_time: before
                    .map_or_else(|| now.clone(), |before| before.last_transition_time.clone()),
            }
        })
        .collect()
}

/// Truncates a condition message to the maximum length. Otherwise the API server would reject the
/// whole status update.
fn truncate_message(message: &str) -> String {
    const TRUNCATION_SUFFIX: &str = " … (cut)";
    if message.chars().count() <= MAX_CONDITION_MESSAGE_LEN {
        return message.to_owned();
    }
    let kept = MAX_CONDITION_MESSAGE_LEN - TRUNCATION_SUFFIX.chars().count();
    message.chars().take(kept).chain(TRUNCATION_SUFFIX.chars()).collect()
}

pub fn find_condition<'a>(conditions: &'a [Condition], kind: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == kind)
}

/// Returns the condition of type `kind` from `after`, if it has changed and now has the given
/// `status`. A condition has changed if it is new, or if its status or reason differs from
/// `before`.
pub fn find_transition<'a>(
    before: &[Condition],
    after: &'a [Condition],
    kind: &str,
    status: &str,
) -> Option<&'a Condition> {
    let current = find_condition(after, kind).filter(|current| current.status == status)?;
    let unchanged = find_condition(before, kind).is_some_and(|previous| {
        (&previous.status, &previous.reason) == (&current.status, &current.reason)
    });
    (!unchanged).then_some(current)
}

/// Returns whether the condition of type `kind` exists and is `True`.
pub fn is_condition_true(conditions: &[Condition], kind: &str) -> bool {
    find_condition(conditions, kind).is_some_and(|condition| condition.status == "True")
}

/// Truncates `time` to whole seconds, the precision that the API server stores.
pub fn truncate_to_seconds(time: &Time) -> Time {
    let seconds = k8s_openapi::jiff::Timestamp::from_second(time.0.as_second());
    seconds.map_or_else(|_| time.clone(), Time)
}

/// Converts Unix milliseconds to a `Time`, truncated to whole seconds.
pub fn time_from_millis(milliseconds: u64) -> Option<Time> {
    let seconds = i64::try_from(milliseconds / 1000).ok()?;
    let time = k8s_openapi::jiff::Timestamp::from_second(seconds).ok()?;
    Some(Time(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time_at(seconds: u64) -> Time {
        time_from_millis(seconds * 1000).expect("a time")
    }

    #[test]
    fn truncates_message_to_api_server_limit() {
        let long = ["every rule has something to say; "; 2_000].concat() + "é";
        let update = ConditionUpdate::new(CONDITION_READY, true, "Ready", long.as_str());
        let message = &build_conditions(&[update], &[], 1, &time_at(10))[0].message;
        assert_eq!(message.chars().count(), MAX_CONDITION_MESSAGE_LEN);
        assert!(long.starts_with(&message[..1_000]) && message.ends_with("(cut)"));
        let exact: String = long.chars().rev().take(MAX_CONDITION_MESSAGE_LEN).collect();
        let update = ConditionUpdate::new(CONDITION_READY, true, "Ready", exact.as_str());
        assert_eq!(build_conditions(&[update], &[], 1, &time_at(10))[0].message, exact);
    }

    #[test]
    fn transition_time_changes_only_with_status() {
        let first = build_conditions(
            &[ConditionUpdate::new(CONDITION_READY, false, "Provisioning", "starting")],
            &[],
            1,
            &time_at(10),
        );
        let same = build_conditions(
            &[ConditionUpdate::new(CONDITION_READY, false, "QuorumLost", "gone")],
            &first,
            2,
            &time_at(20),
        );
        let flipped = build_conditions(
            &[ConditionUpdate::new(CONDITION_READY, true, "Ready", "")],
            &same,
            2,
            &time_at(30),
        );
        let times: Vec<_> = [&first, &same, &flipped]
            .iter()
            .map(|conditions| conditions[0].last_transition_time.clone())
            .collect();
        assert_eq!(times, [time_at(10), time_at(10), time_at(30)]);
        assert_eq!(same[0].reason, "QuorumLost");
        assert_eq!(same[0].observed_generation, Some(2));
    }
}
