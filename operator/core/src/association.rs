//! The status of a SecurityAssociation: whether its group took it, and why not.

use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{AcceptedBy, SecurityAssociation, SecurityAssociationStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::conditions::{Finding, READY, STALLED, conditions, turned, whole_seconds};
use crate::events::{self, Notice};
use crate::group::name;
use crate::policy::revision;
use crate::rejection::Rejection;

/// The group took it into its policy.
pub const ACCEPTED: &str = "Accepted";

/// What became of it.
#[derive(Clone, Debug)]
pub enum Outcome<'a> {
    /// It is part of this policy; with what is odd about it.
    Accepted {
        policy: &'a GroupPolicy,
        /// Rules of it that never match.
        warnings: Vec<String>,
    },
    Rejected(&'a Rejection),
    /// It has a rule between members, which the members that the message names would ignore.
    MembersTooOld(String),
    /// Its group as a whole is not served.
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

/// What is to be told when it is refused, or for another reason than `before`.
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
    // Another object may come or change; only these never do by themselves.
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
            let told = notice(before, &refused).expect("news");
            assert_eq!(told.reason, events::Reason::ResourceRefused);
            assert_eq!(told.note, "OrderConflict: spec.order: why");
        }
        assert_eq!(notice(Some(&refused), &refused), None);
        assert_eq!(notice(Some(&refused), &fine), None);
    }
}
