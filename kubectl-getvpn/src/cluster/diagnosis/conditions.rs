//! Checks the status conditions of custom resources.

use crds::enrolment::RELEASED_REASON;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use operator_core::key_server::status::{
    CONDITION_KEY_SERVERS_AVAILABLE, CONDITION_KEYS_CURRENT, CONDITION_POLICY_ACCEPTED,
    CONDITION_SIGNING_KEY_READY, REASON_KEY_SERVER_MISMATCH,
};
use operator_core::link::{self, CONDITION_LINKED};
use operator_core::migration::announcements::{CONDITION_FLOWS_CHECKED, REASON_STILL_NEEDED};
use operator_core::migration::plugin_policies::{
    REASON_IGNORED, REASON_NOT_ENFORCED, REASON_UNKNOWN_RESOURCES,
};
use operator_core::migration::{REASON_HELD_BACK, REASON_MIGRATING, REASON_REHEARSAL_PASSED};
use operator_core::objects::conditions::{
    CONDITION_MIGRATED, CONDITION_PAUSED, CONDITION_READY, CONDITION_RECONCILING,
    CONDITION_SECURITY_REDUCED,
};
use operator_core::resources::association::CONDITION_ACCEPTED;
use operator_core::resources::group_member::node_limitations::{
    REASON_NOT_IN_KERNEL, REASON_VOLATILE_CNI_DIRECTORY,
};
use operator_core::resources::group_member::pods::{
    REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY,
};
use operator_core::resources::group_member::policy_coverage::{
    CONDITION_TRAFFIC_UNENCRYPTED, REASON_NO_PERMIT_RULE,
};
use operator_core::resources::group_member::selector::REASON_SELECTOR_MATCHES_NO_POD;
use operator_core::resources::group_member::status::{
    CONDITION_INJECTION_ALLOWED, CONDITION_POLICY_IN_SYNC, CONDITION_REGISTERED,
    CONDITION_VERSION_CURRENT, REASON_POD_CUT_OFF,
};
use operator_core::resources::host::{REASON_HOST_NOT_JOINED, REASON_HOST_UNREACHABLE};
use operator_core::resources::opt_out::{
    CONDITION_PLAINTEXT_SENT, REASON_NAMESPACE_NOT_ENCRYPTING,
};
use operator_core::resources::pod_selection::CONDITION_GATEWAY;
use serde::Deserialize;
use serde_json::Value;

use super::finding::{Finding, FindingRecorder, Severity};
use super::resource::Resource;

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

/// Pairs of condition reason and page under `docs/how-to`. These reasons always produce a warning,
/// whether the condition is `True` or `False`.
const PAGES_BY_WARNING_REASON: &[(&str, &str)] = &[
    ("QuorumAtRisk", "runbooks/quorum-at-risk"),
    ("KeyServersCutOff", "runbooks/quorum-at-risk"),
    ("SenderSpaceLow", "runbooks/sender-space-low"),
    (link::REASON_WARNING, "runbooks/link-broken"),
    (REASON_STILL_NEEDED, "network-policies"),
];

/// The suggested fix for a pod that is cut off from other members.
pub(super) const CUT_OFF_REMEDY: &str =
    "remove the route or firewall rule from the pod, or recreate the pod";

const LINK_REMEDY: &str =
    "`kubectl getvpn link status` shows both ends; see docs/how-to/runbooks/link-broken.md";

