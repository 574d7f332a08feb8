//! Builds the condition `Registered`.

use crds::v1alpha1::{GroupMember, MemberPlacement};

use super::{
    CONDITION_REGISTERED, MemberStatusInputs, PodHealth, REASON_NO_SIDECAR, REASON_POD_CUT_OFF,
    REASON_PODS_STARTING,
};
use crate::objects::conditions::{
    CONDITION_READY, ConditionStatus, ConditionUpdate, find_condition, is_condition_true,
};
use crate::objects::labels;
use crate::objects::list_utils::{counted, join_truncated};
use crate::workload::{REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY};

/// The GroupMember has no pods.
const REASON_NO_PODS: &str = "NoPods";
/// Reason in a member's status report: the key server authenticated the member but denied access to
/// the group.
const REASON_NOT_AUTHORIZED: &str = "NotAuthorized";

/// Builds the `Registered` condition. Reports `NoSidecar` in preference to other reasons, because a
/// pod without a sidecar sends plaintext until a user intervenes.
pub(super) fn build_registered_condition(
    inputs: &MemberStatusInputs<'_>,
    pods: &[PodHealth<'_>],
) -> ConditionUpdate {
    let injected = build_injected_pods_registered_condition(inputs, pods);
    let names = inputs.without_sidecar.iter();
    let Some(names) = join_truncated(names.map(|name| format!("`{name}`"))) else {
        return injected;
    };
    let (subject, pronoun) = match inputs.without_sidecar.len() {
        1 => ("1 pod has no member and sends".to_owned(), "it"),
        count => (format!("{count} pods have no member and send"), "them"),
    };
    let remedy = match inputs.member.spec.placement {
        _ if inputs.injection.reason == "WebhookDisabled" => format!(
            "label the namespace `{}: {}` first",
            labels::NAMESPACE_INJECTION_LABEL,
            labels::INJECTION_ENABLED
        ),
        MemberPlacement::Sidecar => format!("restart {pronoun} (`kubectl rollout restart`)"),
        MemberPlacement::Node => {
            "pods join when the group's key servers respond and their node has a ready agent, so check both".to_owned()
        }
    };
    let mut message = format!(
        "{subject} unencrypted: {names}; {remedy}, or label {pronoun} `{}: {}` if this is intended",
        labels::POD_INJECT_LABEL,
        labels::INJECT_DISABLED
    );
    if injected.status == ConditionStatus::False {
        message = format!("{}; {message}", injected.message);
    }
    ConditionUpdate::new(CONDITION_REGISTERED, false, REASON_NO_SIDECAR, message)
}

fn build_injected_pods_registered_condition(
    inputs: &MemberStatusInputs<'_>,
    pods: &[PodHealth<'_>],
) -> ConditionUpdate {
    let unregistered: Vec<&PodHealth<'_>> = pods.iter().filter(|pod| !pod.registered).collect();
    if pods.is_empty() {
        let message = "no pod is a member through this GroupMember";
        return ConditionUpdate::new(CONDITION_REGISTERED, true, REASON_NO_PODS, message);
    }
    if unregistered.is_empty() {
        return ConditionUpdate::new(
            CONDITION_REGISTERED,
            true,
            "AllRegistered",
            "every pod is registered",
        );
    }
    if let Some(condition) = build_unreachable_pods_condition(&unregistered) {
        return condition;
    }
    let unauthorized =
        unregistered.iter().any(|pod| pod.reason.as_deref() == Some(REASON_NOT_AUTHORIZED));
    // Jobs and rollouts create pods constantly, and each new pod is unregistered at first. Keep
    // `Registered` true while those pods are starting, so that the condition does not flap.
    let previously_registered = were_all_pods_registered(inputs);
    let is_starting = |pod: &&PodHealth<'_>| {
        (previously_registered || (was_ready(inputs.member) && pod.pod.member.runs_to_completion))
            && !pod.pod.member.is_adopted
            && pod.pod.is_in_startup_grace_period(&inputs.now)
    };
    if !unauthorized && unregistered.iter().all(is_starting) {
        let message = format!("{} of {} pods are starting", unregistered.len(), pods.len());
        return ConditionUpdate::new(CONDITION_REGISTERED, true, REASON_PODS_STARTING, message);
    }
    let reason = if unauthorized { "AuthorizationFailed" } else { "SomeUnregistered" };
    let mut message = format!("{} of {} pods are not registered", unregistered.len(), pods.len());
    let exposed = unregistered.iter().filter(|pod| pod.exposed).count();
    if exposed > 0 {
        message += &format!("; protected traffic is sent unencrypted by {exposed} of them");
    }
    ConditionUpdate::new(CONDITION_REGISTERED, false, reason, message)
}

/// Builds the `Registered` condition if pods cannot exchange protected traffic although the key
/// servers are not at fault. The message lists all causes, and the reason is that of the first.
fn build_unreachable_pods_condition(pods: &[&PodHealth<'_>]) -> Option<ConditionUpdate> {
    let describe = |health: &&PodHealth<'_>| match health.cut_off {
        Some(cause) => format!("{} ({cause})", health.pod.describe()),
        None => health.pod.describe(),
    };
    let causes = [
        (REASON_NODE_NOT_READY, "the node is not ready, so these pods may be down"),
        (
            REASON_NODE_AGENT_UNAVAILABLE,
            "the node agent is not running, so these pods drop protected traffic",
        ),
        (REASON_POD_CUT_OFF, "their own routes or firewall cut these pods off from other members"),
        (
            crds::enrolment::RELEASED_REASON,
            "the sidecars of these pods were released, and encrypt nothing until the pods are recreated",
        ),
    ];
    let found = causes.into_iter().filter_map(|(reason, text)| {
        let affected = pods.iter().filter(|it| it.reason.as_deref() == Some(reason));
        Some((reason, format!("{text}: {}", join_truncated(affected.map(describe))?)))
    });
    let (reasons, messages): (Vec<_>, Vec<_>) = found.unzip();
    Some(ConditionUpdate::new(CONDITION_REGISTERED, false, reasons.first()?, messages.join("; ")))
}

pub(crate) fn was_ready(member: &GroupMember) -> bool {
    member
        .status
        .as_ref()
        .is_some_and(|status| is_condition_true(&status.conditions, CONDITION_READY))
}

/// Builds the `Registered` condition while pods that were created before their GroupMember have
/// neither a member nor a status that shows that they run.
pub(crate) fn build_joining_pods_condition(count: usize) -> Option<ConditionUpdate> {
    let message = format!("{} not joined yet", counted(count, "pod has", "pods have"));
    (count > 0)
        .then(|| ConditionUpdate::new(CONDITION_REGISTERED, false, "SomeUnregistered", message))
}

/// Returns whether the previous status reported all pods as registered.
fn were_all_pods_registered(inputs: &MemberStatusInputs<'_>) -> bool {
    let before = inputs.member.status.as_ref();
    before.is_some_and(|status| {
        find_condition(&status.conditions, CONDITION_REGISTERED)
            .is_some_and(|was| was.status == "True" && was.reason != REASON_NO_PODS)
    })
}
