//! Adds and removes the members of running pods, as directed by the operator.

use std::path::Path;
use std::time::{Duration, Instant};

use crds::node_member::{
    CHANGES, CHANGES_WAIT_SECONDS, Changes, JoiningPod, RunningPods, StartFailure,
};
use crds::pod::ENROLMENT_DIRECTORY;
use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::messages;
use gm_sidecar_member::pod::operator::OperatorClient;
use runtime::log_event;

use crate::client_tags;
use crate::error::NodeError;
use crate::members::Members;
use crate::netns::{self, Netns};
use crate::state;

/// Minimum interval between long-poll requests to the operator.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between requests to the operator after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Long-polls the operator for pods that join or leave a group, until this agent stops or is
/// replaced. No pod joins or leaves while the operator is unreachable.
pub(crate) fn sync_with_operator(members: &Members) -> Result<(), NodeError> {
    let executor = gm_sidecar_member::build_runtime()
        .map_err(NodeError::with_operation("create an async runtime"))?;
    let operator = OperatorClient::for_agent(Path::new(ENROLMENT_DIRECTORY));
    let wait = Duration::from_secs(CHANGES_WAIT_SECONDS);
    let mut logged = Vec::new();
    while !members.is_spawning_disabled() {
        let started = Instant::now();
        members.remove_orphaned_members();
        client_tags::update();
        // systemd restores the kubelet's value when it reloads.
        members.write_cpu_weight();
        let request = RunningPods {
            pods: state::sandboxes().map(|sandbox| sandbox.pod).collect(),
            start_failures: members.list_start_failures(),
        };
        let response = executor.block_on(async {
            tokio::select! {
                response = operator.post(CHANGES, &request, wait) => response,
                () = wait_for_new_failure(members, &request.start_failures) => Ok(None),
            }
        });
        let errors = match response {
            Ok(Some(changes)) if !members.is_spawning_disabled() => {
                apply_membership_changes(members, changes)
            }
            Ok(_) => Vec::new(),
            Err(error) => vec![error.to_string()],
        };
        for error in errors.iter().filter(|error| !logged.contains(*error)) {
            log_event!(&messages::NODE_SYNC_FAILED, fault = error);
        }
        let interval = if errors.is_empty() {
            MIN_POLL_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        std::thread::sleep(interval.saturating_sub(started.elapsed()));
        logged = errors;
    }
    Ok(())
}

async fn wait_for_new_failure(members: &Members, known: &[StartFailure]) {
    let is_known = |new: &StartFailure| known.iter().any(|it| it.pod == new.pod);
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        if !members.list_start_failures().iter().all(is_known) {
            return;
        }
    }
}

/// Starts members for joining pods and stops those of leaving pods. Returns an error message for
/// each pod that failed.
fn apply_membership_changes(members: &Members, mut changes: Changes) -> Vec<String> {
    let mut errors = Vec::new();
    for pod in changes.leave {
        match members.remove_protection(&pod) {
            Ok(()) => tracing::info!(%pod, "a running pod left; its traffic is unencrypted"),
            Err(error) => errors.push(format!("{pod}: {error}")),
        }
    }
    // Skip pods that already have a member. The CNI plugin may have added them during the long
    // poll.
    let running: Vec<_> = state::sandboxes().map(|sandbox| sandbox.pod).collect();
    changes
        .join
        .retain(|joining| !running.contains(&joining.pod));
    if changes.join.is_empty() {
        return errors;
    }
    let namespaces = netns::list_namespaces();
    for joining in changes.join {
        let pod = joining.pod.clone();
        match build_sandbox(joining, &namespaces).and_then(|sandbox| members.add(sandbox)) {
            Ok(_) => tracing::info!(%pod, "a running pod is joining"),
            Err(error) => errors.push(format!("{pod}: {error}")),
        }
    }
    errors
}

fn build_sandbox(joining: JoiningPod, namespaces: &[Netns]) -> Result<Sandbox, NodeError> {
    let netns = netns::find_for_pod(namespaces, &joining.pod.uid, &joining.addresses)?;
    Ok(Sandbox {
        id: netns.id.clone(),
        netns: netns.path.clone(),
        pod: joining.pod,
        addresses: joining.addresses,
        member: joining.member,
        was_running: true,
        joins_inbound_only: joining.is_inbound_only,
    })
}
