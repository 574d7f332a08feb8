//! Lists the pods of a namespace that are eligible for membership, and restarts their workloads.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::group_member::pods::{
    is_finished, is_finished_or_terminating, owning_workload, uses_node_agent,
};
use operator_core::labels;
use operator_core::pod_selection::{PodLabels, is_injectable};
use runtime::clock;
use serde_json::json;

use crate::cluster::connection::{Connection, merge_patch};
use crate::cluster::error::ClusterError;
use crate::command::CommandError;

/// The annotation that `kubectl rollout restart` sets.
const RESTARTED_AT_ANNOTATION: &str = "kubectl.kubernetes.io/restartedAt";

/// Lists the pods of a namespace that can be members. Includes terminating pods, because they still
/// send traffic.
pub(super) async fn list_eligible_pods(connection: &Connection) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = connection.list(None, "list pods").await?;
    let has_own_network = |pod: &Pod| {
        pod.spec
            .as_ref()
            .is_some_and(|it| it.host_network != Some(true))
    };
    pods.retain(|pod| {
        !is_finished(pod)
            && has_own_network(pod)
            && (is_member(pod) || is_injectable(PodLabels::from_metadata(&pod.metadata)))
    });
    Ok(pods)
}

pub(super) fn is_member(pod: &Pod) -> bool {
    labels::role(&pod.metadata) == Some(labels::ROLE_MEMBER)
}

pub(super) fn format_pod_recreation_hint(pod: &Pod) -> String {
    if is_finished_or_terminating(pod) {
        return format!("; `{}` is terminating", pod.name_any());
    }
    let kinds = ["ReplicaSet", "StatefulSet", "DaemonSet"];
    if uses_node_agent(pod)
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

/// Restarts each Deployment, StatefulSet and DaemonSet if `needs_restart` returns true for any of
/// its pods.
pub(super) async fn restart_workloads(
    connection: &Connection,
    needs_restart: impl Fn(&Pod) -> bool,
) -> Result<(), CommandError> {
    let pods = list_eligible_pods(connection).await?;
    let outdated = pods
        .iter()
        .filter(|it| !is_finished_or_terminating(it) && needs_restart(it));
    let workloads: BTreeSet<_> = outdated.filter_map(owning_workload).collect();
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH + clock::since_epoch();
    for (kind, name) in workloads {
        let patch = json!({ "spec": { "template": { "metadata": { "annotations": { RESTARTED_AT_ANNOTATION: now.to_string() } } } } });
        let operation = "restart a workload";
        match kind {
            "Deployment" => {
                merge_patch(
                    &connection.namespaced_api::<Deployment>(),
                    name,
                    patch,
                    operation,
                )
                .await?
            }
            "StatefulSet" => {
                merge_patch(
                    &connection.namespaced_api::<StatefulSet>(),
                    name,
                    patch,
                    operation,
                )
                .await?
            }
            "DaemonSet" => {
                merge_patch(
                    &connection.namespaced_api::<DaemonSet>(),
                    name,
                    patch,
                    operation,
                )
                .await?
            }
            _ => continue,
        }
        try_println!("{kind} {}/{name}: restarted", connection.namespace);
    }
    Ok(())
}
