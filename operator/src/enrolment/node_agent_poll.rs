//! Long-poll endpoint that reports to a node agent which running pods must join or leave a group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use crds::node_member::{
    ANNOTATION, CHANGES_WAIT_SECONDS, Changes, JoiningPod, PodName, RunningPods, StartFailure,
};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, pod_ip_addresses, uses_node_agent,
};

use super::change_notifier::ChangeScope;
use super::{EnrolmentError, EnrolmentState, caller, log_and_count_request};
use crate::context::Context;
use crate::k8s::watch_store::IndexKey;
use crate::node_agents::is_inbound_only;
use crate::node_agents::running_pods::find_members_to_join;

/// Request body limit, large enough for 500 pods with names of maximum length, and their
/// start failures.
pub(super) const MAX_REQUEST_BYTES: usize = 320 << 10;

pub(super) async fn long_poll_membership_changes(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(mut running): Json<RunningPods>,
) -> Result<Response, EnrolmentError> {
    let node = caller::authenticate_agent(&enrolment, &headers).await;
    let node = node.inspect_err(|rejection| {
        log_and_count_request(&enrolment, "watch", None, Some(rejection))
    })?;
    let context = &enrolment.context;
    for failure in running
        .start_failures
        .iter()
        .take(StartFailure::MAX_PER_REQUEST)
    {
        let pod = context
            .cache
            .pods
            .get(&failure.pod.namespace, &failure.pod.name);
        if let Some(pod) = pod.filter(|it| is_on_node(it, &node) && pod_name(it) == failure.pod) {
            (enrolment.pod_events).report_start_failure(&context.events, pod, failure);
        }
    }
    let mut subscription = enrolment.changes.new_subscription();
    subscription.subscribe(ChangeScope::Node(node.clone()));
    let next_changes = async {
        loop {
            let changes = compute_membership_changes(context, &node, &mut running.pods).await;
            if changes != Changes::default() {
                return changes;
            }
            subscription.changed().await;
        }
    };
    match tokio::time::timeout(Duration::from_secs(CHANGES_WAIT_SECONDS), next_changes).await {
        Ok(changes) => Ok(Json(changes).into_response()),
        Err(_) => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

/// Computes which pods on `node` must start or stop encrypting.
///
/// `running` lists the pods for which the node agent runs a member. This function removes deleted
/// pods from `running`, so that later calls do not query the API server for them again.
async fn compute_membership_changes(
    context: &Context,
    node: &str,
    running: &mut Vec<PodName>,
) -> Changes {
    let all = context
        .cache
        .pods
        .list_by_index(&IndexKey::Node(node.to_owned()))
        .into_iter();
    let members: Vec<Arc<Pod>> = all.filter(|pod| is_member_on_node(pod, node)).collect();
    let by_uid = members.iter().map(|pod| (pod.metadata.uid.as_deref(), pod));
    let mut not_running: BTreeMap<_, _> = by_uid.collect();
    let unknown: Vec<_> = running
        .iter()
        .filter(|pod| not_running.remove(&Some(pod.uid.as_str())).is_none())
        .collect();
    let mut changes = Changes {
        join: not_running
            .into_values()
            .filter_map(|pod| build_pod_join_message(pod, is_inbound_only(context, pod)))
            .collect(),
        leave: Vec::new(),
    };
    let mut deleted = Vec::new();
    for pod in unknown {
        // Confirm with the API server before ending a pod's encryption, because the watch cache may
        // be stale.
        let pods: Api<Pod> = Api::namespaced(context.client.clone(), &pod.namespace);
        match pods.get_opt(&pod.name).await {
            Ok(Some(current))
                if should_stop_encrypting(&current, pod, node)
                    && has_left_on_purpose(context, &current) =>
            {
                changes.leave.push(pod.clone())
            }
            Ok(None) => deleted.push(pod.clone()),
            Ok(Some(_)) | Err(_) => {}
        }
    }
    running.retain(|pod| !deleted.contains(pod));
    changes
}

fn pod_name(pod: &Pod) -> PodName {
    PodName {
        namespace: pod.namespace().unwrap_or_default(),
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
    }
}

fn is_on_node(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().and_then(|it| it.node_name.as_deref()) == Some(node)
}

fn is_member_on_node(pod: &Pod, node: &str) -> bool {
    is_on_node(pod, node) && uses_node_agent(pod)
}

/// Returns whether the node agent must stop encrypting for `pod`: the pod is still on `node`, but
/// has left its groups.
///
/// `current` is the latest Pod object. Returns `false` if its name or UID differs from `pod`.
fn should_stop_encrypting(current: &Pod, pod: &PodName, node: &str) -> bool {
    pod_name(current) == *pod && is_on_node(current, node) && !is_member_on_node(current, node)
}

/// Returns whether a pod without its `getvpn.dev/node-member` annotation has opted out. Without the
/// admission policies, any tool can remove that annotation.
///
/// The opt-out label may be gone again when an agent polls, as after `unprotect`.
fn has_left_on_purpose(context: &Context, pod: &Pod) -> bool {
    labels::has_opted_out(&pod.metadata)
        || (labels::role(&pod.metadata).is_none()
            && labels::annotation(&pod.metadata, labels::INJECTED_ANNOTATION).is_none()
            && find_members_to_join(context, &pod.metadata).is_empty())
}

/// Builds the message that tells a node agent to start encrypting for a pod. Returns `None` if the
/// pod uses the host network, has no address, or is terminating.
fn build_pod_join_message(pod: &Pod, is_inbound_only: bool) -> Option<JoiningPod> {
    let addresses = pod_ip_addresses(pod);
    if is_finished_or_terminating(pod)
        || addresses.is_empty()
        || pod.spec.as_ref()?.host_network == Some(true)
    {
        return None;
    }
    Some(JoiningPod {
        pod: pod_name(pod),
        addresses,
        member: serde_json::from_str(pod.annotations().get(ANNOTATION)?).ok()?,
        is_inbound_only,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(change: impl FnOnce(&mut Value)) -> Pod {
        let annotation = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;
        let mut pod = json!({
            "metadata": { "namespace": "shop", "name": "web", "uid": "7", "annotations": { ANNOTATION: annotation } },
            "spec": { "nodeName": "node-1", "containers": [] },
            "status": { "phase": "Running", "podIP": "10.1.0.3" },
        });
        change(&mut pod);
        serde_json::from_value(pod).expect("a pod")
    }

    #[test]
    fn only_running_pods_without_host_network_join() {
        let joins = build_pod_join_message(&pod(|_| ()), false).expect("a running pod joins");
        assert_eq!(joins.pod.to_string(), "shop/web/7");
        assert_eq!(joins.member.interfaces, ["eth0"]);
        for (part, field, value) in [
            ("spec", "hostNetwork", json!(true)),
            ("status", "podIP", Value::Null),
            ("status", "phase", json!("Succeeded")),
            (
                "metadata",
                "deletionTimestamp",
                json!("2030-01-01T00:00:00Z"),
            ),
        ] {
            assert_eq!(
                build_pod_join_message(&pod(|it| it[part][field] = value), false),
                None,
                "{field}"
            );
        }
    }

    #[test]
    fn pod_leaves_only_if_uid_matches_and_annotation_is_removed() {
        let member = pod(|_| ());
        let plain = pod(|it| it["metadata"]["annotations"] = Value::Null);
        assert!(should_stop_encrypting(&plain, &pod_name(&member), "node-1"));
        assert!(!should_stop_encrypting(
            &member,
            &pod_name(&member),
            "node-1"
        ));
        assert!(!should_stop_encrypting(
            &plain,
            &pod_name(&member),
            "node-2"
        ));
        let earlier = pod(|it| it["metadata"]["uid"] = json!("6"));
        assert!(!should_stop_encrypting(
            &plain,
            &pod_name(&earlier),
            "node-1"
        ));
    }
}
