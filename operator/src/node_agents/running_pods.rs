//! Adds running pods to groups and removes them, by patching the labels and annotations that the
//! webhook sets on new pods. The node agents then start or stop the members.

use crds::v1alpha1::{GroupMember, MemberPlacement};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use operator_core::injection::{self, Catalog, OperatorIdentity};
use operator_core::labels;
use operator_core::selection::PodLabels;
use serde_json::Value;

use super::{readiness_gate, ready_nodes};
use crate::context::Context;
use crate::error::{Doing as _, Error};
use crate::kube_requests;

/// Adds the named pods to their groups if their node's agent can run a member for them now. Returns
/// the names of the pods that could not join.
pub(crate) async fn join(
    context: &Context,
    catalog: &Catalog<'_>,
    namespace: &str,
    names: Vec<String>,
) -> Result<Vec<String>, Error> {
    if names.is_empty() {
        return Ok(names);
    }
    // The operator identity can stay empty, because these members get it from the node agent's
    // files.
    let template = crate::webhook::template(&context.arguments, OperatorIdentity::default());
    let nodes = ready_nodes(context);
    let mut left = Vec::new();
    for name in names {
        let found: Option<Pod> =
            kube_requests::read(&context.client, "pod", namespace, &name).await?;
        let Some(pod) = found.filter(|pod| labels::role(&pod.metadata).is_none()) else {
            continue;
        };
        let node = pod.spec.as_ref().and_then(|it| it.node_name.as_ref());
        let has_agent = node.is_some_and(|node| nodes.contains(node));
        match injection::joining(&pod, catalog, &template).filter(|_| has_agent) {
            Some(patch) => change(context, &pod, patch, "joins").await?,
            None => left.push(name),
        }
    }
    Ok(left)
}

/// Ends the membership of all pods that have opted out.
pub(super) async fn release(context: &Context) -> Result<(), Error> {
    let mut outcome = Ok(());
    for pod in context.stores.pods.all() {
        // Wait until the readiness gate is open, because the operator stops watching a pod once it
        // has left.
        if let Some(patch) = injection::leaving(&pod).filter(|_| !readiness_gate::is_closed(&pod)) {
            outcome = outcome.and(change(context, &pod, patch, "leaves").await);
        }
    }
    outcome
}

async fn change(context: &Context, pod: &Pod, patch: Value, what: &str) -> Result<(), Error> {
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &namespace);
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(patch));
    let patched = pods.patch_metadata(&name, &parameters, &patch).await;
    patched.doing(|| format!("label pod {namespace}/{name}"))?;
    tracing::info!(namespace, pod = name, "a running pod {what}");
    Ok(())
}

pub(crate) fn is_on_node(member: &GroupMember) -> bool {
    member.spec.placement == MemberPlacement::Node
}

/// Watches pods that are not members yet, and calls `enqueue` with the namespace and name of each
/// GroupMember with `placement: Node` that selects such a pod.
///
/// Never returns. The pods are not cached, because a cluster may have many.
pub(crate) async fn notice(context: Context, look: impl Fn(&str, &str)) {
    let pods: Api<PartialObjectMeta<Pod>> = Api::all(context.client.clone());
    let unmarked = watcher::Config::default().labels(&format!("!{}", labels::ROLE));
    let pods = watcher(pods, unmarked).default_backoff().applied_objects();
    let mut pods = std::pin::pin!(pods);
    while let Some(seen) = pods.next().await {
        let pod = match seen {
            Ok(pod) => pod,
            Err(error) => {
                tracing::debug!(%error, "watch of pods without a member interrupted; retrying");
                continue;
            }
        };
        let namespace = pod.namespace().unwrap_or_default();
        context.unmarked.forget(&namespace);
        let judged = context.judgements.within(&context.stores, &namespace);
        let members = &judged.borrow_dependent().catalog.members;
        let chosen = members.of_pod(PodLabels::of(&pod.metadata));
        for member in chosen.into_iter().flatten().filter(|it| is_on_node(it)) {
            look(&namespace, &member.name_any());
        }
    }
}
