//! Labels the nodes that run an agent, and updates the running pods that use one.

use std::time::Duration;

use crds::node_member::PodName;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use kube::api::{Patch, PatchParams};
use operator_core::cluster::node_agents::{PodUpdate, plan_node_labels, plan_pod_updates};
use operator_core::pods::injection::{self, OperatorIdentity};
use operator_core::resources::group_member::pods::runs_member;
use runtime::{clock, lock};
use serde_json::Value;

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests;

/// Delay before retrying a failed update.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two passes over the nodes, each of which reads all pods.
const NODE_DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for checking whether a pod that has opted out may leave.
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Never returns.
pub(crate) async fn label_nodes(context: Context) {
    let nodes = Api::<Node>::all(context.client.clone());
    loop {
        let (patches, reads) = context.cache.index.track(plan_node_labels);
        let mut has_failed = false;
        for (node, patch) in patches {
            if let Err(error) = kube_requests::merge_patch(&nodes, &node, patch).await {
                tracing::warn!(node, %error, "cannot label a node; retrying");
                has_failed = true;
            }
        }
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await
        } else {
            context.cache.index.changed(reads).await
        }
        tokio::time::sleep(NODE_DEBOUNCE_INTERVAL).await;
    }
}

/// Sets readiness gates, repairs labels and removes the pods that have opted out. Never returns.
pub(crate) async fn update_pods(context: Context) {
    let context = &context;
    let reconcile = |namespace: String| async move {
        let (updates, reads) = context.cache.index.track(|view| plan_pod_updates(view, &namespace));
        let mut delays = Vec::new();
        for (pod, update) in updates {
            let result = match update {
                PodUpdate::SetReadinessGate(patch) => {
                    set_readiness_gate(context, &pod, patch).await
                }
                PodUpdate::RepairLabels(patch) => {
                    patch_pod(context, &pod.namespace, &pod.name, patch, "gets its labels back")
                        .await
                }
                PodUpdate::Leave(patch) if may_leave(context, &pod) => {
                    patch_pod(context, &pod.namespace, &pod.name, patch, "leaves").await
                }
                PodUpdate::Unprotect(patch) => {
                    patch_pod(context, &pod.namespace, &pod.name, patch, "leaves").await
                }
                PodUpdate::Leave(_) => {
                    delays.push(LEAVE_POLL_INTERVAL);
                    continue;
                }
            };
            if let Err(error) = result {
                tracing::warn!(%error, "cannot update a pod that uses a node agent; retrying");
                delays.push(RETRY_INTERVAL);
            }
        }
        (reads, delays.into_iter().min())
    };
    context.cache.index.for_each_changed_namespace(reconcile).await;
}

fn may_leave(context: &Context, pod: &PodName) -> bool {
    let feeds = lock(&context.feeds);
    feeds.as_ref().is_some_and(|feeds| feeds.has_released(&pod.uid, clock::now()))
}

async fn set_readiness_gate(context: &Context, pod: &PodName, patch: Value) -> Result<(), Error> {
    let PodName { namespace, name, .. } = pod;
    let pods = Api::<Pod>::namespaced(context.client.clone(), namespace);
    match pods.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        patched => patched
            .map(drop)
            .api_context(|| format!("set the readiness gate of pod {namespace}/{name}")),
    }
}

/// Gives running pods the labels and annotations that the webhook sets on new ones, so that their
/// agent starts a member. Returns the names of those that no longer lack one.
pub(crate) async fn add_pods_to_groups(
    context: &Context,
    namespace: &str,
    names: Vec<String>,
) -> Result<Vec<String>, Error> {
    // The node agent reads the operator's identity from local files, so the pod does not need it.
    let template =
        crate::webhook::build_injection_template(&context.arguments, OperatorIdentity::default());
    let mut joined = Vec::new();
    for name in names {
        let found: Option<Pod> =
            kube_requests::read(&context.client, "pod", namespace, &name).await?;
        if let Some(pod) = found.filter(|pod| !runs_member(pod)) {
            let patch = context.cache.index.read(|view| {
                injection::build_group_join_patch(
                    &pod,
                    view.settings(namespace).catalog(),
                    &template,
                )
            });
            let Some(patch) = patch else { continue };
            patch_pod(context, namespace, &name, patch, "joins").await?;
        }
        joined.push(name);
    }
    Ok(joined)
}

async fn patch_pod(
    context: &Context,
    namespace: &str,
    name: &str,
    patch: Value,
    action: &str,
) -> Result<(), Error> {
    let pods = Api::<Pod>::namespaced(context.client.clone(), namespace);
    let patched = pods.patch_metadata(name, &PatchParams::default(), &Patch::Merge(patch)).await;
    patched.api_context(|| format!("label pod {namespace}/{name}"))?;
    tracing::info!(namespace, pod = name, "a running pod {action}");
    Ok(())
}
