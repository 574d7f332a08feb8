//! Builds status conditions. A condition keeps its transition time while its status is unchanged,
//! and conditions that no longer apply are dropped.

use crds::v1alpha1::LONGEST_MESSAGE;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// Condition type: the object is fully reconciled and healthy.
pub const READY: &str = "Ready";
/// Condition type: the operator is working towards the object's desired state.
pub const RECONCILING: &str = "Reconciling";
/// Condition type: the operator cannot reach the desired state, and retrying will not help.
pub const STALLED: &str = "Stalled";
/// Condition type: a user has paused reconciliation of the object.
pub const PAUSED: &str = "Paused";
/// Condition type: the object's migration is complete.
pub const MIGRATED: &str = "Migrated";
/// The reason of [`STALLED`] and [`MIGRATED`] after a failure during a migration.
pub const MIGRATION_FAILED: &str = "MigrationFailed";
/// The reason of [`PAUSED`] if only the migration is paused.
pub const MIGRATION_PAUSED: &str = "MigrationPaused";

/// The `status` field of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holds {
    True,
    False,
    Unknown,
}

impl Holds {
    const fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

impl From<bool> for Holds {
    fn from(holds: bool) -> Self {
        if holds { Self::True } else { Self::False }
    }
}

/// The new value of a condition, without its transition time and generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The condition type, such as [`READY`].
    pub kind: &'static str,
    pub holds: Holds,
    /// One of the documented CamelCase condition reasons.
    pub reason: &'static str,
    pub message: String,
}

impl Finding {
    pub fn new(
        kind: &'static str,
        holds: impl Into<Holds>,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            holds: holds.into(),
            reason,
            message: message.into(),
        }
    }
}

/// Converts `updates` into conditions. A condition keeps its `lastTransitionTime` if its status is
/// the same as in `previous`.
pub fn conditions(
    findings: &[Finding],
    previous: &[Condition],
    generation: i64,
    now: &Time,
) -> Vec<Condition> {
    findings
        .iter()
        .map(|finding| {
            let status = finding.holds.as_str();
            let before = previous
                .iter()
                .find(|condition| condition.type_ == finding.kind && condition.status == status);
            Condition {
                type_: finding.kind.to_owned(),
                status: status.to_owned(),
                reason: finding.reason.to_owned(),
                message: cut(&finding.message),
                observed_generation: Some(generation),
                last_transition_time: before
                    .map_or_else(|| now.clone(), |before| before.last_transition_time.clone()),
            }
        })
        .collect()
}

/// Truncates a condition message to the API server's limit. A longer message would cause the whole
/// status update to be rejected.
fn cut(message: &str) -> String {
    const MORE: &str = " … (cut)";
    if message.chars().count() <= LONGEST_MESSAGE {
        return message.to_owned();
    }
    let kept = LONGEST_MESSAGE - MORE.chars().count();
    message.chars().take(kept).chain(MORE.chars()).collect()
}

pub fn find<'a>(conditions: &'a [Condition], kind: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == kind)
}

/// Returns the condition of type `kind` in `after` if it has `status` and its status or reason
/// differs from `before`.
pub fn turned<'a>(
    before: &[Condition],
    after: &'a [Condition],
    kind: &str,
    status: &str,
) -> Option<&'a Condition> {
    let is = find(after, kind).filter(|is| is.status == status)?;
    let known = find(before, kind)
        .is_some_and(|was| (&was.status, &was.reason) == (&is.status, &is.reason));
    (!known).then_some(is)
}

/// Returns whether the condition of type `kind` exists and is `True`.
pub fn holds(conditions: &[Condition], kind: &str) -> bool {
    find(conditions, kind).is_some_and(|condition| condition.status == "True")
}

/// Truncates `time` to whole seconds, the precision that the API server stores.
pub fn whole_seconds(time: &Time) -> Time {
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

    fn at(seconds: u64) -> Time {
        time_from_millis(seconds * 1000).expect("a time")
    }

    #[test]
    fn a_message_is_never_longer_than_the_api_server_takes() {
        let long = ["every rule has something to say; "; 2_000].concat() + "é";
        let finding = Finding::new(READY, true, "Ready", long.as_str());
        let message = &conditions(&[finding], &[], 1, &at(10))[0].message;
        assert_eq!(message.chars().count(), LONGEST_MESSAGE);
        assert!(long.starts_with(&message[..1_000]) && message.ends_with("(cut)"));
        let exact: String = long.chars().rev().take(LONGEST_MESSAGE).collect();
        let finding = Finding::new(READY, true, "Ready", exact.as_str());
        assert_eq!(conditions(&[finding], &[], 1, &at(10))[0].message, exact);
    }

    #[test]
    fn the_time_of_a_condition_moves_only_when_its_status_does() {
        let first = conditions(
            &[Finding::new(READY, false, "Provisioning", "starting")],
            &[],
            1,
            &at(10),
        );
        let same = conditions(
            &[Finding::new(READY, false, "QuorumLost", "gone")],
            &first,
            2,
            &at(20),
        );
        let flipped = conditions(&[Finding::new(READY, true, "Ready", "")], &same, 2, &at(30));
        let times: Vec<_> = [&first, &same, &flipped]
            .iter()
            .map(|conditions| conditions[0].last_transition_time.clone())
            .collect();
        assert_eq!(times, [at(10), at(10), at(30)]);
        assert_eq!(same[0].reason, "QuorumLost");
        assert_eq!(same[0].observed_generation, Some(2));
    }
}
