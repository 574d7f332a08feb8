//! Computes the status of a SecurityAssociation: whether its group accepted it and, if not, the
//! reason.

use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{AcceptedBy, SecurityAssociation, SecurityAssociationStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::conditions::{Finding, READY, STALLED, conditions, turned, whole_seconds};
use crate::events::{self, Notice};
use crate::group::name;
use crate::policy::revision;
use crate::rejection::Rejection;

/// Condition type: the SecurityAssociation is part of its group's policy.
pub const ACCEPTED: &str = "Accepted";

/// The result of validating a SecurityAssociation.
#[derive(Clone, Debug)]
pub enum Outcome<'a> {
    /// The SecurityAssociation is part of `policy`, possibly with warnings.
    Accepted {
        policy: &'a GroupPolicy,
        /// Warnings about rules of the SecurityAssociation, such as rules that never match.
        warnings: Vec<String>,
    },
    Rejected(&'a Rejection),
    /// The SecurityAssociation has a `between: Members` rule that outdated members would ignore.
    /// The message lists those members.
    MembersTooOld(String),
    /// The referenced group was rejected as a whole.
    GroupNotServed(&'a Rejection),
}

pub fn status(
    association: &SecurityAssociation,
    outcome: &Outcome<'_>,
    now: &Time,
) -> SecurityAssociationStatus {
    let previous = association.status.as_ref();
    let generation = association.metadata.generation.unwrap_or(0);
    let own = name(&association.metadata);
    let mut findings = Vec::new();
    let mut accepted_by = None;
    let mut permits = 0;
    match outcome {
        Outcome::Accepted { policy, warnings } => {
            let message = if warnings.is_empty() {
                format!("part of the policy of `{}`", policy.name)
            } else {
                warnings.join("; ")
            };
            findings.push(Finding::new(READY, true, "Ready", message.clone()));
            findings.push(Finding::new(ACCEPTED, true, "Accepted", message));
            accepted_by = Some(AcceptedBy {
                group: policy.name.clone(),
                policy_revision: revision(policy),
            });
            permits = policy
                .security_associations
                .iter()
                .filter(|part| part.name == own)
                .flat_map(|part| &part.rules)
                .filter(|rule| rule.action == Action::Permit)
                .count();
        }
        Outcome::Rejected(rejection) => {
            refuse(&mut findings, rejection, rejection.message.clone());
        }
        Outcome::MembersTooOld(message) => {
            for condition in [READY, ACCEPTED] {
                findings.push(Finding::new(
                    condition,
                    false,
                    "SidecarTooOld",
                    message.clone(),
                ));
            }
        }
        Outcome::GroupNotServed(rejection) => {
            let group = &association.spec.group_ref.name;
            let message = format!("group `{group}` is not served: {}", rejection.message);
            refuse(&mut findings, rejection, message);
        }
    }
    let permits = i32::try_from(permits).unwrap_or(i32::MAX);
    SecurityAssociationStatus {
        observed_generation: generation,
        conditions: conditions(
            &findings,
            previous.map_or(&[], |previous| &previous.conditions),
            generation,
            &whole_seconds(now),
        ),
        permit_rules: permits,
        security_associations: permits.saturating_mul(2),
        accepted_by,
    }
}

/// Returns an Event if the SecurityAssociation is newly rejected, or is rejected for a different
/// reason than in `before`.
pub fn notice(
    before: Option<&SecurityAssociationStatus>,
    after: &SecurityAssociationStatus,
) -> Option<Notice> {
    let before = before.map_or(&[][..], |before| before.conditions.as_slice());
    let refused = turned(before, &after.conditions, ACCEPTED, "False")?;
    let reason = events::Reason::ResourceRefused;
    Some(Notice::of(reason, "Validate", refused))
}

fn refuse(findings: &mut Vec<Finding>, rejection: &Rejection, message: String) {
    let reason = rejection.reason.as_str();
    let message = format!("{}: {message}", rejection.field);
    findings.push(Finding::new(READY, false, reason, message.clone()));
    findings.push(Finding::new(ACCEPTED, false, reason, message.clone()));
    // Only an invalid reference sets `Stalled`. Other rejections may clear when another object is
    // created or changed.
    if rejection.is_of_reference() {
        findings.push(Finding::new(STALLED, true, "InvalidReference", message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::time_from_millis;

    #[test]
    fn a_refusal_is_told_when_it_appears_and_not_again() {
        let judged = |accepted: bool, reason| SecurityAssociationStatus {
            conditions: conditions(
                &[Finding::new(ACCEPTED, accepted, reason, "spec.order: why")],
                &[],
                1,
                &time_from_millis(0).expect("a time"),
            ),
            ..SecurityAssociationStatus::default()
        };
        let (fine, refused) = (judged(true, "Accepted"), judged(false, "OrderConflict"));
        for before in [None, Some(&fine), Some(&judged(false, "Shadowed"))] {
            let told = notice(before, &refused).expect("a new rejection emits an event");
            assert_eq!(told.reason, events::Reason::ResourceRefused);
            assert_eq!(told.note, "OrderConflict: spec.order: why");
        }
        assert_eq!(notice(Some(&refused), &refused), None);
        assert_eq!(notice(Some(&refused), &fine), None);
    }
}
