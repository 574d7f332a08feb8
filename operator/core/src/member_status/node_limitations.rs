//! The conditions of a GroupMember whose pods run on nodes that weaken them.

use std::collections::BTreeMap;

use crds::enrolment::{MemberReport, NodeLimitation};
use crds::v1alpha1::GroupMember;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::objects::conditions::ConditionUpdate;
use crate::objects::list_utils::join_truncated;
use crate::workload::{Kind, Workload};

/// Condition type: some pods would start without their member after a reboot of their node.
pub const CONDITION_PLAINTEXT_AFTER_REBOOT: &str = "PlaintextAfterReboot";
/// Condition type: the kernel of some pods' nodes lacks a feature that members use.
pub const CONDITION_KERNEL_FEATURE_MISSING: &str = "KernelFeatureMissing";
pub const REASON_VOLATILE_CNI_DIRECTORY: &str = "VolatileCniDirectory";
pub const REASON_NOT_IN_KERNEL: &str = "NotInKernel";

/// Returns those conditions of `members` that this module builds.
pub fn list_conditions(
    members: &[GroupMember],
) -> impl Iterator<Item = (&GroupMember, &Condition)> {
    let kinds = [CONDITION_PLAINTEXT_AFTER_REBOOT, CONDITION_KERNEL_FEATURE_MISSING];
    members.iter().flat_map(move |member| {
        let conditions = member.status.iter().flat_map(|status| &status.conditions);
        conditions
            .filter(move |condition| kinds.contains(&condition.type_.as_str()))
            .map(move |condition| (member, condition))
    })
}

/// Returns whether a limitation of its node weakens the pod whose member has sent `report`.
pub fn is_affected(
    pod: &Workload,
    report: Option<&MemberReport>,
    limitation: NodeLimitation,
) -> bool {
    pod.kind == Kind::OnNode
        && report.is_some_and(|report| report.node_limitations.contains(&limitation))
        && (pod.member.is_adopted || limitation != NodeLimitation::VolatileCniDirectory)
}

/// `reports` has the pods' reports by UID.
pub(super) fn build_conditions(
    pods: &[Workload],
    reports: &BTreeMap<String, MemberReport>,
) -> impl Iterator<Item = ConditionUpdate> + use<> {
    let affected = |limitation: NodeLimitation| {
        let pods = pods.iter().filter(|pod| is_affected(pod, reports.get(&pod.uid), limitation));
        join_truncated(pods.map(|pod| pod.describe()))
    };
    let reboot = affected(NodeLimitation::VolatileCniDirectory).map(|pods| {
        let message = format!(
            "a reboot clears their node's CNI directory, so these pods would then send plaintext until the node agent runs: {pods}; one restart of each pod prevents that"
        );
        let reason = REASON_VOLATILE_CNI_DIRECTORY;
        ConditionUpdate::new(CONDITION_PLAINTEXT_AFTER_REBOOT, true, reason, message)
    });
    let features = [
        (
            NodeLimitation::NoEgressHook,
            "the kernel lacks CONFIG_NF_TABLES_NETDEV or CONFIG_NETFILTER_EGRESS, so containers with NET_RAW can send plaintext in",
        ),
        (
            NodeLimitation::NoConnectionListing,
            "the kernel lacks CONFIG_INET_DIAG or CONFIG_NF_CT_NETLINK, so a migration cannot keep the open connections of",
        ),
    ];
    let missing = features
        .into_iter()
        .filter_map(|(limitation, effect)| Some(format!("{effect} {}", affected(limitation)?)));
    let missing = missing.collect::<Vec<_>>().join("; ");
    let kernel = (!missing.is_empty()).then(|| {
        let reason = REASON_NOT_IN_KERNEL;
        ConditionUpdate::new(CONDITION_KERNEL_FEATURE_MISSING, true, reason, missing)
    });
    reboot.into_iter().chain(kernel)
}
