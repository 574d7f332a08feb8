//! Lists the pods of a namespace that are eligible for membership, opts them out, and restarts
//! their workloads.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};
use operator_core::objects::labels::{self, OPTED_OUT_BY_ANNOTATION};
use operator_core::pods::injection::build_removal_patch;
use operator_core::resources::group_member::pods::{
    is_finished, is_finished_or_terminating, owning_workload, pod_ip_addresses, runs_member,
    uses_host_network,
};
use operator_core::resources::pod_selection::{PodLabels, is_injectable};
use runtime::clock;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::permissions::{Permissions, Scope};
use crate::command::CommandError;

/// The annotation that `kubectl rollout restart` sets.
const RESTARTED_AT_ANNOTATION: &str = "kubectl.kubernetes.io/restartedAt";

/// Time within which a new pod is expected to get its address, in seconds.
const NETWORK_TIMEOUT_SECONDS: i64 = 30;

/// Time after which the next workload restarts, even if a StatefulSet is still rolling out.
const MAX_STATEFUL_SET_WAIT: Duration = Duration::from_secs(60);
const ROLLOUT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of pods of a namespace that are changed at the same time.
pub(super) const MAX_CONCURRENT_PODS: usize = 32;

/// Lists the pods of a namespace that may send traffic, which includes terminating pods.
pub(super) async fn list_unfinished_pods(
    connection: &Connection,
) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = connection.list(None, "list pods").await?;
    pods.retain(|pod| !is_finished(pod));
    Ok(pods)
}

/// Lists the unfinished pods of a namespace that can be members.
pub(super) async fn list_eligible_pods(connection: &Connection) -> Result<Vec<Pod>, ClusterError> {
    let mut pods = list_unfinished_pods(connection).await?;
    pods.retain(|pod| reason_for_leaving_out(pod).is_none());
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

/// Gives pods the opt-out label, and records in the same request that the user did not set it.
pub(super) async fn opt_out_temporarily(
    connection: &Connection,
    pods: impl IntoIterator<Item = &Pod>,
) -> Result<(), ClusterError> {
    patch_opt_outs(connection, pods, true).await
}

/// Opts a pod out and removes the labels and annotations of its member on the node, without waiting
/// for the operator. An opt-out by the user stays the user's.
pub(super) async fn remove_membership(
    connection: &Connection,
    pod: &Pod,
) -> Result<(), ClusterError> {
    let leave = build_removal_patch(pod);
    let mut patch =
        if labels::has_opted_out(&pod.metadata) { json!({}) } else { build_opt_out_patch(true) };
    for map in ["labels", "annotations"] {
        for (key, value) in leave["metadata"][map].as_object().into_iter().flatten() {
            patch["metadata"][map][key] = value.clone();
        }
    }
    let pods = connection.namespaced_api::<Pod>();
    connection.merge_patch(&pods, &pod.name_any(), patch, "label a pod").await?;
    Ok(())
}

pub(super) async fn list_temporary_opt_outs(
    connection: &Connection,
) -> Result<Vec<Pod>, ClusterError> {
    let mut pods: Vec<Pod> = connection.list(None, "list pods").await?;
    pods.retain(|pod| pod.annotations().contains_key(OPTED_OUT_BY_ANNOTATION));
    Ok(pods)
}

/// Removes the opt-out labels that any run of `unprotect` has set.
pub(in crate::command::cluster) async fn remove_temporary_opt_outs(
    connection: &Connection,
) -> Result<(), ClusterError> {
    let pods = list_temporary_opt_outs(connection).await?;
    patch_opt_outs(connection, &pods, false).await
}

async fn patch_opt_outs(
    connection: &Connection,
    pods: impl IntoIterator<Item = &Pod>,
    is_set: bool,
) -> Result<(), ClusterError> {
    let api = connection.namespaced_api::<Pod>();
    let patches = stream::iter(pods).map(async |pod| {
        let patch = build_opt_out_patch(is_set);
        connection.merge_patch(&api, &pod.name_any(), patch, "label a pod").await.map(drop)
    });
    patches.buffer_unordered(MAX_CONCURRENT_PODS).try_collect().await
}

fn build_opt_out_patch(is_set: bool) -> Value {
    json!({ "metadata": {
        "labels": { labels::POD_INJECT_LABEL: is_set.then_some(labels::INJECT_DISABLED) },
        "annotations": { OPTED_OUT_BY_ANNOTATION: is_set.then_some("unprotect") },
    } })
}

/// Returns the kind and name of the pod's workload, if [`restart_workload`] can restart it.
pub(super) fn restartable_workload(pod: &Pod) -> Option<(&str, &str)> {
    owning_workload(pod)
        .filter(|(kind, _)| ["Deployment", "StatefulSet", "DaemonSet"].contains(kind))
}

/// Returns whether a pod has had no address for so long that something else holds it up, such as
/// the scheduler or a volume.
pub(super) fn is_stuck_without_network(pod: &Pod) -> bool {
    let created = pod.metadata.creation_timestamp.as_ref().map(|it| it.0.as_second());
    let now = i64::try_from(clock::since_epoch().as_secs()).unwrap_or(i64::MAX);
    pod_ip_addresses(pod).is_empty() && created.is_some_and(|it| now - it > NETWORK_TIMEOUT_SECONDS)
}

/// Says how a pod that must be recreated will be.
pub(super) async fn describe_pod_recreation(connection: &Connection, pod: &Pod) -> String {
    let name = pod.name_any();
    let Some((kind, workload)) = restartable_workload(pod) else {
        return format!(
            "no workload restarts `{name}`, so recreate the pod manually if this persists"
        );
    };
    let remedy = find_rollout_obstacle(connection, kind, workload).await.unwrap_or_else(|| {
        let kind = kind.to_lowercase();
        let namespace = &connection.namespace;
        format!("`kubectl -n {namespace} rollout status {kind}/{workload}` shows its progress")
    });
    format!("{kind} `{workload}` must replace `{name}`; {remedy}")
}

async fn find_rollout_obstacle(connection: &Connection, kind: &str, name: &str) -> Option<String> {
    let workload = workload_api(connection, kind).get(name).await.ok()?;
    describe_rollout_obstacle(&workload.data["spec"])
}

/// Returns why a workload does not replace its pods by itself, with the remedy.
fn describe_rollout_obstacle(spec: &Value) -> Option<String> {
    let strategy = &spec["updateStrategy"];
    let obstacle = if strategy["type"] == "OnDelete" {
        "its `updateStrategy` is `OnDelete`, so delete its pods one at a time"
    } else if spec["paused"] == true {
        "it is paused, so resume its rollout"
    } else if strategy["rollingUpdate"]["partition"].as_u64() > Some(0) {
        "its `partition` holds pods back, so set that to 0"
    } else {
        return None;
    };
    Some(obstacle.to_owned())
}

fn workload_resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", kind))
}

