//! Computes the conditions of a GetVpnGroup.

use crds::v1alpha1::KeyProtocol;

use super::REASON_PROVISIONING;
use super::availability::build_availability_condition;
use super::keys::{build_keys_current_condition, build_signing_key_ready_condition};
use super::status_inputs::GroupStatusInputs;
use crate::key_server::rollout::{RolloutStep, WaitReason};
use crate::key_server::warnings::collect_group_warnings;
use crate::objects::conditions::CONDITION_SECURITY_REDUCED;
use crate::objects::conditions::{
    CONDITION_PAUSED, CONDITION_READY, CONDITION_RECONCILING, CONDITION_STALLED, ConditionStatus,
    ConditionUpdate,
};
use crate::objects::list_utils::{join, join_truncated};
use crate::objects::names;
use crate::objects::versions::{ReportedVersion, describe_newer_members};
use crate::resources::rejection::{Rejection, RejectionReason};

/// Condition type: all of the group's SecurityAssociations were accepted into its policy.
pub const CONDITION_POLICY_ACCEPTED: &str = "PolicyAccepted";

/// Condition type: a member runs a newer version than one of its key servers.
pub const CONDITION_MEMBERS_NEWER_THAN_KEY_SERVERS: &str = "MembersAhead";

/// Condition type: some pods are still members although no GroupMember selects them.
pub const CONDITION_ORPHANED_PODS: &str = "PodsLeftBehind";

/// `Ready` condition reason: all members are past their startup grace period, but no member has
/// registered.
const REASON_NO_MEMBER_REGISTERED: &str = "NoMemberRegistered";

/// Returns all of the group's conditions, starting with `Ready`.
pub(super) fn compute_conditions(inputs: &GroupStatusInputs<'_>) -> Vec<ConditionUpdate> {
    let parts = match inputs.group.spec.external_key_servers {
        // Omit the key server conditions for external key servers, because the operator never
        // contacts them.
        Some(_) => Vec::new(),
        None => vec![
            build_availability_condition(inputs),
            build_policy_accepted_condition(inputs),
            build_signing_key_ready_condition(inputs),
            build_keys_current_condition(inputs),
        ],
    };
    let stalled = build_stalled_condition(inputs);
    let message = "the annotation `getvpn.dev/reconcile: paused` is set; rekeys continue, but the operator makes no changes";
    let paused = ConditionUpdate::new(CONDITION_PAUSED, true, "ReconcileAnnotation", message);
    let mut updates = vec![build_ready_condition(inputs, &parts, stalled.as_ref())];
    updates.extend(parts);
    updates.extend(build_reconciling_condition(inputs, stalled.is_some()));
    updates.extend(stalled);
    updates.extend(inputs.paused.then_some(paused));
    updates.extend(build_version_skew_condition(inputs));
    updates.extend(build_orphaned_pods_condition(inputs));
    updates.extend(build_security_reduced_condition(inputs));
    updates
}

fn build_ready_condition(
    inputs: &GroupStatusInputs<'_>,
    parts: &[ConditionUpdate],
    stalled: Option<&ConditionUpdate>,
) -> ConditionUpdate {
    if inputs.paused {
        return ConditionUpdate::new(
            CONDITION_READY,
            ConditionStatus::Unknown,
            "Paused",
            "reconciliation is paused",
        );
    }
    let first = |status| parts.iter().find(|part| part.status == status);
    if let Some(failed) = stalled.or(first(ConditionStatus::False)) {
        return ConditionUpdate::new(CONDITION_READY, false, failed.reason, &failed.message);
    }
    if let Some(unknown) = first(ConditionStatus::Unknown) {
        return ConditionUpdate::new(
            CONDITION_READY,
            ConditionStatus::Unknown,
            unknown.reason,
            &unknown.message,
        );
    }
    if inputs.policy_active == Some(false) {
        let message = "the key servers have not applied the group's policy yet";
        return ConditionUpdate::new(CONDITION_READY, false, REASON_PROVISIONING, message);
    }
    if let Some(host) = &inputs.host
        && host.observed.ready_count() < host.replicas
    {
        let ready = host.observed.ready_count();
        let desired = host.replicas;
        let message = format!("{ready} of {desired} key servers are ready");
        return ConditionUpdate::new(CONDITION_READY, false, REASON_PROVISIONING, message);
    }
    // Report `Ready=False` if the group has members and all of them have failed to register.
    let missing = inputs.members.missing;
    if missing > 0 && missing == inputs.members.expected {
        let message = format!(
            "none of {missing} members is registered; `kubectl getvpn diagnose` shows the cause"
        );
        return ConditionUpdate::new(CONDITION_READY, false, REASON_NO_MEMBER_REGISTERED, message);
    }
    if inputs.host.is_none() && inputs.group.spec.external_key_servers.is_some() {
        let message = "members register with key servers that the operator does not watch";
        let parts = [message.to_owned()].into_iter().chain(collect_group_warnings(inputs.group, 0));
        return ConditionUpdate::new(
            CONDITION_READY,
            true,
            "ExternalKeyServers",
            join(parts, "; "),
        );
    }
    ConditionUpdate::new(CONDITION_READY, true, "Ready", "the group is served")
}

