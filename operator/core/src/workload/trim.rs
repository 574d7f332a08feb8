//! Removes the fields of a member pod that the operator does not read, before the pod is indexed.
//!
//! The size of a Pod object depends on its owner: each volume, environment variable and affinity
//! term takes memory. A trimmed pod has about the same size in every cluster.

#[cfg(test)]
mod tests;

use crds::node_member::WAIT_CONTAINER;
use crds::pod::CONTAINER;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec};

use crate::objects::labels;

/// The annotation in which `kubectl apply` stores a copy of the whole object.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub(super) fn trim_member_pod(pod: &mut Pod) {
    if let Some(annotations) = &mut pod.metadata.annotations {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    pod.spec = pod.spec.take().map(|spec| PodSpec {
        containers: trim_containers(spec.containers),
        init_containers: spec.init_containers.map(trim_containers),
        dns_config: spec.dns_config,
        dns_policy: spec.dns_policy,
        host_network: spec.host_network,
        node_name: spec.node_name,
        readiness_gates: spec.readiness_gates,
        restart_policy: spec.restart_policy,
        ..PodSpec::default()
    });
    if let Some(status) = &mut pod.status {
        status.ephemeral_container_statuses = None;
        let is_agent = labels::role(&pod.metadata) == Some(crds::node_member::ROLE);
        let init = status.init_container_statuses.iter_mut();
        for container in init.chain(&mut status.container_statuses).flatten() {
            *container = trim_container_status(std::mem::take(container), is_agent);
        }
    }
}

/// Keeps getvpn's containers, and the containers that declare or use a port.
fn trim_containers(containers: Vec<Container>) -> Vec<Container> {
    let trim = |container: Container| {
        let mut kept = Container {
            ports: container.ports,
            lifecycle: container.lifecycle,
            liveness_probe: container.liveness_probe,
            readiness_probe: container.readiness_probe,
            startup_probe: container.startup_probe,
            ..Container::default()
        };
        if container.name == CONTAINER {
            kept.image = container.image;
            kept.security_context = container.security_context;
            kept.volume_mounts = container.volume_mounts;
        } else if kept == Container::default() && container.name != WAIT_CONTAINER {
            return None;
        }
        kept.name = container.name;
        Some(kept)
    };
    containers.into_iter().filter_map(trim).collect()
}

fn trim_container_status(status: ContainerStatus, is_agent: bool) -> ContainerStatus {
    ContainerStatus {
        last_state: status.last_state.filter(|_| is_agent || status.name == CONTAINER),
        name: status.name,
        ready: status.ready,
        restart_count: status.restart_count,
        started: status.started,
        state: status.state,
        ..ContainerStatus::default()
    }
}
