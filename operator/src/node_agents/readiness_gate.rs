//! A readiness gate that removes pods from Service endpoints while their node's agent is not
//! running.

use crds::node_member::READINESS_GATE;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::group_member::pods::{
    REASON_NODE_AGENT_UNAVAILABLE, is_finished_or_terminating, is_leaving,
};
use serde_json::json;

use super::nodes_with_running_agent;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::status::now;

/// Returns the pod's node name if the pod has getvpn's readiness gate. Returns `None` for an
/// unscheduled, finished or terminating pod.
fn node_name_if_readiness_gated(pod: &Pod) -> Option<&String> {
    let spec = pod
        .spec
        .as_ref()
        .filter(|_| !is_finished_or_terminating(pod))?;
    let mut gates = spec.readiness_gates.iter().flatten();
    spec.node_name
        .as_ref()
        .filter(|_| gates.any(|gate| gate.condition_type == READINESS_GATE))
}

fn readiness_gate_status(pod: &Pod) -> Option<bool> {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    let found = conditions.find(|it| it.type_ == READINESS_GATE);
    found.map(|it| it.status == "True")
}

/// Sets a pod's readiness gate condition if the condition is missing.
pub(super) async fn set_initial_condition(context: &Context, pod: &Pod) -> Result<(), Error> {
    match node_name_if_readiness_gated(pod).filter(|_| readiness_gate_status(pod).is_none()) {
        Some(node) => {
            set_gate_condition(
                context,
                pod,
                nodes_with_running_agent(context).contains(node),
            )
            .await
        }
        None => Ok(()),
    }
}

/// Returns whether getvpn's readiness gate is keeping the pod unready.
pub(super) fn is_blocking_readiness(pod: &Pod) -> bool {
    node_name_if_readiness_gated(pod).is_some() && readiness_gate_status(pod) != Some(true)
}

/// Updates getvpn's readiness gate condition on all pods that declare the gate.
///
/// The condition is true if the pod's node agent is running. It is also true for a pod that is
/// leaving its groups, which needs no agent.
pub(super) async fn update_all_pod_conditions(context: &Context) -> Result<(), Error> {
    let running = nodes_with_running_agent(context);
    let mut outcome = Ok(());
    for pod in context.cache.pods.all() {
        let desired = node_name_if_readiness_gated(&pod)
            .map(|node| running.contains(node) || is_leaving(&pod));
        if let Some(open) = desired.filter(|_| desired != readiness_gate_status(&pod)) {
            outcome = outcome.and(set_gate_condition(context, &pod, open).await);
        }
    }
    outcome
}

async fn set_gate_condition(context: &Context, pod: &Pod, open: bool) -> Result<(), Error> {
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let condition = json!({
        "type": READINESS_GATE,
        "status": if open { "True" } else { "False" },
        "reason": (!open).then_some(REASON_NODE_AGENT_UNAVAILABLE),
        "lastTransitionTime": now(),
    });
    // Use a strategic merge patch, so that the conditions set by the kubelet are kept.
    let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &namespace);
    match pods
        .patch_status(&name, &PatchParams::default(), &patch)
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        patched => patched
            .map(drop)
            .api_context(|| format!("set the readiness gate of pod {namespace}/{name}")),
    }
}
