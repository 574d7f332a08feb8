//! Says which conditions are problems, how urgent they are, and what helps.

use crds::enrolment::RELEASED_REASON;
use crds::v1alpha1::{LeavingPhase, Problem, Severity};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::{CONDITION_DEGRADED, Recorder};
use crate::key_server::status::{
    CONDITION_KEY_SERVERS_AVAILABLE, CONDITION_KEYS_CURRENT, CONDITION_POLICY_ACCEPTED,
    CONDITION_SIGNING_KEY_READY, REASON_KEY_SERVER_MISMATCH, REASON_QUORUM_AT_RISK,
    REASON_QUORUM_LOST,
};
use crate::link::{self, CONDITION_LINKED};
use crate::member_status::host::{REASON_HOST_NOT_JOINED, REASON_HOST_UNREACHABLE};
use crate::member_status::node_limitations::{REASON_NOT_IN_KERNEL, REASON_VOLATILE_CNI_DIRECTORY};
use crate::member_status::policy_coverage::{CONDITION_TRAFFIC_UNENCRYPTED, REASON_NO_PERMIT_RULE};
use crate::member_status::{
    CONDITION_INJECTION_ALLOWED, CONDITION_POLICY_IN_SYNC, CONDITION_REGISTERED,
    CONDITION_VERSION_CURRENT, REASON_POD_CUT_OFF,
};
use crate::migration::announcements::{CONDITION_FLOWS_CHECKED, REASON_STILL_NEEDED};
use crate::migration::plaintext::{
    CONDITION_PLAINTEXT_FORBIDDEN, REASON_MEMBER_TOO_OLD, REASON_PLAINTEXT_IN_USE,
    REASON_REHEARSING,
};
use crate::migration::plugin_policies::{
    REASON_IGNORED, REASON_NOT_ENFORCED, REASON_UNKNOWN_RESOURCES,
};
use crate::migration::{REASON_HELD_BACK, REASON_MIGRATING, REASON_REHEARSAL_PASSED};
use crate::objects::conditions::{
    CONDITION_MIGRATED, CONDITION_PAUSED, CONDITION_READY, CONDITION_RECONCILING,
    CONDITION_SECURITY_REDUCED,
};
use crate::resources::association::CONDITION_ACCEPTED;
use crate::resources::deletion::leaving_reason;
use crate::resources::group_member::selector::REASON_SELECTOR_MATCHES_NO_POD;
use crate::resources::opt_out::{CONDITION_PLAINTEXT_SENT, REASON_NAMESPACE_NOT_ENCRYPTING};
use crate::resources::pod_selection::CONDITION_GATEWAY;
use crate::workload::{REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY};

/// Condition types for which `True` is healthy. For all other types except `Reconciling`, `True`
/// indicates a problem.
const POSITIVE_POLARITY_CONDITIONS: &[&str] = &[
    CONDITION_READY,
    CONDITION_KEY_SERVERS_AVAILABLE,
    CONDITION_POLICY_ACCEPTED,
    CONDITION_SIGNING_KEY_READY,
    CONDITION_KEYS_CURRENT,
    CONDITION_ACCEPTED,
    CONDITION_INJECTION_ALLOWED,
    CONDITION_REGISTERED,
    CONDITION_POLICY_IN_SYNC,
    CONDITION_VERSION_CURRENT,
    CONDITION_MIGRATED,
    CONDITION_FLOWS_CHECKED,
    CONDITION_LINKED,
    CONDITION_PLAINTEXT_FORBIDDEN,
];
/// Condition types that are reported as errors when unhealthy, rather than as warnings.
const ERROR_CONDITION_TYPES: &[&str] = &[
    CONDITION_KEYS_CURRENT,
    CONDITION_KEY_SERVERS_AVAILABLE,
    CONDITION_POLICY_ACCEPTED,
    CONDITION_ACCEPTED,
    CONDITION_TRAFFIC_UNENCRYPTED,
];
/// Condition reasons that are reported as errors, regardless of the condition type.
const ERROR_CONDITION_REASONS: &[&str] = &[
    REASON_KEY_SERVER_MISMATCH,
    REASON_NODE_AGENT_UNAVAILABLE,
    REASON_NODE_NOT_READY,
    REASON_POD_CUT_OFF,
    RELEASED_REASON,
    link::REASON_KEYS_MISSING,
];

