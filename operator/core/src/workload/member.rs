//! What a Pod object shows of the pod's member.

use crds::node_member::WAIT_CONTAINER;
use crds::pod::{CONTAINER, NO_TUN_DEVICE};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec};

use crate::resources::group_member::pods::{
    all_containers, is_adopted, pod_ip_addresses, uses_node_agent,
};

/// Status reason: the agent on a pod's node is down. Reported for both the pod and its GroupMember.
pub const REASON_NODE_AGENT_UNAVAILABLE: &str = "NodeAgentUnavailable";
/// Status reason: a pod's node is not ready.
pub const REASON_NODE_NOT_READY: &str = "NodeNotReady";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// Whether the member has keys and can receive traffic.
    pub is_ready: bool,
    /// See [`is_adopted`].
    pub is_adopted: bool,
    /// Whether the pod runs to completion, like the pod of a Job.
    pub runs_to_completion: bool,
    /// Whether only the sidecars of such a pod are left to stop.
    pub has_completed: bool,
    /// Whether the sidecar exited because there is no TUN device.
    pub no_tun_device: bool,
    pub sidecar_image: Option<String>,
    /// Why the member does not run, such as the sidecar's `state.waiting.reason`.
    pub waiting_reason: Option<String>,
}

impl MemberState {
    pub(super) fn from_pod(pod: &Pod) -> Self {
        let statuses = pod.status.iter().flat_map(|status| {
            status.init_container_statuses.iter().chain(&status.container_statuses)
        });
        let sidecar = statuses.flatten().find(|status| status.name == CONTAINER);
        let is_ready = if uses_node_agent(pod) {
            !pod_ip_addresses(pod).is_empty() && !is_init_container_waiting(pod)
        } else {
            sidecar.is_some_and(|sidecar| sidecar.ready)
        };
        Self {
            is_ready,
            is_adopted: is_adopted(pod),
            runs_to_completion: pod.spec.as_ref().is_some_and(runs_to_completion),
            has_completed: have_main_containers_finished(pod),
            no_tun_device: !is_ready && sidecar.is_some_and(exited_without_tun_device),
            sidecar_image: all_containers(pod)
                .filter(|container| container.name == CONTAINER)
                .find_map(|container| container.image.clone()),
            waiting_reason: sidecar
                .and_then(|sidecar| sidecar.state.as_ref()?.waiting.as_ref()?.reason.clone()),
        }
    }

    /// `listed` is whether the key servers list the pod as a member, or `None` if that is unknown.
    pub fn is_registered(&self, listed: Option<bool>) -> bool {
        self.is_ready && listed.unwrap_or(true)
    }

    /// Overrides what the Pod object shows, which is stale if its node or its agent is down.
    pub fn mark_unready(&mut self, reason: &str) {
        self.is_ready = false;
        self.waiting_reason = Some(reason.to_owned());
    }
}

/// Returns whether the injected init container is still waiting for the pod's encryption to be
/// ready.
fn is_init_container_waiting(pod: &Pod) -> bool {
    let statuses = pod.status.iter().flat_map(|it| &it.init_container_statuses).flatten();
    // Use `ready` to test for completion. Kubernetes marks an init container ready once it has
    // succeeded.
    let mut waiting = statuses.filter(|status| status.name == WAIT_CONTAINER);
    waiting.any(|status| !status.ready)
}

/// Returns whether the pod's restart policy lets it run to completion.
fn runs_to_completion(spec: &PodSpec) -> bool {
    let policy = spec.restart_policy.as_deref();
    matches!(policy, Some("Never" | "OnFailure"))
}

/// Returns whether all main containers of a run-to-completion pod have exited, leaving only
/// sidecars to stop.
fn have_main_containers_finished(pod: &Pod) -> bool {
    if !pod.spec.as_ref().is_some_and(runs_to_completion) {
        return false;
    }
    let containers = pod.status.as_ref();
    let containers = containers.and_then(|status| status.container_statuses.as_ref());
    let is_terminated = |container: &ContainerStatus| {
        let state = container.state.as_ref();
        state.is_some_and(|state| state.terminated.is_some())
    };
    containers.is_some_and(|all| !all.is_empty() && all.iter().all(is_terminated))
}

/// Returns whether the container's termination message reports a missing TUN device.
fn exited_without_tun_device(container: &ContainerStatus) -> bool {
    let states = [&container.state, &container.last_state];
    states
        .into_iter()
        .flatten()
        .filter_map(|state| state.terminated.as_ref()?.message.as_deref())
        .any(|message| message.contains(NO_TUN_DEVICE))
}
