//! Waits for node agents to release their pods, and then changes the Pod objects as the operator
//! would.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crds::node_member::READINESS_GATE;
use crds::pod::{RELEASED_EVENT_REASON, RELEASED_LABEL};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::ResourceExt;
use kube::api::Patch;
use operator_core::resources::group_member::pods::{pod_ip_addresses, uses_node_agent};
use operator_core::workload::has_lost_sandbox;
use runtime::clock;
use serde_json::json;

use crate::cluster::connection::Connection;
use crate::cluster::error::{ClusterError, is_not_found};
use crate::command::CommandError;
use crate::command::cluster::protect::nodes::{UnreadyNodes, format_pods_by_node};
use crate::command::cluster::protect::progress::wait_until_or_advise;
use crate::command::cluster::protect::workloads::{
    MAX_CONCURRENT_PODS, list_unfinished_pods, remove_membership,
};

/// Returns whether the agents of all ready nodes have confirmed `release` for their pods.
///
/// An unconfirmed pod on a ready node keeps its annotation, so that a rerun waits for it again.
pub(super) async fn release(
    namespaced: &Connection,
    release: &str,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let subject = format!("node agents of {}", namespaced.namespace);
    let mut nodes = UnreadyNodes::default();
    let mut stranded = BTreeMap::new();
    let mut still_gated = BTreeMap::new();
    let check = async || {
        nodes.refresh(namespaced).await?;
        let pods = list_unfinished_pods(namespaced).await?;
        let confirmed = if pods.iter().any(uses_node_agent) {
            list_confirmed_pods(namespaced, release).await?
        } else {
            BTreeSet::new()
        };
        let mut awaited = Vec::new();
        let mut released = Vec::new();
        for pod in &pods {
            // A pod without a network has no member, and its agent starts none any more.
            let needs_confirmation =
                uses_node_agent(pod) && has_network(pod) && !confirmed.contains(&pod.metadata.uid);
            if needs_confirmation && !nodes.has_pod(pod) {
                awaited.push(pod);
                continue;
            }
            if needs_confirmation {
                stranded.insert(pod.name_any(), pod.clone());
            }
            released.push(pod);
        }
        released.retain(|it| !still_gated.contains_key(&it.name_any()));
        let updates = stream::iter(released).map(async |pod| {
            if uses_node_agent(pod) {
                remove_membership(namespaced, pod).await?;
            }
            match open_readiness_gate(namespaced, pod).await {
                Err(error) if error.is_forbidden() => Ok(Some((pod.name_any(), pod.clone()))),
                result => result.map(|()| None),
            }
        });
        let forbidden: Vec<_> = updates.buffer_unordered(MAX_CONCURRENT_PODS).try_collect().await?;
        still_gated.extend(forbidden.into_iter().flatten());
        Ok(if awaited.is_empty() {
            Ok(())
        } else {
            Err(format!("not confirmed: {}", format_pods_by_node(awaited)))
        })
    };
    let advice = "These pods may still be cut off. Repair or upgrade the agents of their nodes and run this command again, or delete the pods; their replacements start without getvpn";
    let is_confirmed = wait_until_or_advise(&subject, deadline, advice, check).await?;
    if !stranded.is_empty() {
        try_println!(
            "{subject}: skipped, because the node is not ready: {}. The agent releases these pods when the node returns",
            format_pods_by_node(stranded.values())
        );
    }
    if !still_gated.is_empty() {
        runtime::print_error!(
            "warning: {subject}: these pods stay unready, because you may not patch `pods/status`: {}. Run this command with that permission, or delete the pods",
            format_pods_by_node(still_gated.values())
        );
    }
    Ok(is_confirmed)
}

fn has_network(pod: &Pod) -> bool {
    !pod_ip_addresses(pod).is_empty() && !has_lost_sandbox(pod)
}

/// Returns the UIDs of the pods for which an agent has confirmed `release`.
async fn list_confirmed_pods(
    namespaced: &Connection,
    release: &str,
) -> Result<BTreeSet<Option<String>>, ClusterError> {
    let selector = format!("{RELEASED_LABEL}={release}");
    let events: Vec<Event> = namespaced.list(Some(&selector), "list Events").await?;
    let confirmations =
        events.into_iter().filter(|it| it.reason.as_deref() == Some(RELEASED_EVENT_REASON));
    Ok(confirmations.map(|it| it.involved_object.uid).collect())
}

/// Sets the condition of getvpn's readiness gate to true, if the gate keeps the pod unready.
async fn open_readiness_gate(namespaced: &Connection, pod: &Pod) -> Result<(), ClusterError> {
    let mut gates = pod.spec.iter().flat_map(|it| &it.readiness_gates).flatten();
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    if !gates.any(|it| it.condition_type == READINESS_GATE)
        || conditions.any(|it| it.type_ == READINESS_GATE && it.status == "True")
    {
        return Ok(());
    }
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH + clock::since_epoch();
    let condition = json!({
        "type": READINESS_GATE,
        "status": "True",
        "reason": null,
        "message": null,
        "lastTransitionTime": now.to_string(),
    });
    // A strategic merge patch keeps the kubelet's conditions.
    let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
    let pods = namespaced.namespaced_api::<Pod>();
    let name = pod.name_any();
    match pods.patch_status(&name, &namespaced.patch_params(), &patch).await {
        Err(error) if is_not_found(&error) => Ok(()),
        patched => patched
            .map(drop)
            .map_err(ClusterError::wrap_api_error(format!("set the readiness gate of pod {name}"))),
    }
}
