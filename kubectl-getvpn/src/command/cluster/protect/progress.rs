//! Waits for groups and pods to become ready and for encryption to be rolled out. Prints the
//! progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crds::text::to_single_line;
use crds::v1alpha1::{
    GetVpnGroup, GetVpnGroupStatus, GroupMember, GroupMemberStatus, MemberPlacement, Severity,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use kube::core::object::HasStatus;
use operator_core::key_server::status::can_admit_members;
use operator_core::member_status::policy_coverage::CONDITION_TRAFFIC_UNENCRYPTED;
use operator_core::migration::{
    REASON_REHEARSAL_FAILED, REASON_REHEARSAL_PASSED, REASON_RELEASED, describe_wait,
};
use operator_core::objects::conditions::{
    CONDITION_MIGRATED, CONDITION_READY, CONDITION_STALLED, find_condition,
};
use operator_core::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use operator_core::resources::deletion;
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, is_leaving, runs_member,
};
use operator_core::resources::group_sharing::GroupKey;
use runtime::clock;

use super::nodes::{UnreadyNodes, node_name};
use super::workloads::{describe_pod_recreation, is_stuck_without_network, list_eligible_pods};
use crate::cluster::addresses::replace_ips_with_pod_names;
use crate::cluster::connection::{Connection, NamespacedResource};
use crate::cluster::diagnosis_context::{fetch_latest_event_message, fetch_operator_objects};
use crate::cluster::error::ClusterError;
use crate::cluster::steps;
use crate::command::CommandError;
use crate::command::rekey_progress::POLL_INTERVAL;

/// Interval between messages that report what is blocking the rollout of encryption.
const PROGRESS_MESSAGE_INTERVAL: Duration = Duration::from_secs(20);

/// The result of a readiness check. `Err` describes what is still pending.
type ReadinessResult = Result<(), String>;

/// Polls `check` until it succeeds, printing each state change. Returns `false` on timeout.
pub(super) async fn wait_until(
    subject: &str,
    deadline: Instant,
    check: impl AsyncFnMut() -> Result<ReadinessResult, CommandError>,
) -> Result<bool, CommandError> {
    let advice = "Run `kubectl getvpn diagnose` for details; this command is safe to rerun";
    wait_until_or_advise(subject, deadline, advice, check).await
}