fn build_policy_accepted_condition(inputs: &GroupStatusInputs<'_>) -> ConditionUpdate {
    if let Some(first) = inputs.group_rejections.first() {
        return ConditionUpdate::new(
            CONDITION_POLICY_ACCEPTED,
            false,
            rejection_to_condition_reason(first),
            format_rejections(inputs.group_rejections),
        );
    }
    if let Some(message) = &inputs.policy_rejection {
        return ConditionUpdate::new(
            CONDITION_POLICY_ACCEPTED,
            false,
            "PolicyRejected",
            message.clone(),
        );
    }
    if let Some(first) = inputs.rejections.first() {
        let message =
            format!("the policy omits rejected objects: {}", format_rejections(inputs.rejections));
        return ConditionUpdate::new(
            CONDITION_POLICY_ACCEPTED,
            false,
            rejection_to_condition_reason(first),
            message,
        );
    }
    let warnings = inputs.warnings.iter();
    let object_warnings = warnings.map(|(object, message)| format!("`{object}`: {message}"));
    let message = inputs.policy.as_ref().map_or_else(String::new, |policy| {
        let words = std::iter::once(format!("revision {}", policy.revision))
            .chain(collect_group_warnings(inputs.group, inputs.members.expected))
            .chain(object_warnings);
        join(words, "; ")
    });
    ConditionUpdate::new(CONDITION_POLICY_ACCEPTED, true, "Accepted", message)
}

/// Converts a validation error into a reason for the `PolicyAccepted` condition.
fn rejection_to_condition_reason(rejection: &Rejection) -> &'static str {
    match rejection.reason {
        RejectionReason::LimitExceeded => "TooManyPermitRules",
        other => other.as_str(),
    }
}

/// Formats up to three rejections, followed by a count of the rest.
fn format_rejections(rejections: &[Rejection]) -> String {
    const MAX_LISTED_REJECTIONS: usize = 3;
    let describe = |rejection: &Rejection| match rejection.kind {
        "GetVpnGroup" => rejection.format_field_and_message(),
        _ => format!("`{}`: {}", rejection.name, rejection.format_field_and_message()),
    };
    let more = rejections.len().saturating_sub(MAX_LISTED_REJECTIONS);
    let more = (more > 0).then(|| format!("and {more} more"));
    join(rejections.iter().take(MAX_LISTED_REJECTIONS).map(describe).chain(more), "; ")
}

/// Builds the `MembersAhead` condition if a member runs a newer software version than a key server.
/// An older key server might not understand all of that member's messages.
fn build_version_skew_condition(inputs: &GroupStatusInputs<'_>) -> Option<ConditionUpdate> {
    let members = inputs.members.versions.iter();
    let members = members.map(|(name, version)| ReportedVersion { name, version });
    let servers = inputs.host.as_ref()?.observed.servers.values();
    let servers =
        servers.map(|server| ReportedVersion { name: &server.name, version: &server.version });
    describe_newer_members(members, servers).map(|message| {
        ConditionUpdate::new(
            CONDITION_MEMBERS_NEWER_THAN_KEY_SERVERS,
            true,
            "NewerThanKeyServers",
            message,
        )
    })
}

