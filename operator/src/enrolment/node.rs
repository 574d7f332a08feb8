//! Long-poll endpoint that reports to a node agent which running pods must join or leave a group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use crds::node_member::{ANNOTATION, CHANGES_WAIT_SECONDS, Changes, Joining, PodName, Running};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt};
use operator_core::group_member::pods::{addresses, has_member_on_node, is_going};

use super::changes::TOGETHER;
use super::{Enrolment, Refused, caller, log};
use crate::context::Context;
use crate::watch_store::{Key, news};

/// Request body limit, large enough for 500 pods with names of maximum length.
pub(super) const LARGEST_REQUEST: usize = 256 << 10;

pub(super) async fn changes(
    State(enrolment): State<Enrolment>,
    headers: HeaderMap,
    Json(mut running): Json<Running>,
) -> Result<Response, Refused> {
    let node = caller::agent(&enrolment, &headers).await;
    let node = node.inspect_err(|refused| log(&enrolment, "watch", None, Some(refused)))?;
    let context = &enrolment.context;
    let mut touched = context.stores.pods.touched();
    let some = async {
        loop {
            let changes = of_node(context, &node, &mut running.pods).await;
            if changes != Changes::default() {
                return changes;
            }
            news(&mut touched, |touch| is_on(touch.object(), &node)).await;
            tokio::time::sleep(TOGETHER).await;
            touched = touched.resubscribe();
        }
    };
    match tokio::time::timeout(Duration::from_secs(CHANGES_WAIT_SECONDS), some).await {
        Ok(changes) => Ok(Json(changes).into_response()),
        Err(_) => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

/// Computes which pods on `node` must join or leave. Deleted pods are removed from `running`, so
/// that each is looked up only once.
async fn of_node(context: &Context, node: &str, running: &mut Vec<PodName>) -> Changes {
    let all = context
        .stores
        .pods
        .find(&Key::Node(node.to_owned()))
        .into_iter();
    let members: Vec<Arc<Pod>> = all.filter(|pod| is_member_on(pod, node)).collect();
    let by_uid = members.iter().map(|pod| (pod.metadata.uid.as_deref(), pod));
    let mut lacking: BTreeMap<_, _> = by_uid.collect();
    let unknown: Vec<_> = running
        .iter()
        .filter(|pod| lacking.remove(&Some(pod.uid.as_str())).is_none())
        .collect();
    let mut changes = Changes {
        join: lacking
            .into_values()
            .filter_map(|pod| joining(pod))
            .collect(),
        leave: Vec::new(),
    };
    let mut deleted = Vec::new();
    for pod in unknown {
        // Confirm with the API server before ending a pod's encryption, because the watch cache may
        // be stale.
        let pods: Api<Pod> = Api::namespaced(context.client.clone(), &pod.namespace);
        match pods.get_opt(&pod.name).await {
            Ok(Some(now)) if has_left(&now, pod, node) => changes.leave.push(pod.clone()),
            Ok(None) => deleted.push(pod.clone()),
            Ok(Some(_)) | Err(_) => {}
        }
    }
    running.retain(|pod| !deleted.contains(pod));
    changes
}

fn name(pod: &Pod) -> PodName {
    PodName {
        namespace: pod.namespace().unwrap_or_default(),
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
    }
}

fn is_on(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().and_then(|it| it.node_name.as_deref()) == Some(node)
}

fn is_member_on(pod: &Pod, node: &str) -> bool {
    is_on(pod, node) && has_member_on_node(pod)
}

/// Returns whether `current` is the same pod as `pod`, still runs on `node`, and should no longer
/// have a member.
fn has_left(now: &Pod, pod: &PodName, node: &str) -> bool {
    name(now) == *pod && is_on(now, node) && !is_member_on(now, node)
}

/// Builds the join instruction for a pod. Returns `None` if the pod uses the host network, has no
/// address, or is terminating.
fn joining(pod: &Pod) -> Option<Joining> {
    let addresses = addresses(pod);
    if is_going(pod) || addresses.is_empty() || pod.spec.as_ref()?.host_network == Some(true) {
        return None;
    }
    Some(Joining {
        pod: name(pod),
        addresses,
        member: serde_json::from_str(pod.annotations().get(ANNOTATION)?).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(change: impl FnOnce(&mut Value)) -> Pod {
        let told = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;
        let mut pod = json!({
            "metadata": { "namespace": "shop", "name": "web", "uid": "7", "annotations": { ANNOTATION: told } },
            "spec": { "nodeName": "node-1", "containers": [] },
            "status": { "phase": "Running", "podIP": "10.1.0.3" },
        });
        change(&mut pod);
        serde_json::from_value(pod).expect("a pod")
    }

    #[test]
    fn only_pods_that_run_in_a_network_of_their_own_join() {
        let joins = joining(&pod(|_| ())).expect("a running pod joins");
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
            assert_eq!(joining(&pod(|it| it[part][field] = value)), None, "{field}");
        }
    }

    #[test]
    fn only_the_very_pod_without_its_annotation_leaves() {
        let member = pod(|_| ());
        let plain = pod(|it| it["metadata"]["annotations"] = Value::Null);
        assert!(has_left(&plain, &name(&member), "node-1"));
        assert!(!has_left(&member, &name(&member), "node-1"));
        assert!(!has_left(&plain, &name(&member), "node-2"));
        let earlier = pod(|it| it["metadata"]["uid"] = json!("6"));
        assert!(!has_left(&plain, &name(&earlier), "node-1"));
    }
}
