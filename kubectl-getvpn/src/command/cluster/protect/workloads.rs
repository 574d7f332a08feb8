//! Lists the pods of a namespace that are eligible for membership, opts them out, and restarts
//! their workloads.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::group_member::pods::{
    is_finished, is_finished_or_terminating, owning_workload, runs_member, uses_host_network,
    uses_node_agent,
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

/// The annotation of a pod whose opt-out label was set by `unprotect`.
const OPTED_OUT_BY_ANNOTATION: &str = "getvpn.dev/opted-out-by";

/// Lists the pods of a namespace that can be members. Includes terminating pods, because they still
/// send traffic.
pub(super) async fn list_eligible_pods(connection: &Connection) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = connection.list(None, "list pods").await?;
    pods.retain(|pod| !is_finished(pod) && reason_for_leaving_out(pod).is_none());
    Ok(pods)
}

/// Returns why a pod cannot become a member, or `None` if it can or is one.
pub(super) fn reason_for_leaving_out(pod: &Pod) -> Option<&'static str> {
    if uses_host_network(pod) {
        Some("it uses its node's network")
    } else if runs_member(pod) || is_injectable(PodLabels::from_metadata(&pod.metadata)) {
        None
    } else if labels::has_opted_out(&pod.metadata) {
        Some("it has the label `getvpn.dev/inject=disabled`")
    } else {
        Some("it has the label `getvpn.dev/role=key-server`")
    }
}

/// Gives a pod the opt-out label, and records in the same request that the user did not set it.
pub(super) async fn opt_out_temporarily(
    connection: &Connection,
    pod: &Pod,
) -> Result<(), ClusterError> {
    patch_opt_out(connection, pod, true).await
}

pub(super) async fn list_temporary_opt_outs(
    connection: &Connection,
) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = connection.list(None, "list pods").await?;
    pods.retain(|pod| pod.annotations().contains_key(OPTED_OUT_BY_ANNOTATION));
    Ok(pods)
}

/// Removes the opt-out labels that any run of `unprotect` has set.
pub(super) async fn remove_temporary_opt_outs(connection: &Connection) -> Result<(), ClusterError> {
    for pod in list_temporary_opt_outs(connection).await? {
        patch_opt_out(connection, &pod, false).await?;
    }
    Ok(())
}

async fn patch_opt_out(
    connection: &Connection,
    pod: &Pod,
    is_set: bool,
) -> Result<(), ClusterError> {
    let patch = json!({ "metadata": {
        "labels": { labels::POD_INJECT_LABEL: is_set.then_some(labels::INJECT_DISABLED) },
        "annotations": { OPTED_OUT_BY_ANNOTATION: is_set.then_some("unprotect") },
    } });
    let pods = connection.namespaced_api::<Pod>();
    merge_patch(&pods, &pod.name_any(), patch, "label a pod").await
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
