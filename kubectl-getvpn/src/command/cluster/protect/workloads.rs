//! Lists the pods of a namespace that are eligible for membership, and restarts their workloads.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::group_member::pods::{has_ended, has_member_on_node, is_going, workload};
use operator_core::labels;
use operator_core::selection::{PodLabels, takes_part};
use runtime::clock;
use serde_json::json;

use crate::cluster::connection::{Connection, merge};
use crate::cluster::error::ClusterError;
use crate::command::Failure;

/// The annotation that `kubectl rollout restart` sets.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// Lists the pods of a namespace that can be members. Includes terminating pods, because they still
/// send traffic.
pub(super) async fn pods(there: &Connection) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = there.list(None, "list pods").await?;
    let has_own_network = |pod: &Pod| {
        pod.spec
            .as_ref()
            .is_some_and(|it| it.host_network != Some(true))
    };
    pods.retain(|pod| {
        !has_ended(pod)
            && has_own_network(pod)
            && (is_member(pod) || takes_part(PodLabels::of(&pod.metadata)))
    });
    Ok(pods)
}

pub(super) fn is_member(pod: &Pod) -> bool {
    labels::role(&pod.metadata) == Some(labels::MEMBER)
}

pub(super) fn recreate_hint(pod: &Pod) -> String {
    if is_going(pod) {
        return format!("; `{}` is terminating", pod.name_any());
    }
    let kinds = ["ReplicaSet", "StatefulSet", "DaemonSet"];
    if has_member_on_node(pod)
        || pod
            .owner_references()
            .iter()
            .any(|it| kinds.contains(&it.kind.as_str()))
    {
        return String::new();
    }
    format!(
        "; no workload restarts `{}`, so recreate the pod manually if this persists",
        pod.name_any()
    )
}

/// Restarts each Deployment, StatefulSet and DaemonSet that has a pod matching `needs_restart`.
pub(super) async fn restart(
    there: &Connection,
    needs_restart: impl Fn(&Pod) -> bool,
) -> Result<(), Failure> {
    let pods = pods(there).await?;
    let outdated = pods.iter().filter(|it| !is_going(it) && needs_restart(it));
    let workloads: BTreeSet<_> = outdated.filter_map(workload).collect();
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH + clock::since_epoch();
    for (kind, name) in workloads {
        let patch = json!({ "spec": { "template": { "metadata": { "annotations": { RESTARTED_AT: now.to_string() } } } } });
        let doing = "restart a workload";
        match kind {
            "Deployment" => merge(&there.named::<Deployment>(), name, patch, doing).await?,
            "StatefulSet" => merge(&there.named::<StatefulSet>(), name, patch, doing).await?,
            "DaemonSet" => merge(&there.named::<DaemonSet>(), name, patch, doing).await?,
            _ => continue,
        }
        say!("{kind} {}/{name}: restarted", there.namespace);
    }
    Ok(())
}
