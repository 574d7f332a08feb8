//! Long-poll endpoint that reports to a node agent which running pods must join or leave a group.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use crds::node_member::{CHANGES_WAIT_SECONDS, Changes, PodName, RunningPods, StartFailure};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use operator_core::cluster::node_agents::{compare_members, confirm_joining, has_left};

use super::{EnrolmentError, EnrolmentState, caller, log_and_count_request};
use crate::cache::fetch::list_in_effect;
use crate::cache::shared_index::Reader;
use crate::context::Context;

/// Request body limit, large enough for 500 pods with names of maximum length, and their
/// start failures.
pub(super) const MAX_REQUEST_BYTES: usize = 320 << 10;

pub(super) async fn long_poll_membership_changes(
    State(enrolment): State<EnrolmentState>,
    headers: HeaderMap,
    Json(running): Json<RunningPods>,
) -> Result<Response, EnrolmentError> {
    let node = caller::authenticate_agent(&enrolment, &headers).await;
    let node = node.inspect_err(|rejection| {
        log_and_count_request(&enrolment, "watch", None, Some(rejection))
    })?;
    let context = &enrolment.context;
    for failure in running.start_failures.iter().take(StartFailure::MAX_PER_REQUEST) {
        let PodName { namespace, name, uid } = &failure.pod;
        let pod = context.cache.index.read(|view| view.pod(namespace, name).cloned());
        if let Some(pod) = pod.filter(|pod| pod.node.as_ref() == Some(&node) && pod.uid == *uid) {
            enrolment.pod_events.report_start_failure(&context.events, &pod, failure);
        }
    }
    let changes = next_changes(context, &node, running.pods);
    match tokio::time::timeout(Duration::from_secs(CHANGES_WAIT_SECONDS), changes).await {
        Ok(changes) => Ok(Json(changes).into_response()),
        Err(_) => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

/// Delay before a joining pod is read again from the API server.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until pods on `node` must start or stop encrypting. `running` lists those for which its
/// agent runs a member.
async fn next_changes(context: &Context, node: &str, mut running: Vec<PodName>) -> Changes {
    let reader = Reader::new(&context.cache.index);
    let fetch = |pod: &PodName| {
        let pods = Api::<Pod>::namespaced(context.client.clone(), &pod.namespace);
        let name = pod.name.clone();
        async move { pods.get_opt(&name).await }
    };
    loop {
        let (join, unknown) = reader.read(|view| compare_members(view, node, &running));
        let mut changes = Changes::default();
        let mut has_failed = false;
        for namespace in join.iter().map(|pod| &pod.namespace).collect::<BTreeSet<_>>() {
            let pods: Vec<_> = join.iter().filter(|pod| pod.namespace == *namespace).collect();
            let current = join_all(pods.iter().copied().map(fetch)).await;
            let Ok(members) = list_in_effect(&context.client, namespace).await else {
                has_failed = true;
                continue;
            };
            has_failed |= current.iter().any(Result::is_err);
            let confirm = |(pod, current): (_, kube::Result<_>)| {
                confirm_joining(pod, current.ok()??, &members)
            };
            changes.join.extend(pods.into_iter().zip(current).filter_map(confirm));
        }
        let mut deleted = Vec::new();
        for pod in unknown {
            match fetch(pod).await {
                Ok(Some(current)) if reader.read(|view| has_left(view, node, pod, &current)) => {
                    changes.leave.push(pod.clone())
                }
                Ok(None) => deleted.push(pod.clone()),
                Ok(Some(_)) | Err(_) => {}
            }
        }
        if changes != Changes::default() {
            return changes;
        }
        running.retain(|pod| !deleted.contains(pod));
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await
        } else {
            context.cache.index.changed(reader.take_reads()).await
        }
    }
}