/// Pairs of condition reason and page under `docs`. These reasons always produce a warning,
/// whether the condition is `True` or `False`.
const PAGES_BY_WARNING_REASON: &[(&str, &str)] = &[
    (REASON_QUORUM_AT_RISK, "how-to/runbooks/index.md#quorum-at-risk"),
    ("KeyServersCutOff", "how-to/runbooks/index.md#quorum-at-risk"),
    ("SenderSpaceLow", "how-to/runbooks/index.md#sender-ids-running-out"),
    (link::REASON_WARNING, "how-to/runbooks/index.md#a-link-is-not-established"),
    (REASON_STILL_NEEDED, "reference/network-policies.md"),
];

/// The suggested fix for a pod that is cut off from other members.
pub const CUT_OFF_REMEDY: &str =
    "remove the route or firewall rule from the pod, or recreate the pod";

const LINK_REMEDY: &str = "`kubectl getvpn link status` shows both ends; see docs/how-to/runbooks/index.md#a-link-is-not-established";

/// Suggested fixes, keyed by condition reason. If a reason is not listed, the suggestion is to read
/// the Kubernetes Events.
const REMEDIES_BY_CONDITION_REASON: &[(&str, &str)] = &[
    (REASON_MIGRATING, "`kubectl getvpn migration` shows what each step waits for"),
    (
        REASON_KEY_SERVER_MISMATCH,
        "delete the PersistentVolumeClaim and the pod of the key server that is not admitted, so that it rejoins with an empty volume; see docs/how-to/runbooks/index.md#quorum-at-risk",
    ),
    (
        REASON_NODE_AGENT_UNAVAILABLE,
        "`kubectl get pods -A -o wide -l getvpn.dev/role=node-agent` shows the agents; start the agent on that node, or move the pods to another node",
    ),
    (REASON_NODE_NOT_READY, "`kubectl describe node` shows why the node is not ready"),
    (
        REASON_HOST_NOT_JOINED,
        "repeat `kubectl getvpn member add`, and pass its output to `gm-sidecar join` on the host",
    ),
    (
        REASON_HOST_UNREACHABLE,
        "on the host, see `gm-sidecar status` and `journalctl -u gm-host`; if it is gone, run `kubectl getvpn member remove NAME --now`",
    ),
    (REASON_POD_CUT_OFF, CUT_OFF_REMEDY),
    (REASON_QUORUM_LOST, "see docs/how-to/runbooks/index.md#no-primary-key-server"),
    (RELEASED_REASON, "recreate these pods"),
    (
        REASON_VOLATILE_CNI_DIRECTORY,
        "repeat `kubectl getvpn protect` with --restart, or run `kubectl rollout restart`",
    ),
    (
        REASON_PLAINTEXT_IN_USE,
        "protect their servers, or add the exceptions that `kubectl getvpn exposure --if-strict` prints; to drop them instead, set `activePlaintext: Cut`",
    ),
    (
        REASON_MEMBER_TOO_OLD,
        "finish the upgrade of the node agents, and restart pods with sidecars",
    ),
    (REASON_REHEARSING, "wait; see docs/guide/exceptions.md#forbid-plaintext"),
    (REASON_NOT_IN_KERNEL, "see docs/reference/platforms.md#kernel-features"),
    (REASON_HELD_BACK, "fix the cause in the message; the migration then continues by itself"),
    (
        leaving_reason(LeavingPhase::RemovingMembers),
        "wait, and restart pods with sidecars; if `unprotect` or `uninstall` was interrupted, run it again",
    ),
    (
        leaving_reason(LeavingPhase::Left),
        "if `unprotect` or `uninstall` was interrupted, run it again; otherwise delete the GroupMember, or remove its annotation `getvpn.dev/unprotect` to encrypt again",
    ),
    (REASON_NOT_ENFORCED, "see docs/guide/policies.md"),
    (REASON_NAMESPACE_NOT_ENCRYPTING, "see docs/how-to/several-namespaces.md"),
    (
        REASON_NO_PERMIT_RULE,
        "`kubectl edit securityassociation`: a Permit rule must have the network of these pods as `source` or `destination`; then `kubectl getvpn connectivity-test` shows that they are encrypted",
    ),
    (
        REASON_SELECTOR_MATCHES_NO_POD,
        "`kubectl get pods --show-labels` shows the pods' labels; correct `spec.podSelector.matchLabels`, or delete the GroupMember if it is no longer needed",
    ),
];

