//! Finds the pods that encryption may have made unready, by comparing with their state before.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodCondition};

use super::MemberMigrationInputs;
use crate::migration::format_problem_and_affected_objects;
use crate::objects::list_utils::sorted_unique;
use crate::resources::group_member::pods::is_finished_or_terminating;

/// Time for which a pod that has failed before must have been ready to count as stable.
const STABLE_SECONDS: i64 = 600;
/// Time within which a pod is expected to become ready for the first time.
const STARTUP_SECONDS: i64 = 300;
/// Maximum length of `status.migration.unstablePods`.
const MAX_UNSTABLE_PODS: usize = 200;

fn ready_condition(pod: &Pod) -> Option<&PodCondition> {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    conditions.find(|it| it.type_ == "Ready")
}

impl MemberMigrationInputs<'_> {
    /// Lists the pods that are not ready, or have recently recovered from a failure.
    pub(super) fn list_unstable_pods(&self) -> Vec<String> {
        let is_unstable = |pod: &Pod| {
            let status = pod.status.as_ref()?;
            let ready = ready_condition(pod)?;
            let since = ready.last_transition_time.as_ref()?.0.as_second();
            let mut containers = status.container_statuses.iter().flatten();
            let has_failed = containers.any(|it| it.restart_count > 0)
                || status
                    .start_time
                    .as_ref()
                    .is_some_and(|it| since - it.0.as_second() > STARTUP_SECONDS);
            let is_recent = self.controller.now.0.as_second() - since < STABLE_SECONDS;
            Some(ready.status != "True" || (has_failed && is_recent))
        };
        let running = self
            .pods
            .iter()
            .filter_map(|workload| workload.member_pod())
            .filter(|it| !is_finished_or_terminating(it));
        let unstable = running.filter(|it| is_unstable(it) == Some(true));
        let names = unstable.filter_map(|it| it.metadata.name.clone());
        names.take(MAX_UNSTABLE_PODS).collect()
    }

    pub(super) fn describe_newly_unready_pods(&self) -> Option<String> {
        let since = Some(&self.status.since_time);
        let silent = self.roster.iter().filter(|it| it.is_silent());
        let silent: BTreeSet<_> = silent.map(|it| Some(it.uid)).collect();
        let lost = self.pods.iter().filter(|workload| {
            let Some(pod) = workload.member_pod() else {
                return false;
            };
            let is_lost = ready_condition(pod).is_some_and(|it| {
                it.status == "False"
                    && it.last_transition_time.as_ref() > since
                    && it.reason.as_deref() != Some("PodCompleted")
            });
            let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref());
            // The pods of a dead node become unready whether or not they encrypt.
            let is_down =
                self.is_on_unready_node(workload) || silent.contains(&pod.metadata.uid.as_deref());
            is_lost && started < since && !is_finished_or_terminating(pod) && !is_down
        });
        let names = lost.map(|it| &it.name);
        let names = names.filter(|it| !self.status.unstable_pods.contains(it));
        let names = sorted_unique(names.map(|it| format!("`{it}`")));
        format_problem_and_affected_objects("pods are no longer ready", names)
    }
}
