//! Computes the conditions of a GetVpnGroup.

use crds::v1alpha1::KeyProtocol;

use super::PROVISIONING;
use super::availability::key_servers_available;
use super::keys::{keys_current, signing_key_ready};
use super::status_inputs::Facts;
use crate::conditions::{Finding, Holds, PAUSED, READY, RECONCILING, STALLED};
use crate::key_server::rollout::{Step, Waiting};
use crate::key_server::warnings::group_warnings;
use crate::lists::{first_few, join};
use crate::names;
use crate::rejection::{Reason, Rejection};
use crate::versions::{Told, ahead};

/// Condition type: all of the group's SecurityAssociations were accepted into its policy.
pub const POLICY_ACCEPTED: &str = "PolicyAccepted";

/// Condition type: a member runs a newer version than one of its key servers.
pub const MEMBERS_AHEAD: &str = "MembersAhead";

/// Condition type: some pods are still members although no GroupMember selects them.
pub const PODS_LEFT_BEHIND: &str = "PodsLeftBehind";

/// Condition type: the group uses or allows GDOI, which is weaker than G-IKEv2.
const SECURITY_REDUCED: &str = "SecurityReduced";

/// Reason for [`READY`]: no member is registered, although all are past their startup grace period.
const NO_MEMBER_REGISTERED: &str = "NoMemberRegistered";

/// Returns all of the group's conditions, starting with `Ready`.
pub(super) fn all(facts: &Facts<'_>) -> Vec<Finding> {
    let parts = match facts.group.spec.external_key_servers {
        // The operator does not contact external key servers, so it cannot report on them.
        Some(_) => Vec::new(),
        None => vec![
            key_servers_available(facts),
            policy_accepted(facts),
            signing_key_ready(facts),
            keys_current(facts),
        ],
    };
    let stalled = stalled(facts);
    let message = "the annotation `getvpn.dev/reconcile: paused` is set; rekeys continue, but the operator makes no changes";
    let paused = Finding::new(PAUSED, true, "ReconcileAnnotation", message);
    let mut findings = vec![ready(facts, &parts, stalled.as_ref())];
    findings.extend(parts);
    findings.extend(reconciling(facts, stalled.is_some()));
    findings.extend(stalled);
    findings.extend(facts.paused.then_some(paused));
    findings.extend(members_ahead(facts));
    findings.extend(left_behind(facts));
    findings.extend(security_reduced(facts));
    findings
}

fn ready(facts: &Facts<'_>, parts: &[Finding], stalled: Option<&Finding>) -> Finding {
    if facts.paused {
        return Finding::new(READY, Holds::Unknown, "Paused", "reconciliation is paused");
    }
    let first = |holds| parts.iter().find(|part| part.holds == holds);
    if let Some(fault) = stalled.or(first(Holds::False)) {
        return Finding::new(READY, false, fault.reason, &fault.message);
    }
    if let Some(open) = first(Holds::Unknown) {
        return Finding::new(READY, Holds::Unknown, open.reason, &open.message);
    }
    if facts.policy_in_force == Some(false) {
        let message = "the key servers have not applied the group's policy yet";
        return Finding::new(READY, false, PROVISIONING, message);
    }
    if let Some(host) = &facts.host
        && host.observed.ready() < host.replicas
    {
        let (ready, wanted) = (host.observed.ready(), host.replicas);
        let message = format!("{ready} of {wanted} key servers are ready");
        return Finding::new(READY, false, PROVISIONING, message);
    }
    // A group that has no members yet still counts as ready.
    let missing = facts.members.missing;
    if missing > 0 && missing == facts.members.expected {
        let message = format!(
            "none of {missing} members is registered; `kubectl getvpn diagnose` shows the cause"
        );
        return Finding::new(READY, false, NO_MEMBER_REGISTERED, message);
    }
    if facts.host.is_none() && facts.group.spec.external_key_servers.is_some() {
        let message = "members register with key servers that the operator does not watch";
        return Finding::new(READY, true, "ExternalKeyServers", message);
    }
    Finding::new(READY, true, "Ready", "the group is served")
}

fn policy_accepted(facts: &Facts<'_>) -> Finding {
    if let Some(first) = facts.refusals.first() {
        return Finding::new(POLICY_ACCEPTED, false, reason(first), words(facts.refusals));
    }
    if let Some(message) = &facts.policy_refused {
        return Finding::new(POLICY_ACCEPTED, false, "PolicyRejected", message.clone());
    }
    if let Some(first) = facts.rejections.first() {
        let message = format!(
            "the policy omits rejected objects: {}",
            words(facts.rejections)
        );
        return Finding::new(POLICY_ACCEPTED, false, reason(first), message);
    }
    let warnings = facts.warnings.iter();
    let of_objects = warnings.map(|(object, message)| format!("`{object}`: {message}"));
    let message = facts.policy.as_ref().map_or_else(String::new, |policy| {
        let words = std::iter::once(format!("revision {}", policy.revision))
            .chain(group_warnings(facts.group, facts.members.expected))
            .chain(of_objects);
        join(words, "; ")
    });
    Finding::new(POLICY_ACCEPTED, true, "Accepted", message)
}

