//! Checks for pods that cannot be scheduled or whose containers cannot start.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::finding::{Finding, FindingRecorder};

pub(super) fn check(pod: &Pod, findings: &mut Vec<Finding>) {
    let Some(status) = &pod.status else {
        return;
    };
    let name = pod.name_any();
    let mut recorder = FindingRecorder::new("Pod", &name, findings);
    for container in status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses)
        .flatten()
    {
        let Some(waiting) = container
            .state
            .as_ref()
            .and_then(|state| state.waiting.as_ref())
        else {
            continue;
        };
        let reason = waiting.reason.as_deref().unwrap_or_default();
        if !matches!(reason, "" | "PodInitializing" | "ContainerCreating") {
            let cause = waiting.message.as_deref().unwrap_or_default();
            let message = format!("container {} is waiting: {cause}", container.name);
            let remedy = format!("`kubectl logs {name} -c {} --previous`", container.name);
            recorder.add_error(reason, &message, &remedy);
        }
    }
    // Also check the `PodScheduled` condition, because an unscheduled pod has no container
    // statuses.
    for condition in status.conditions.iter().flatten() {
        if condition.type_ == "PodScheduled" && condition.status == "False" {
            recorder.add_error(
                condition.reason.as_deref().unwrap_or_default(),
                condition.message.as_deref().unwrap_or_default(),
                "check node capacity, volumes, taints and affinity",
            );
        }
    }
}
