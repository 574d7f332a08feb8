//! Conditions of a resource: what changed keeps its time, what is true of nothing any more goes.

use crds::v1alpha1::LONGEST_MESSAGE;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// Everything about the object is in order.
pub const READY: &str = "Ready";
/// The operator is on the way to what the object asks for.
pub const RECONCILING: &str = "Reconciling";
/// The operator cannot get there, and trying again does not help.
pub const STALLED: &str = "Stalled";
/// The operator was told to leave the object alone.
pub const PAUSED: &str = "Paused";
/// The object's migration is complete.
pub const MIGRATED: &str = "Migrated";
/// The reason of [`STALLED`] and [`MIGRATED`] after a failure during a migration.
pub const MIGRATION_FAILED: &str = "MigrationFailed";
/// The reason of [`PAUSED`] if only the migration is paused.
pub const MIGRATION_PAUSED: &str = "MigrationPaused";

/// Whether a condition holds.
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

/// What is to be said about one aspect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The aspect, such as [`READY`].
    pub kind: &'static str,
    pub holds: Holds,
    /// Why, in one CamelCase word of the documented list.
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

/// The findings as conditions. `lastTransitionTime` is kept where the status of a condition is as it was in `previous`.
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

/// As much of a message as the API server takes: with a longer one it refuses the whole status.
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

/// The condition of that kind in `after`, if its status is `status` and in `before` it was not, or for another reason.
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

/// Whether the condition of that kind is there and true.
pub fn holds(conditions: &[Condition], kind: &str) -> bool {
    find(conditions, kind).is_some_and(|condition| condition.status == "True")
}

/// `time` without its fraction of a second, which the API server does not keep.
pub fn whole_seconds(time: &Time) -> Time {
    let seconds = k8s_openapi::jiff::Timestamp::from_second(time.0.as_second());
    seconds.map_or_else(|_| time.clone(), Time)
}

/// A point in time from milliseconds of UNIX time, in whole seconds.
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