/// Maps an object's rejection to the reason of the group's `PolicyAccepted` condition.
fn reason(rejection: &Rejection) -> &'static str {
    match rejection.reason {
        Reason::LimitExceeded => "TooManyPermitRules",
        other => other.as_str(),
    }
}

/// Formats up to three rejections, followed by a count of the rest.
fn words(rejections: &[Rejection]) -> String {
    const MOST: usize = 3;
    let word = |rejection: &Rejection| match rejection.kind {
        "GetVpnGroup" => rejection.fault(),
        _ => format!("`{}`: {}", rejection.name, rejection.fault()),
    };
    let more = rejections.len().saturating_sub(MOST);
    let more = (more > 0).then(|| format!("and {more} more"));
    join(rejections.iter().take(MOST).map(word).chain(more), "; ")
}

/// Returns the `MembersAhead` condition if a member is newer than a key server. Key servers must
/// understand every message that a member can send.
fn members_ahead(facts: &Facts<'_>) -> Option<Finding> {
    let members = facts.members.versions.iter();
    let members = members.map(|(name, version)| Told { name, version });
    let servers = facts.host.as_ref()?.observed.servers.values();
    let servers = servers.map(|server| Told {
        name: &server.name,
        version: &server.version,
    });
    ahead(members, servers)
        .map(|message| Finding::new(MEMBERS_AHEAD, true, "NewerThanKeyServers", message))
}

/// Returns the `PodsLeftBehind` condition for pods whose GroupMember was deleted or renamed. Such
/// pods keep receiving new keys.
fn left_behind(facts: &Facts<'_>) -> Option<Finding> {
    let pods = facts.members.left_behind.iter();
    let pods = first_few(pods.map(|pod| format!("`{pod}`")))?;
    let message = format!(
        "no GroupMember selects {pods} any more, but the pods are still members and receive every new key: create a GroupMember with any name that selects them, or restart them (`kubectl rollout restart`), after which they send unencrypted"
    );
    let finding = Finding::new(PODS_LEFT_BEHIND, true, "GroupMemberGone", message);
    Some(finding)
}

fn security_reduced(facts: &Facts<'_>) -> Option<Finding> {
    let external = facts.group.spec.external_key_servers.as_ref();
    if external.is_some_and(|it| it.protocol == KeyProtocol::Gdoi) {
        let message = "the key servers use GDOI: members do not detect replayed packets, and registration has no protection against quantum computers";
        let finding = Finding::new(SECURITY_REDUCED, true, "GDOIKeyServers", message);
        return Some(finding);
    }
    let losses = &facts.policy.as_ref()?.gdoi_losses;
    (!losses.is_empty()).then(|| {
        let message = format!("`registration.gdoi` admits GDOI: {}", losses.join("; "));
        Finding::new(SECURITY_REDUCED, true, "GDOIAdmitted", message)
    })
}

fn stalled(facts: &Facts<'_>) -> Option<Finding> {
    let stalled = |reason, message: String| Some(Finding::new(STALLED, true, reason, message));
    if let Some(failure) = &facts.failure {
        return stalled(failure.reason, failure.message.clone());
    }
    if let Some(message) = &facts.policy_refused {
        return stalled("PolicyRejected", message.clone());
    }
    let reference = facts.refusals.iter().find(|it| it.is_of_reference())?;
    stalled("InvalidReference", reference.fault())
}

fn reconciling(facts: &Facts<'_>, stalled: bool) -> Option<Finding> {
    if facts.paused || stalled {
        return None;
    }
    let working = |message: String| Some(Finding::new(RECONCILING, true, PROVISIONING, message));
    if let Some(message) = &facts.retried {
        return working(message.clone());
    }
    let host = facts.host.as_ref()?;
    working(match (host.step, host.growing.first()) {
        // Only the StatefulSet's Events show why a pod is not created, for example a quota, an
        // admission policy or a missing PriorityClass.
        (Some(Step::Wait(waiting @ Waiting::Pod(_))), _) => format!(
            "{waiting}; if this persists, see the Events at the end of `kubectl describe statefulset {}`",
            names::key_servers(host.group)
        ),
        (Some(Step::Wait(waiting)), _) => format!("{waiting}"),
        (Some(Step::HandOver(ordinal)), _) => {
            format!("key server {ordinal} is transferring leadership")
        }
        (Some(Step::Remove(ordinal)), _) => {
            format!("key server {ordinal} is leaving the Raft cluster")
        }
        (Some(Step::Replace { ordinal, .. }), _) => {
            format!("key server {ordinal} is being replaced")
        }
        (Some(Step::Rest) | None, Some(claim)) => format!("volume `{claim}` is being expanded"),
        _ if facts.policy.is_some() && facts.policy_in_force == Some(false) => {
            "sending the policy to the key servers".to_owned()
        }
        _ => return None,
    })
}