/// Returns the problems that the conditions of the object `kind`/`name` state.
pub fn list_problems(kind: &str, name: &str, conditions: &[Condition]) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut recorder = Recorder::new(kind, name, &mut problems);
    if conditions.is_empty() {
        let message = "the operator has not reconciled this resource yet";
        let remedy = "check that the operator is running and watches this namespace: `kubectl get pods -A -l app.kubernetes.io/component=operator`";
        recorder.add_warning(super::REASON_NOT_OBSERVED, message, remedy);
        return problems;
    }
    for condition in conditions {
        let type_ = condition.type_.as_str();
        let status = condition.status.as_str();
        let reason = condition.reason.as_str();
        let message = &condition.message;
        let since = Some(condition.last_transition_time.clone());
        let is_positive = POSITIVE_POLARITY_CONDITIONS.contains(&type_);
        // Avoid reporting a problem twice. Skip the `Ready` condition if a more specific condition
        // has the same reason.
        let is_duplicate = type_ == CONDITION_READY
            && conditions.iter().any(|other| {
                other.type_ != CONDITION_READY
                    && other.type_ != CONDITION_RECONCILING
                    && other.reason == reason
            });
        let is_problem = if is_positive {
            status == "False" && !is_duplicate
        } else {
            status == "True"
                && ![CONDITION_RECONCILING, CONDITION_GATEWAY, CONDITION_DEGRADED].contains(&type_)
        };
        if is_positive
            && status == "True"
            && let Some(page) = lookup_condition_reason(PAGES_BY_WARNING_REASON, reason)
        {
            let remedy = format!("see docs/{page}");
            recorder.add_warning(reason, message, &remedy);
        }
        let may_be_intended =
            [CONDITION_SECURITY_REDUCED, CONDITION_PAUSED, CONDITION_PLAINTEXT_SENT]
                .contains(&type_)
                || [REASON_IGNORED, REASON_UNKNOWN_RESOURCES, REASON_REHEARSAL_PASSED]
                    .contains(&reason);
        if is_problem && may_be_intended {
            recorder
                .add(
                    Severity::Note,
                    reason,
                    &format!("{type_} is {status}: {message}"),
                    "nothing, if this is intended",
                )
                .since_time = since;
        } else if is_problem {
            let severity = if ERROR_CONDITION_TYPES.contains(&type_)
                || ERROR_CONDITION_REASONS.contains(&reason)
            {
                Severity::Error
            } else {
                Severity::Warning
            };
            let message = format!("{type_} is {status}: {message}");
            let remedy = lookup_condition_reason(REMEDIES_BY_CONDITION_REASON, reason)
                .or((type_ == CONDITION_LINKED).then_some(LINK_REMEDY))
                .map_or_else(|| default_remedy(kind, name), str::to_owned);
            recorder.add(severity, reason, &message, &remedy).since_time = since;
        }
    }
    let ready = conditions.iter().find(|condition| condition.type_ == CONDITION_READY);
    if kind == "GetVpnGroup" && ready.is_none_or(|ready| ready.status == "Unknown") {
        let remedy = "wait, or check the key servers with `kubectl getvpn keyservers`";
        recorder.add_warning("NotReadyYet", "the Ready condition is Unknown", remedy);
    }
    problems
}

fn lookup_condition_reason(table: &[(&str, &'static str)], reason: &str) -> Option<&'static str> {
    table.iter().find_map(|&(key, value)| (key == reason).then_some(value))
}

fn default_remedy(kind: &str, name: &str) -> String {
    let kind = kind.to_lowercase();
    format!("`kubectl describe {kind} {name}` shows its Events")
}
