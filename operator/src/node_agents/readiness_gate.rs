//! A readiness gate that removes a pod from Service endpoints while its node's agent is not running,
//! or its member is not ready. A sidecar has a readiness probe instead.

use std::collections::BTreeSet;

use crds::node_member::{PodName, READINESS_GATE};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::resources::group_member::pods::{
    REASON_NODE_AGENT_UNAVAILABLE, is_finished_or_terminating, is_leaving,
};
use operator_core::resources::group_member::status::REASON_POD_CUT_OFF;
use serde_json::json;

use super::{is_inbound_only, nodes_with_running_agent};
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::status::now;

const REASON_MEMBER_NOT_READY: &str = "MemberNotReady";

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

/// Updates the readiness gate condition of one pod.
pub(super) async fn update_pod_condition(context: &Context, pod: &Pod) -> Result<(), Error> {
    match node_name_if_readiness_gated(pod) {
        Some(_) => update_condition(context, pod, &nodes_with_running_agent(context)).await,
        None => Ok(()),
    }
}

/// Returns whether getvpn's readiness gate is keeping the pod unready.
pub(super) fn is_blocking_readiness(pod: &Pod) -> bool {
    node_name_if_readiness_gated(pod).is_some() && readiness_gate_status(pod) != Some(true)
}

/// Updates getvpn's readiness gate condition on all pods that declare the gate.
pub(super) async fn update_all_pod_conditions(context: &Context) -> Result<(), Error> {
    let running = nodes_with_running_agent(context);
    let mut outcome = Ok(());
    for pod in context.cache.pods.all() {
        outcome = outcome.and(update_condition(context, &pod, &running).await);
    }
    outcome
}

/// Returns the reason and the message if the pod's encrypted packets cannot pass.
fn find_problem(context: &Context, pod: &Pod, has_agent: bool) -> Option<(&'static str, String)> {
    let key = PodName {
        namespace: pod.namespace()?,
        name: pod.name_any(),
        uid: pod.uid()?,
    };
    if is_leaving(pod) || context.cache.is_namespace_released(&key.namespace) {
        return None;
    }
    if !has_agent {
        let message = "the node agent is not running".to_owned();
        return Some((REASON_NODE_AGENT_UNAVAILABLE, message));
    }
    let report = context.reports.get_current_failure(&key)?;
    let cut_off = report.cut_off.map(|cause| (REASON_POD_CUT_OFF, cause));
    let message = || format!("see `kubectl getvpn diagnose -n {}`", key.namespace);
    Some(cut_off.unwrap_or_else(|| (REASON_MEMBER_NOT_READY, message())))
}

/// `agents` holds the nodes whose agent runs.
async fn update_condition(
    context: &Context,
    pod: &Pod,
    agents: &BTreeSet<String>,
) -> Result<(), Error> {
    let Some(node) = node_name_if_readiness_gated(pod) else {
        return Ok(());
    };
    let (reason, message) = (find_problem(context, pod, agents.contains(node)))
        .filter(|_| !is_inbound_only(context, pod))
        .unzip();
    if readiness_gate_status(pod) == Some(reason.is_none()) {
        return Ok(());
    }
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let condition = json!({
        "type": READINESS_GATE,
        "status": if reason.is_none() { "True" } else { "False" },
        "reason": reason,
        "message": message,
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