fn workload_api(connection: &Connection, kind: &str) -> Api<DynamicObject> {
    let resource = workload_resource(kind);
    Api::namespaced_with(connection.client.clone(), &connection.namespace, &resource)
}

/// Adds what [`restart_workloads`] needs in order to replace `pods`.
pub(in crate::command::cluster) fn add_restart_permissions<'a>(
    permissions: &mut Permissions,
    pods: impl IntoIterator<Item = &'a Pod>,
) {
    for pod in pods {
        if let Some((kind, _)) = restartable_workload(pod) {
            let scope = Scope::namespace(&pod.namespace().unwrap_or_default());
            permissions.add_resource(&workload_resource(kind), &["patch"], &scope);
        }
    }
}

/// Restarts each Deployment, StatefulSet and DaemonSet if `needs_restart` returns true for any of
/// its pods.
///
/// A StatefulSet's pod is down while it restarts, and takes longer if other pods start beside it.
/// StatefulSets may also replicate each other. They therefore go first, one at a time. Waiting for
/// them takes at most half of the time until `deadline`.
pub(in crate::command::cluster) async fn restart_workloads(
    namespaces: impl IntoIterator<Item = Connection>,
    needs_restart: impl Fn(&Pod) -> bool,
    deadline: Instant,
) -> Result<(), CommandError> {
    let mut workloads = Vec::new();
    for connection in namespaces {
        let pods = list_eligible_pods(&connection).await?;
        let outdated =
            pods.iter().filter(|it| !is_finished_or_terminating(it) && needs_restart(it));
        for (kind, name) in outdated.filter_map(restartable_workload).collect::<BTreeSet<_>>() {
            workloads.push((connection.clone(), kind.to_owned(), name.to_owned()));
        }
    }
    let (stateful, stateless): (Vec<_>, Vec<_>) =
        workloads.into_iter().partition(|(_, kind, _)| kind == "StatefulSet");
    let count = u32::try_from(stateful.len()).unwrap_or(u32::MAX).max(1);
    let timeout = deadline.saturating_duration_since(clock::now()) / 2 / count;
    for (connection, kind, name) in &stateful {
        restart_workload(connection, kind, name).await?;
        let deadline = clock::now() + timeout.min(MAX_STATEFUL_SET_WAIT);
        while is_rolling_out(connection, kind, name).await && clock::now() < deadline {
            tokio::time::sleep(ROLLOUT_POLL_INTERVAL).await;
        }
    }
    for (connection, kind, name) in &stateless {
        restart_workload(connection, kind, name).await?;
    }
    Ok(())
}

/// Returns whether a StatefulSet is replacing its pods, or `false` if it cannot be read.
async fn is_rolling_out(connection: &Connection, kind: &str, name: &str) -> bool {
    let Ok(workload) = workload_api(connection, kind).get(name).await else {
        return false;
    };
    let spec = &workload.data["spec"];
    let status = &workload.data["status"];
    let is_complete = status["observedGeneration"].as_i64() == workload.metadata.generation
        && status["updatedReplicas"] == spec["replicas"]
        && status["readyReplicas"] == spec["replicas"];
    !is_complete && describe_rollout_obstacle(spec).is_none()
}

/// Restarts a workload as `kubectl rollout restart` does.
pub(super) async fn restart_workload(
    connection: &Connection,
    kind: &str,
    name: &str,
) -> Result<(), CommandError> {
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH + clock::since_epoch();
    let patch = json!({ "spec": { "template": { "metadata": { "annotations": { RESTARTED_AT_ANNOTATION: now.to_string() } } } } });
    let api = workload_api(connection, kind);
    connection.merge_patch(&api, name, patch, "restart a workload").await?;
    let outcome = find_rollout_obstacle(connection, kind, name).await;
    let outcome = outcome.as_deref().unwrap_or("restarted");
    try_println!("{kind} {}/{name}: {outcome}", connection.namespace);
    Ok(())
}
