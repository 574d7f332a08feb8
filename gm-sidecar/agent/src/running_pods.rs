//! Adds and removes the members of running pods, as directed by the operator.

use std::io;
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
use crate::worker_api::{AgentClient, Call};

/// Minimum interval between long-poll requests to the operator.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between requests to the operator after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// In the worker: long-polls the operator for pods that join or leave a group. No pod does while
/// the operator is unreachable.
pub(crate) async fn sync_with_operator(agent: &AgentClient) -> io::Result<()> {
    let operator = OperatorClient::for_agent(Path::new(ENROLMENT_DIRECTORY));
    let wait = Duration::from_secs(CHANGES_WAIT_SECONDS);
    let mut logged = Vec::new();
    loop {
        let started = Instant::now();
        let Some(request) = agent.call::<Option<RunningPods>>(&Call::ListPods).await? else {
            tokio::time::sleep(MIN_POLL_INTERVAL).await;
            continue;
        };
        let response = tokio::select! {
            response = operator.post(CHANGES, &request, wait) => response,
            result = wait_for_new_failure(agent, &request.start_failures) => Ok(result.map(|()| None)?),
        };
        let errors = match response {
            Ok(Some(changes)) => agent.call(&Call::Apply(changes)).await?,
            Ok(None) => Vec::new(),
            Err(error) => vec![error.to_string()],
        };
        for error in errors.iter().filter(|error| !logged.contains(*error)) {
            log_event!(&messages::NODE_SYNC_FAILED, fault = error);
        }
        let interval = if errors.is_empty() { MIN_POLL_INTERVAL } else { RETRY_INTERVAL };
        tokio::time::sleep_until((started + interval).into()).await;
        logged = errors;
    }
}

async fn wait_for_new_failure(agent: &AgentClient, known: &[StartFailure]) -> io::Result<()> {
    let is_known = |new: &StartFailure| known.iter().any(|failure| failure.pod == new.pod);
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let failures: Vec<StartFailure> = agent.call(&Call::ListStartFailures).await?;
        if !failures.iter().all(is_known) {
            return Ok(());
        }
    }
}

/// Cleans up after deleted pods, and returns the others.
pub(crate) fn list(members: &Members) -> RunningPods {
    members.remove_orphaned_members();
    client_tags::update();
    // systemd restores the kubelet's value when it reloads.
    members.write_cpu_weight();
    RunningPods {
        pods: state::sandboxes().map(|sandbox| sandbox.pod).collect(),
        start_failures: members.list_start_failures(),
    }
}

/// Starts members for joining pods and stops those of leaving pods. Returns an error message for
/// each pod that failed.
pub(crate) fn apply_membership_changes(members: &Members, mut changes: Changes) -> Vec<String> {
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
    changes.join.retain(|joining| !running.contains(&joining.pod));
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
    let mut addresses = joining.addresses;
    if addresses.is_empty() {
        // Not those of its interfaces: a pod with `NET_ADMIN` could claim another's address.
        addresses = state::load_netns_addresses(&netns.id).ok_or(NodeError::NoAddressYet)?;
    }
    Ok(Sandbox {
        id: netns.id.clone(),
        netns: netns.path.clone(),
        pod: joining.pod,
        addresses,
        member: joining.member,
        was_running: true,
        joins_inbound_only: joining.is_inbound_only,
        groups: None,
    })
}
