//! Checks for pods that cannot be scheduled, that wait for a volume, or whose containers cannot start.

use crds::v1alpha1::Problem;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::health::Recorder;

use super::snapshot::PendingVolume;

pub(super) fn check(pod: &Pod, pending_volumes: &[PendingVolume], findings: &mut Vec<Problem>) {
    let Some(status) = &pod.status else {
        return;
    };
    let name = pod.name_any();
    let mut recorder = Recorder::new("Pod", &name, findings);
    for container in
        status.init_container_statuses.iter().chain(&status.container_statuses).flatten()
    {
        let Some(waiting) = container.state.as_ref().and_then(|state| state.waiting.as_ref())
        else {
            continue;
        };
        let reason = waiting.reason.as_deref().unwrap_or_default();
        if !matches!(reason, "" | "PodInitializing" | "ContainerCreating") {
            let cause = waiting.message.as_deref().unwrap_or_default();
            let message = format!("container {} is waiting: {cause}", container.name);
            let remedy = if reason == "CrashLoopBackOff" || container.restart_count > 0 {
                format!("`kubectl logs {name} -c {} --previous`", container.name)
            } else {
                format!("`kubectl describe pod {name}` shows its Events")
            };
            recorder.add_error(reason, &message, &remedy);
        }
    }
    // Also check the `PodScheduled` condition, because an unscheduled pod has no container
    // statuses.
    let mut conditions = status.conditions.iter().flatten();
    let unscheduled = conditions.find(|it| it.type_ == "PodScheduled" && it.status == "False");
    let message = unscheduled.and_then(|it| it.message.as_deref());
    // A volume may be provisioned only once its pod has a node. So it is not the cause if the
    // scheduler reports something else.
    let volume = pending_volumes.iter().find(|it| it.pod == name);
    let volume = volume.filter(|_| message.is_none_or(|it| it.to_lowercase().contains("volume")));
    if let Some(volume) = volume {
        report_pending_volume(volume, findings);
    } else if let Some(condition) = unscheduled {
        recorder.add_error(
            condition.reason.as_deref().unwrap_or_default(),
            message.unwrap_or_default(),
            "check node capacity, volumes, taints and affinity",
        );
    }
}

fn report_pending_volume(volume: &PendingVolume, findings: &mut Vec<Problem>) {
    let mut message =
        format!("key server `{}` cannot start until this claim has a volume", volume.pod);
    if let Some(cause) = &volume.cause {
        message = format!("{message}: {cause}");
    }
    let remedy = "check that the claim's StorageClass exists (`kubectl get storageclass`) and that its provisioner is running";
    Recorder::new("PersistentVolumeClaim", &volume.claim, findings).add_error(
        "VolumePending",
        &message,
        remedy,
    );
}
