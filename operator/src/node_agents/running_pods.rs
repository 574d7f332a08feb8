//! Changes the group membership of pods that are already running.
//!
//! The operator patches the same labels and annotations that the webhook sets on new pods. The node
//! agent then starts or stops encrypting for the pod.

use crds::v1alpha1::{GroupMember, MemberPlacement};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use operator_core::injection::{self, OperatorIdentity, ResourceIndex};
use operator_core::labels;
use operator_core::pod_selection::PodLabels;
use serde_json::Value;

use super::{nodes_with_ready_agent, readiness_gate};
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests;

/// Adds running pods to their groups. A pod can join only if its node agent is ready. Returns the
/// names of the pods that could not join.
pub(crate) async fn add_pods_to_groups(
    context: &Context,
    catalog: &ResourceIndex<'_>,
    namespace: &str,
    names: Vec<String>,
) -> Result<Vec<String>, Error> {
    if names.is_empty() {
        return Ok(names);
    }
    // Pass an empty operator identity (DNS name and CA fingerprints). The node agent reads it from
    // local files, so the pod does not need it.
    let template =
        crate::webhook::build_injection_template(&context.arguments, OperatorIdentity::default());
    let nodes = nodes_with_ready_agent(context);
    let mut not_joined = Vec::new();
    for name in names {
        let found: Option<Pod> =
            kube_requests::read(&context.client, "pod", namespace, &name).await?;
        let Some(pod) = found.filter(|pod| labels::role(&pod.metadata).is_none()) else {
            continue;
        };
        let node = pod.spec.as_ref().and_then(|it| it.node_name.as_ref());
        let has_agent = node.is_some_and(|node| nodes.contains(node));
        match injection::build_group_join_patch(&pod, catalog, &template).filter(|_| has_agent) {
            Some(patch) => patch_pod(context, &pod, patch, "joins").await?,
            None => not_joined.push(name),
        }
    }
    Ok(not_joined)
}

/// Removes the pods labelled `getvpn.dev/inject=disabled` from their groups.
pub(super) async fn remove_opted_out_pods(context: &Context) -> Result<(), Error> {
    let mut outcome = Ok(());
    for pod in context.cache.pods.all() {
        // The operator stops watching a pod that leaves its groups, so it can no longer set the
        // pod's readiness gate condition. Keep the pod in its groups until that condition is true.
        // Otherwise, the pod would stay unready forever.
        if let Some(patch) = injection::build_group_leave_patch(&pod)
            .filter(|_| !readiness_gate::is_blocking_readiness(&pod))
        {
            outcome = outcome.and(patch_pod(context, &pod, patch, "leaves").await);
        }
    }
    outcome
}

async fn patch_pod(context: &Context, pod: &Pod, patch: Value, action: &str) -> Result<(), Error> {
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &namespace);
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(patch));
    let patched = pods.patch_metadata(&name, &parameters, &patch).await;
    patched.api_context(|| format!("label pod {namespace}/{name}"))?;
    tracing::info!(namespace, pod = name, "a running pod {action}");
    Ok(())
}

pub(crate) fn has_node_placement(member: &GroupMember) -> bool {
    member.spec.placement == MemberPlacement::Node
}

/// Watches non-member pods, so that node agents can add them to groups. Never returns.
///
/// When a pod changes, calls `enqueue` for each matching GroupMember with `placement: Node`. The
/// arguments are the GroupMember's namespace and name. The pods are not cached, because a cluster
/// may have many.
pub(crate) async fn watch_non_member_pods(context: Context, enqueue: impl Fn(&str, &str)) {
    let pods: Api<PartialObjectMeta<Pod>> = Api::all(context.client.clone());
    let without_role = watcher::Config::default().labels(&format!("!{}", labels::ROLE_LABEL));
    let pods = watcher(pods, without_role)
        .default_backoff()
        .applied_objects();
    let mut pods = std::pin::pin!(pods);
    while let Some(event) = pods.next().await {
        let pod = match event {
            Ok(pod) => pod,
            Err(error) => {
                tracing::debug!(%error, "watch of pods without a member interrupted; retrying");
                continue;
            }
        };
        let namespace = pod.namespace().unwrap_or_default();
        context.unwatched_pods.invalidate(&namespace);
        let validated = context
            .validations
            .for_namespace(&context.cache, &namespace);
        let members = &validated.borrow_dependent().catalog.members;
        let selecting = members.members_for_pod(PodLabels::from_metadata(&pod.metadata));
        for member in selecting
            .into_iter()
            .flatten()
            .filter(|it| has_node_placement(it))
        {
            enqueue(&namespace, &member.name_any());
        }
    }
}