/// Works like [`wait_until`], and prints `advice` on timeout.
pub(in crate::command::cluster) async fn wait_until_or_advise(
    subject: &str,
    deadline: Instant,
    advice: &str,
    mut check: impl AsyncFnMut() -> Result<ReadinessResult, CommandError>,
) -> Result<bool, CommandError> {
    let mut printed = String::new();
    while let Err(state) = check().await? {
        if clock::now() >= deadline {
            runtime::print_error!("{subject}: timed out: {state}. {advice}");
            return Ok(false);
        }
        if state != printed {
            try_println!("{subject}: {state}");
            printed = state;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    try_println!("{subject}: done");
    Ok(true)
}

/// The end of a migration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Encrypted,
    /// The verdict of a rehearsal.
    Rehearsed,
    Plaintext,
}

/// Returns whether no operator manages the connection's namespace. Returns `false` if the user may
/// not check that.
pub(in crate::command::cluster) async fn is_operator_missing(
    namespaced: &Connection,
) -> Result<bool, ClusterError> {
    let now = crate::cluster::diagnosis::unix_now();
    let operators = fetch_operator_objects(namespaced).await?;
    // A Lease outlasts its holder, so it cannot show that an operator runs.
    let has_no_pod =
        operators.pods.as_ref().is_some_and(|pods| pods.iter().all(is_finished_or_terminating));
    Ok(has_no_pod || operators.check(&namespaced.namespace, now).is_some())
}

/// Returns a message if the other namespaces would drop the plaintext of the GroupMember's pods.
/// Returns `None` if the group cannot be read.
pub(super) async fn describe_lock(connection: &Connection, member: &GroupMember) -> Option<String> {
    let key = GroupKey::from_member(member);
    let namespace = member.namespace()?;
    let groups = connection.with_namespace(key.namespace).namespaced_api::<GetVpnGroup>();
    deletion::describe_lock(&groups.get(key.name).await.ok()?, &namespace)
}

/// Returns the reason if the GroupMember's group is missing or refuses it. The operator runs no
/// migration for such a GroupMember.
pub(super) fn find_rejection(status: &GroupMemberStatus) -> Option<&str> {
    let find = |kind| find_condition(&status.conditions, kind);
    let stalled = find(CONDITION_STALLED).filter(|_| find(CONDITION_MIGRATED).is_none())?;
    Some(&stalled.message)
}

/// Waits until the namespaces have switched between plaintext and encrypted traffic, printing each
/// step. Returns `false` on rollback or timeout.
pub(super) async fn wait_for_migrations(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
    goal: Goal,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let mut pending: BTreeMap<_, _> = namespaces.iter().map(|name| (name, None)).collect();
    let describe_step = |step| steps::describe(step, goal == Goal::Plaintext);
    let mut has_succeeded = true;
    let mut next_reminder = clock::now() + PROGRESS_MESSAGE_INTERVAL;
    while !pending.is_empty() {
        let now = clock::now();
        for (namespace, printed) in std::mem::take(&mut pending) {
            let status = fetch_current_status::<GroupMember>(
                &connection.with_namespace(namespace),
                DEFAULT_GROUP_MEMBER_NAME,
            )
            .await?;
            let subject = format!("migration of {namespace}");
            if status.as_ref().is_some_and(|status| status.migration.is_none()) {
                continue;
            }
            let status = status.unwrap_or_default();
            if let Some(reason) = find_rejection(&status).filter(|_| goal == Goal::Plaintext) {
                try_println!("{subject}: skipped, so open connections may break: {reason}");
                continue;
            }
            let Err(mut state) = check_condition(&status.conditions, CONDITION_MIGRATED) else {
                try_println!("{subject}: done");
                continue;
            };
            let migration = status.migration.as_ref();
            let has_reason =
                |reason: &str| status.conditions.iter().any(|condition| condition.reason == reason);
            if let Some(running) = migration.filter(|migration| migration.failure.is_none())
                && !has_reason(REASON_RELEASED)
            {
                state = format!("{}; {}", describe_step(running.step), describe_wait(running));
            }
            let problems = status.health.iter().flat_map(|health| &health.problems);
            for problem in problems.filter(|problem| problem.severity == Severity::Error) {
                state = format!("{state}; {}", problem.message);
            }
            let step = migration.map(|migration| migration.step);
            if goal == Goal::Rehearsed
                && (has_reason(REASON_REHEARSAL_PASSED) || has_reason(REASON_REHEARSAL_FAILED))
            {
                let verdict = migration.map(describe_wait).unwrap_or_default();
                try_println!(
                    "namespace {namespace}: {}",
                    replace_ips_with_pod_names(connection, verdict).await
                );
                has_succeeded &= has_reason(REASON_REHEARSAL_PASSED);
                continue;
            } else if migration.is_some_and(|migration| migration.last_handled_retry.is_some()) {
                runtime::print_error!(
                    "{subject}: {}",
                    replace_ips_with_pod_names(connection, &state).await
                );
                return Ok(false);
            } else if now >= deadline {
                let outlook = if is_operator_missing(&connection.with_namespace(namespace)).await? {
                    "The migration continues when an operator runs"
                } else {
                    "The operator continues the migration"
                };
                runtime::print_error!(
                    "{subject}: timed out: {}. {outlook}",
                    replace_ips_with_pod_names(connection, &state).await
                );
                has_succeeded = false;
                continue;
            } else if step != printed {
                try_println!("{subject}: {}", step.map_or("a new step", describe_step));
            } else if now >= next_reminder {
                try_println!("{subject}: {}", replace_ips_with_pod_names(connection, &state).await);
            }
            pending.insert(namespace, step);
        }
        if now >= next_reminder {
            next_reminder = now + PROGRESS_MESSAGE_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(has_succeeded)
}

pub(in crate::command::cluster) trait HasObservedGeneration {
    fn observed_generation(&self) -> i64;
}

impl HasObservedGeneration for GetVpnGroupStatus {
    fn observed_generation(&self) -> i64 {
        self.observed_generation
    }
}

impl HasObservedGeneration for GroupMemberStatus {
    fn observed_generation(&self) -> i64 {
        self.observed_generation
    }
}

/// Fetches an object's status. Returns `None` until the operator has seen its latest generation.
pub(in crate::command::cluster) async fn fetch_current_status<K>(
    connection: &Connection,
    name: &str,
) -> Result<Option<K::Status>, ClusterError>
where
    K: NamespacedResource + HasStatus<Status: HasObservedGeneration>,
{
    let object = connection.namespaced_api::<K>().get(name).await;
    let mut object =
        object.map_err(ClusterError::wrap_api_error(format!("read {} {name}", K::kind(&()))))?;
    let generation = object.meta().generation;
    Ok(object.status_mut().take_if(|status| Some(status.observed_generation()) == generation))
}

pub(in crate::command::cluster) fn check_condition(
    conditions: &[Condition],
    kind: &str,
) -> ReadinessResult {
    let found =
        find_condition(conditions, kind).ok_or("waiting for the operator to update the status")?;
    // Treat the `HostNetwork` reason as success. Pods with `hostNetwork` can never be members, so
    // waiting would not help.
    if found.status == "True" || found.reason == "HostNetwork" {
        return Ok(());
    }
    Err(found.message.clone())
}

pub(super) fn check_group_serves(conditions: &[Condition]) -> ReadinessResult {
    if can_admit_members(conditions) {
        Ok(())
    } else {
        check_condition(conditions, CONDITION_READY)
    }
}

pub(super) async fn check_all_pods_registered(
    connection: &Connection,
    placement: MemberPlacement,
    unready_nodes: &UnreadyNodes,
) -> Result<ReadinessResult, ClusterError> {
    let mut pods = list_eligible_pods(connection).await?;
    let status = fetch_current_status::<GroupMember>(connection, DEFAULT_GROUP_MEMBER_NAME).await?;
    let status = status.unwrap_or_default();
    let stranded = pods.extract_if(.., |it| {
        let must_join = !runs_member(it) && !is_finished_or_terminating(it);
        // Such a pod may run although its status has no address.
        let needs_agent =
            must_join && placement == MemberPlacement::Node && !node_name(it).is_empty();
        (unready_nodes.has_pod(it) && !must_join) || (is_stuck_without_network(it) && !needs_agent)
    });
    let stranded: Vec<String> = stranded.map(|it| it.name_any()).collect();
    // The count of registered pods may include stranded ones, and so hide a pod without keys.
    let has_keyless_pod = !stranded.is_empty()
        && status.unhealthy.iter().any(|pod| !stranded.contains(&pod.pod_name));
    let total = pods.iter().filter(|it| !is_finished_or_terminating(it)).count();
    let registered =
        status.pods.as_ref().map_or(0, |pods| usize::try_from(pods.registered).unwrap_or(0));
    // Report "not ready" while the pods' traffic is unencrypted. This happens if the pods join an
    // existing group whose rules do not cover them.
    let unencrypted = find_condition(&status.conditions, CONDITION_TRAFFIC_UNENCRYPTED);
    if let Some(found) = unencrypted.filter(|condition| condition.status == "True") {
        return Ok(Err(found.message.clone()));
    }
    let outsider = pods.iter().find(|pod| !runs_member(pod) || is_leaving(pod));
    if outsider.is_none() && registered >= total && !has_keyless_pod {
        return Ok(Ok(()));
    }
    let unhealthy = status
        .unhealthy
        .iter()
        .find(|entry| pods.iter().any(|pod| pod.name_any() == entry.pod_name));
    let reason = match (outsider, unhealthy) {
        (Some(pod), _) if is_finished_or_terminating(pod) => {
            format!("`{}` is terminating", pod.name_any())
        }
        (Some(pod), _) if unready_nodes.has_pod(pod) => format!(
            "`{}` cannot join while node `{}` is not ready; if the node is dead, delete the pod",
            pod.name_any(),
            node_name(pod)
        ),
        (_, Some(entry)) => {
            describe_unhealthy_pod(connection, &entry.pod_name, &entry.reason).await
        }
        (Some(pod), _) if placement == MemberPlacement::Sidecar => {
            describe_pod_recreation(connection, pod).await
        }
        (Some(pod), _) => {
            format!("`{}` joins once node `{}` has a ready agent", pod.name_any(), node_name(pod))
        }
        (None, None) => "waiting for the operator to update the status".to_owned(),
    };
    Ok(Err(format!("{registered} of {total} pods have keys; {reason}")))
}

async fn describe_unhealthy_pod(connection: &Connection, name: &str, reason: &str) -> String {
    let warnings = format!("involvedObject.kind=Pod,involvedObject.name={name},type=Warning");
    let cause = fetch_latest_event_message(connection, &warnings).await;
    format!("waiting for `{name}`: {}", to_single_line(cause.as_deref().unwrap_or(reason)))
}

#[cfg(test)]
mod tests {
    use operator_core::key_server::status::{
        CONDITION_KEY_SERVERS_AVAILABLE, CONDITION_KEYS_CURRENT, CONDITION_POLICY_ACCEPTED,
        CONDITION_SIGNING_KEY_READY,
    };
    use operator_core::objects::conditions::{ConditionUpdate, build_conditions, time_from_millis};

    use super::*;

    #[test]
    fn a_group_serves_with_a_quorum_of_its_key_servers() {
        let check = |available: bool, reason| {
            let updates = [
                ConditionUpdate::new(CONDITION_READY, false, reason, "not ready"),
                ConditionUpdate::new(CONDITION_KEY_SERVERS_AVAILABLE, available, "", ""),
                ConditionUpdate::new(CONDITION_POLICY_ACCEPTED, true, "", ""),
                ConditionUpdate::new(CONDITION_SIGNING_KEY_READY, true, "", ""),
                ConditionUpdate::new(CONDITION_KEYS_CURRENT, true, "", ""),
            ];
            check_group_serves(&build_conditions(
                &updates,
                &[],
                1,
                &time_from_millis(0).expect("a time"),
            ))
        };
        assert_eq!(check(true, "Provisioning"), Ok(()));
        assert_eq!(check(false, "Provisioning"), Err("not ready".to_owned()));
        assert_eq!(check(true, "Paused"), Err("not ready".to_owned()));
    }
}
