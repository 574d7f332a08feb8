//! Changes the group membership of pods that are already running.
//!
//! The operator patches the same labels and annotations that the webhook sets on new pods. The node
//! agent then starts or stops encrypting for the pod.

use crds::v1alpha1::{GroupMember, MemberPlacement};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::injection::{self, OperatorIdentity, ResourceIndex};
use operator_core::resources::group_member::pods::runs_member;
use operator_core::resources::pod_selection::PodLabels;
use runtime::{clock, lock};
use serde_json::Value;

use super::{nodes_with_ready_agent, readiness_gate};
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::{kube_requests, watch_store};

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
        let Some(pod) = found.filter(|pod| !runs_member(pod)) else {
            continue;
        };
        let node = pod.spec.as_ref().and_then(|it| it.node_name.as_ref());
        let has_agent = node.is_some_and(|node| nodes.contains(node));
        // The operator is not permitted to replace another role.
        let can_join =
            has_agent && labels::role(&pod.metadata).is_none_or(|it| it == labels::ROLE_MEMBER);
        match injection::build_group_join_patch(&pod, catalog, &template).filter(|_| can_join) {
            Some(patch) => patch_pod(context, &pod, patch, "joins").await?,
            None => not_joined.push(name),
        }
    }
    Ok(not_joined)
}

/// Restores the labels of member pods.
pub(super) async fn repair_labels(context: &Context) -> Result<(), Error> {
    let mut outcome = Ok(());
    for pod in context.cache.pods.all() {
        if let Some(patch) = injection::build_label_repair_patch(&pod) {
            outcome = outcome.and(patch_pod(context, &pod, patch, "gets its labels back").await);
        }
    }
    outcome
}

/// Removes the pods labelled `getvpn.dev/inject=disabled` from their groups, once their peers have
/// stopped encrypting for them.
pub(super) async fn remove_opted_out_pods(context: &Context) -> Result<(), Error> {
    let is_released = |pod: &Pod| {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        lock(&context.topics)
            .values()
            .all(|it| it.has_released(uid, clock::now()))
    };
    let mut outcome = Ok(());
    for pod in context.cache.pods.all() {
        // The operator stops watching a pod that leaves its groups, so it can no longer set the
        // pod's readiness gate condition. Keep the pod in its groups until that condition is true.
        // Otherwise, the pod would stay unready forever.
        if let Some(patch) = injection::build_group_leave_patch(&pod)
            .filter(|_| !readiness_gate::is_blocking_readiness(&pod) && is_released(&pod))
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
/// arguments are the GroupMember's namespace and name.
pub(crate) async fn watch_non_member_pods(context: Context, enqueue: impl Fn(&str, &str)) {
    let pods = context.cache.outsiders.subscribe_to_pods();
    watch_store::for_each_event(pods, move |pod| match pod {
        Some(pod) => {
            let namespace = pod.namespace.as_deref().unwrap_or_default();
            context.unwatched_pods.invalidate(namespace);
            for member in find_members_to_join(&context, &pod) {
                enqueue(namespace, &member);
            }
        }
        None => {
            for member in context.cache.members.all() {
                let namespace = member.namespace().unwrap_or_default();
                context.unwatched_pods.invalidate(&namespace);
                enqueue(&namespace, &member.name_any());
            }
        }
    })
    .await;
}

/// Returns the names of the GroupMembers with `placement: Node` that select a pod.
pub(crate) fn find_members_to_join(context: &Context, pod: &ObjectMeta) -> Vec<String> {
    let namespace = pod.namespace.as_deref().unwrap_or_default();
    let validated = context.validations.for_namespace(&context.cache, namespace);
    let members = &validated.borrow_dependent().catalog.members;
    let selecting = members.members_for_pod(PodLabels::from_metadata(pod));
    (selecting.into_iter().flatten())
        .filter(|it| has_node_placement(it))
        .map(ResourceExt::name_any)
        .collect()
}