/// Suggested fixes, keyed by condition reason. If a reason is not listed, the suggestion is to read
/// the Kubernetes Events.
const REMEDIES_BY_CONDITION_REASON: &[(&str, &str)] = &[
    (REASON_MIGRATING, "`kubectl getvpn migration` shows what each step waits for"),
    (
        REASON_KEY_SERVER_MISMATCH,
        "delete the PersistentVolumeClaim and the pod of the key server that is not admitted, so that it rejoins with an empty volume; see docs/how-to/runbooks/quorum-at-risk.md",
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
    (RELEASED_REASON, "recreate these pods"),
    (
        REASON_VOLATILE_CNI_DIRECTORY,
        "repeat `kubectl getvpn protect` with --restart, or run `kubectl rollout restart`",
    ),
    (REASON_NOT_IN_KERNEL, "see docs/reference/platforms.md#kernel-features"),
    (REASON_HELD_BACK, "fix the cause in the message; the migration then continues by itself"),
    (REASON_NOT_ENFORCED, "see docs/how-to/network-policies.md"),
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

/// The part of a group's JSON that holds either its GroupMembers or the error from listing them.
#[derive(Deserialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
enum GroupMemberListResult {
    Listed { group_members: Vec<MemberSummary> },
    Failed { group_members_error: String },
}

#[derive(Deserialize)]
struct MemberSummary {
    metadata: ObjectMeta,
    status: StatusSummary,
}

#[derive(Deserialize)]
struct StatusSummary {
    conditions: Option<Vec<Condition>>,
}

/// Checks the conditions of a resource, or reports that it is invalid.
pub(super) fn check(resource: &Resource, findings: &mut Vec<Finding>) {
    let (kind, name) = (resource.kind(), resource.name());
    match resource.conditions() {
        Ok(conditions) => check_conditions(kind, name, conditions, findings),
        Err(error) => {
            FindingRecorder::new(kind, name, findings).add_parse_failure("the resource", error)
        }
    }
}

/// Checks the status conditions of each GroupMember in a group. `row` is the group as JSON,
/// including its GroupMembers.
pub(super) fn check_group_members(group: &str, row: &Value, findings: &mut Vec<Finding>) {
    let mut recorder = FindingRecorder::new("GetVpnGroup", group, findings);
    match GroupMemberListResult::deserialize(row) {
        Ok(GroupMemberListResult::Listed { group_members }) => {
            for member in group_members {
                let name = member.metadata.name.unwrap_or_default();
                let conditions = member.status.conditions.unwrap_or_default();
                check_conditions("GroupMember", &name, &conditions, findings);
            }
        }
        Ok(GroupMemberListResult::Failed { group_members_error: error }) => {
            let message =
                format!("cannot list the GroupMembers, so they were not checked: {error}");
            let remedy = "run the command with permission to `list` groupmembers";
            recorder.add_warning("GroupMembersUnread", &message, remedy);
        }
        Err(error) => recorder.add_parse_failure("the list of GroupMembers", &error),
    }
}

fn check_conditions(kind: &str, name: &str, conditions: &[Condition], findings: &mut Vec<Finding>) {
    let mut recorder = FindingRecorder::new(kind, name, findings);
    if conditions.is_empty() {
        let message = "the operator has not reconciled this resource yet";
        let remedy = "check that the operator is running and watches this namespace: `kubectl get pods -A -l app.kubernetes.io/component=operator`";
        return recorder.add_warning("NotObserved", message, remedy);
    }
    for condition in conditions {
        let (type_, status) = (condition.type_.as_str(), condition.status.as_str());
        let (reason, message) = (condition.reason.as_str(), &condition.message);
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
            status == "True" && ![CONDITION_RECONCILING, CONDITION_GATEWAY].contains(&type_)
        };
        if is_positive
            && status == "True"
            && let Some(page) = lookup_condition_reason(PAGES_BY_WARNING_REASON, reason)
        {
            let remedy = format!("see docs/how-to/{page}.md");
            recorder.add_warning(reason, message, &remedy);
        }
        let may_be_intended =
            [CONDITION_SECURITY_REDUCED, CONDITION_PAUSED, CONDITION_PLAINTEXT_SENT]
                .contains(&type_)
                || [REASON_IGNORED, REASON_UNKNOWN_RESOURCES, REASON_REHEARSAL_PASSED]
                    .contains(&reason);
        if is_problem && may_be_intended {
            recorder.add(
                Severity::Note,
                reason,
                &format!("{type_} is {status}: {message}"),
                "nothing, if this is intended",
            );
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
            recorder.add(severity, reason, &message, &remedy);
        }
    }
    let ready = conditions.iter().find(|condition| condition.type_ == CONDITION_READY);
    if kind == "GetVpnGroup" && ready.is_none_or(|ready| ready.status == "Unknown") {
        let remedy = "wait, or check the key servers with `kubectl getvpn keyservers`";
        recorder.add_warning("NotReadyYet", "the Ready condition is Unknown", remedy);
    }
}

fn lookup_condition_reason(table: &[(&str, &'static str)], reason: &str) -> Option<&'static str> {
    table.iter().find_map(|&(key, value)| (key == reason).then_some(value))
}

fn default_remedy(kind: &str, name: &str) -> String {
    // Convert `NAMESPACE/NAME` to `NAME -n NAMESPACE` for a GroupMember in another namespace.
    let name = match name.split_once('/') {
        Some((namespace, name)) => format!("{name} -n {namespace}"),
        None => name.to_owned(),
    };
    let kind = kind.to_lowercase();
    format!("`kubectl describe {kind} {name}` shows its Events")
}