/// Builds the `PodsLeftBehind` condition, which lists member pods that no longer have a
/// GroupMember. These pods still receive new keys.
fn build_orphaned_pods_condition(inputs: &GroupStatusInputs<'_>) -> Option<ConditionUpdate> {
    let pods = inputs.members.orphaned_pods.iter();
    let pods = join_truncated(pods.map(|pod| format!("`{pod}`")))?;
    let message = format!(
        "no GroupMember selects {pods} any more, but the pods are still members and receive every new key: create a GroupMember with any name that selects them, or restart them (`kubectl rollout restart`), after which they send unencrypted"
    );
    let update = ConditionUpdate::new(CONDITION_ORPHANED_PODS, true, "GroupMemberGone", message);
    Some(update)
}

fn build_security_reduced_condition(inputs: &GroupStatusInputs<'_>) -> Option<ConditionUpdate> {
    let external = inputs.group.spec.external_key_servers.as_ref();
    if external.is_some_and(|it| it.protocol == KeyProtocol::Gdoi) {
        let message = "the key servers use GDOI: members do not detect replayed packets, and registration has no protection against quantum computers";
        let update =
            ConditionUpdate::new(CONDITION_SECURITY_REDUCED, true, "GDOIKeyServers", message);
        return Some(update);
    }
    let losses = &inputs.policy.as_ref()?.gdoi_losses;
    (!losses.is_empty()).then(|| {
        let message = format!("`registration.gdoi` admits GDOI: {}", losses.join("; "));
        ConditionUpdate::new(CONDITION_SECURITY_REDUCED, true, "GDOIAdmitted", message)
    })
}

fn build_stalled_condition(inputs: &GroupStatusInputs<'_>) -> Option<ConditionUpdate> {
    let stalled = |reason, message: String| {
        Some(ConditionUpdate::new(CONDITION_STALLED, true, reason, message))
    };
    if let Some(failure) = &inputs.failure {
        return stalled(failure.reason, failure.message.clone());
    }
    if let Some(message) = &inputs.policy_rejection {
        return stalled("PolicyRejected", message.clone());
    }
    let reference = inputs.group_rejections.iter().find(|it| it.is_invalid_reference())?;
    stalled("InvalidReference", reference.format_field_and_message())
}

fn build_reconciling_condition(
    inputs: &GroupStatusInputs<'_>,
    stalled: bool,
) -> Option<ConditionUpdate> {
    if inputs.paused || stalled {
        return None;
    }
    let in_progress = |message: String| {
        Some(ConditionUpdate::new(CONDITION_RECONCILING, true, REASON_PROVISIONING, message))
    };
    if let Some(message) = &inputs.transient_error {
        return in_progress(message.clone());
    }
    let host = inputs.host.as_ref()?;
    in_progress(match (host.step, host.expanding_claims.first()) {
        // Point the user to the StatefulSet's Events, the only place that shows why pod creation
        // fails. Possible causes include a quota, an admission policy or a missing PriorityClass.
        (Some(RolloutStep::Wait(waiting @ WaitReason::Pod(_))), _) => format!(
            "{waiting}; if this persists, see the Events at the end of `kubectl describe statefulset {}`",
            names::key_server_set_name(host.group)
        ),
        (Some(RolloutStep::Wait(waiting)), _) => format!("{waiting}"),
        (Some(RolloutStep::TransferLeadership(ordinal)), _) => {
            format!("key server {ordinal} is transferring leadership")
        }
        (Some(RolloutStep::Remove(ordinal)), _) => {
            format!("key server {ordinal} is leaving the Raft cluster")
        }
        (Some(RolloutStep::Replace { ordinal, .. }), _) => {
            format!("key server {ordinal} is being replaced")
        }
        (Some(RolloutStep::Done) | None, Some(claim)) => {
            format!("volume `{claim}` is being expanded")
        }
        _ if inputs.policy.is_some() && inputs.policy_active == Some(false) => {
            "sending the policy to the key servers".to_owned()
        }
        _ => return None,
    })
}
