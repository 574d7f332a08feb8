//! Computes the status of a SecurityAssociation: whether its group accepted it and, if not, the
//! reason.

use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{AcceptedBy, SecurityAssociation, SecurityAssociationStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::objects::conditions::{
    CONDITION_READY, CONDITION_STALLED, ConditionUpdate, build_conditions, find_transition,
    truncate_to_seconds,
};
use crate::objects::events::{self, PendingEvent};
use crate::resources::group::name_or_empty;
use crate::resources::policy::compute_revision_hash;
use crate::resources::rejection::Rejection;

/// Condition type: the SecurityAssociation is part of its group's policy.
pub const CONDITION_ACCEPTED: &str = "Accepted";

/// The result of validating a SecurityAssociation.
#[derive(Clone, Debug)]
pub enum AssociationOutcome<'a> {
    /// The SecurityAssociation is part of `policy`, possibly with warnings.
    Accepted {
        policy: &'a GroupPolicy,
        /// Warnings about rules of the SecurityAssociation, such as rules that never match.
        warnings: Vec<String>,
    },
    Rejected(&'a Rejection),
    /// The SecurityAssociation has a `between: Members` rule, but some members run an old getvpn
    /// version that would ignore it. The string is a status message that lists those members.
    MembersTooOld(String),
    /// The referenced group was rejected as a whole.
    GroupRejected(&'a Rejection),
}

pub fn build_status(
    association: &SecurityAssociation,
    outcome: &AssociationOutcome<'_>,
    now: &Time,
) -> SecurityAssociationStatus {
    let previous = association.status.as_ref();
    let generation = association.metadata.generation.unwrap_or(0);
    let association_name = name_or_empty(&association.metadata);
    let mut updates = Vec::new();
    let mut accepted_by = None;
    let mut permits = 0;
    match outcome {
        AssociationOutcome::Accepted { policy, warnings } => {
            let message = if warnings.is_empty() {
                format!("part of the policy of `{}`", policy.name)
            } else {
                warnings.join("; ")
            };
            updates.push(ConditionUpdate::new(CONDITION_READY, true, "Ready", message.clone()));
            updates.push(ConditionUpdate::new(CONDITION_ACCEPTED, true, "Accepted", message));
            accepted_by = Some(AcceptedBy {
                group: policy.name.clone(),
                policy_revision: compute_revision_hash(policy),
            });
            permits = policy
                .security_associations
                .iter()
                .filter(|part| part.name == association_name)
                .flat_map(|part| &part.rules)
                .filter(|rule| rule.action == Action::Permit)
                .count();
        }
        AssociationOutcome::Rejected(rejection) => {
            add_rejection_conditions(&mut updates, rejection, rejection.message.clone());
        }
        AssociationOutcome::MembersTooOld(message) => {
            for condition in [CONDITION_READY, CONDITION_ACCEPTED] {
                updates.push(ConditionUpdate::new(
                    condition,
                    false,
                    "SidecarTooOld",
                    message.clone(),
                ));
            }
        }
        AssociationOutcome::GroupRejected(rejection) => {
            let group = &association.spec.group_ref.name;
            let message = format!("group `{group}` is not served: {}", rejection.message);
            add_rejection_conditions(&mut updates, rejection, message);
        }
    }
    let permits = i32::try_from(permits).unwrap_or(i32::MAX);
    SecurityAssociationStatus {
        observed_generation: generation,
        conditions: build_conditions(
            &updates,
            previous.map_or(&[], |previous| &previous.conditions),
            generation,
            &truncate_to_seconds(now),
        ),
        permit_rules: permits,
        security_associations: permits.saturating_mul(2),
        accepted_by,
    }
}

/// Builds a Kubernetes Event if the SecurityAssociation was just rejected or its rejection reason
/// changed.
pub fn build_rejection_event(
    before: Option<&SecurityAssociationStatus>,
    after: &SecurityAssociationStatus,
) -> Option<PendingEvent> {
    let before = before.map_or(&[][..], |before| before.conditions.as_slice());
    let rejected = find_transition(before, &after.conditions, CONDITION_ACCEPTED, "False")?;
    let reason = events::EventReason::ResourceRefused;
    Some(PendingEvent::from_condition(reason, "Validate", rejected))
}

fn add_rejection_conditions(
    updates: &mut Vec<ConditionUpdate>,
    rejection: &Rejection,
    message: String,
) {
    let reason = rejection.reason.as_str();
    let message = format!("{}: {message}", rejection.field);
    updates.push(ConditionUpdate::new(CONDITION_READY, false, reason, message.clone()));
    updates.push(ConditionUpdate::new(CONDITION_ACCEPTED, false, reason, message.clone()));
    // `Stalled` means that retrying will not help, so set it only for an invalid reference. The
    // SecurityAssociation's other problems can disappear when another object is created or changed.
    if rejection.is_invalid_reference() {
        updates.push(ConditionUpdate::new(CONDITION_STALLED, true, "InvalidReference", message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::conditions::time_from_millis;

    #[test]
    fn emits_event_only_for_new_rejection() {
        let status_with = |accepted: bool, reason| SecurityAssociationStatus {
            conditions: build_conditions(
                &[ConditionUpdate::new(CONDITION_ACCEPTED, accepted, reason, "spec.order: why")],
                &[],
                1,
                &time_from_millis(0).expect("a time"),
            ),
            ..SecurityAssociationStatus::default()
        };
        let valid = status_with(true, "Accepted");
        let rejected = status_with(false, "OrderConflict");
        for before in [None, Some(&valid), Some(&status_with(false, "Shadowed"))] {
            let event =
                build_rejection_event(before, &rejected).expect("a new rejection emits an event");
            assert_eq!(event.reason, events::EventReason::ResourceRefused);
            assert_eq!(event.note, "OrderConflict: spec.order: why");
        }
        assert_eq!(build_rejection_event(Some(&rejected), &rejected), None);
        assert_eq!(build_rejection_event(Some(&rejected), &valid), None);
    }
}
