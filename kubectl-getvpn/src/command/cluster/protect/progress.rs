//! Waits for groups and pods to become ready and for encryption to be rolled out. Prints the
//! progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crds::text::to_single_line;
use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberPlacement};
use kube::ResourceExt;
use operator_core::key_server::status::{
    CONDITION_KEY_SERVERS_AVAILABLE, CONDITION_KEYS_CURRENT, CONDITION_POLICY_ACCEPTED,
    CONDITION_SIGNING_KEY_READY, REASON_PROVISIONING,
};
use operator_core::migration::{REASON_REHEARSAL_FAILED, REASON_REHEARSAL_PASSED};
use operator_core::objects::conditions::{CONDITION_MIGRATED, CONDITION_READY, CONDITION_STALLED};
use operator_core::objects::list_utils::array_items;
use operator_core::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use operator_core::resources::deletion;
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, is_leaving, runs_member,
};
use operator_core::resources::group_member::policy_coverage::CONDITION_TRAFFIC_UNENCRYPTED;
use operator_core::resources::group_sharing::GroupKey;
use runtime::clock;
use serde_json::{Value, json};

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
    let now = i64::try_from(clock::since_epoch().as_secs()).unwrap_or(i64::MAX);
    let operators = fetch_operator_objects(namespaced).await?;
    // A Lease outlasts its holder, so it cannot show that an operator runs.
    let has_no_pod =
        (operators.pods.as_ref()).is_some_and(|pods| pods.iter().all(is_finished_or_terminating));
    Ok(has_no_pod || operators.check(&namespaced.namespace, now).is_some())
}

/// Returns a message if the other namespaces would drop the plaintext of the GroupMember's pods.
/// Returns `None` if the group cannot be read.
pub(super) async fn describe_lock(connection: &Connection, member: &GroupMember) -> Option<String> {
    let (key, namespace) = (GroupKey::from_member(member), member.namespace()?);
    let groups = connection.with_namespace(key.namespace).namespaced_api::<GetVpnGroup>();
    deletion::describe_lock(&groups.get(key.name).await.ok()?, &namespace)
}

/// Returns the reason if the GroupMember's group is missing or refuses it. The operator runs no
/// migration for such a GroupMember.
pub(super) fn find_rejection(status: &Value) -> Option<&str> {
    let find = |kind: &str| array_items(&status["conditions"]).find(|it| it["type"] == kind);
    let stalled = find(CONDITION_STALLED).filter(|_| find(CONDITION_MIGRATED).is_none())?;
    stalled["message"].as_str()
}

/// Waits until the namespaces have switched between plaintext and encrypted traffic, printing each
/// step. Returns `false` on rollback or timeout.
pub(super) async fn wait_for_migrations(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
    goal: Goal,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let mut pending: BTreeMap<&String, Value> =
        namespaces.iter().map(|it| (it, Value::Null)).collect();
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
            let (migration, subject) = (&status["migration"], format!("migration of {namespace}"));
            if status.is_object() && migration.is_null() {
                continue;
            }
            if let Some(reason) = find_rejection(&status).filter(|_| goal == Goal::Plaintext) {
                try_println!("{subject}: skipped, so open connections may break: {reason}");
                continue;
            }
            let Err(state) = check_condition(&status, CONDITION_MIGRATED) else {
                try_println!("{subject}: done");
                continue;
            };
            let state = steps::describe_in(&state);
            let has_reason =
                |reason: &str| array_items(&status["conditions"]).any(|it| it["reason"] == reason);
            if goal == Goal::Rehearsed
                && (has_reason(REASON_REHEARSAL_PASSED) || has_reason(REASON_REHEARSAL_FAILED))
            {
                let verdict = migration["waitingFor"].as_str().unwrap_or_default();
                try_println!(
                    "namespace {namespace}: {}",
                    replace_ips_with_pod_names(connection, verdict).await
                );
                has_succeeded &= has_reason(REASON_REHEARSAL_PASSED);
                continue;
            } else if migration["lastHandledRetry"].is_string() {
                runtime::print_error!(
                    "{subject}: {}",
                    replace_ips_with_pod_names(connection, &state).await
                );
                return Ok(false);
            } else if now >= deadline {
                let outlook =
                    match is_operator_missing(&connection.with_namespace(namespace)).await? {
                        true => "The migration continues when an operator runs",
                        false => "The operator continues the migration",
                    };
                runtime::print_error!(
                    "{subject}: timed out: {}. {outlook}",
                    replace_ips_with_pod_names(connection, &state).await
                );
                has_succeeded = false;
                continue;
            } else if migration["step"] != printed {
                let step = serde_json::from_value(migration["step"].clone());
                try_println!("{subject}: {}", step.map_or("a new step", steps::describe));
            } else if now >= next_reminder {
                try_println!("{subject}: {}", replace_ips_with_pod_names(connection, &state).await);
            }
            pending.insert(namespace, migration["step"].clone());
        }
        if now >= next_reminder {
            next_reminder = now + PROGRESS_MESSAGE_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(has_succeeded)
}

/// Fetches an object's status. Returns JSON `null` if the status is stale, meaning that
/// `observedGeneration` differs from `generation`.
pub(in crate::command::cluster) async fn fetch_current_status<
    K: NamespacedResource + serde::Serialize,
>(
    connection: &Connection,
    name: &str,
) -> Result<Value, ClusterError> {
    let object = connection.namespaced_api::<K>().get(name).await;
    let mut object = json!(
        object.map_err(ClusterError::wrap_api_error(format!("read {} {name}", K::kind(&()))))?
    );
    let is_current = object["status"]["observedGeneration"] == object["metadata"]["generation"];
    Ok(if is_current { object["status"].take() } else { Value::Null })
}

pub(in crate::command::cluster) fn check_condition(status: &Value, kind: &str) -> ReadinessResult {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let found = conditions
        .find(|it| it["type"] == kind)
        .ok_or("waiting for the operator to update the status")?;
    // Treat the `HostNetwork` reason as success. Pods with `hostNetwork` can never be members, so
    // waiting would not help.
    if found["status"] == "True" || found["reason"] == "HostNetwork" {
        return Ok(());
    }
    Err(found["message"].as_str().unwrap_or_default().to_owned())
}

/// Checks that a group can admit members. Unlike `Ready`, this does not need every key server,
/// because one may be on a dead node.
pub(super) fn check_group_serves(status: &Value) -> ReadinessResult {
    let parts = [
        CONDITION_KEY_SERVERS_AVAILABLE,
        CONDITION_POLICY_ACCEPTED,
        CONDITION_SIGNING_KEY_READY,
        CONDITION_KEYS_CURRENT,
    ];
    let lacks_only_key_servers = parts.iter().all(|it| check_condition(status, it).is_ok())
        && array_items(&status["conditions"])
            .any(|it| it["type"] == CONDITION_READY && it["reason"] == REASON_PROVISIONING);
    match lacks_only_key_servers {
        true => Ok(()),
        false => check_condition(status, CONDITION_READY),
    }
}

pub(super) async fn check_all_pods_registered(
    connection: &Connection,
    placement: MemberPlacement,
    unready_nodes: &UnreadyNodes,
) -> Result<ReadinessResult, ClusterError> {
    let (mut pods, status) = (
        list_eligible_pods(connection).await?,
        fetch_current_status::<GroupMember>(connection, DEFAULT_GROUP_MEMBER_NAME).await?,
    );
    let stranded = pods.extract_if(.., |it| {
        let must_join = !runs_member(it) && !is_finished_or_terminating(it);
        (unready_nodes.has_pod(it) && !must_join) || is_stuck_without_network(it)
    });
    let stranded: Vec<String> = stranded.map(|it| it.name_any()).collect();
    // The count of registered pods may include stranded ones, and so hide a pod without keys.
    let has_keyless_pod = !stranded.is_empty()
        && array_items(&status["unhealthy"])
            .any(|it| !stranded.iter().any(|name| it["podName"] == *name));
    let (total, registered) = (
        pods.iter().filter(|it| !is_finished_or_terminating(it)).count() as u64,
        status["pods"]["registered"].as_u64().unwrap_or(0),
    );
    // Report "not ready" while the pods' traffic is unencrypted. This happens if the pods join an
    // existing group whose rules do not cover them.
    if let Some(found) = array_items(&status["conditions"])
        .find(|it| it["type"] == CONDITION_TRAFFIC_UNENCRYPTED && it["status"] == "True")
    {
        return Ok(Err(found["message"].as_str().unwrap_or_default().to_owned()));
    }
    let outsider = pods.iter().find(|pod| !runs_member(pod) || is_leaving(pod));
    if outsider.is_none() && registered >= total && !has_keyless_pod {
        return Ok(Ok(()));
    }
    let unhealthy = array_items(&status["unhealthy"])
        .filter_map(|it| it["podName"].as_str().zip(it["reason"].as_str()))
        .find(|(name, _)| pods.iter().any(|it| it.name_any() == *name));
    let reason = match (outsider, unhealthy) {
        (Some(pod), _) if is_finished_or_terminating(pod) => {
            format!("`{}` is terminating", pod.name_any())
        }
        (Some(pod), _) if unready_nodes.has_pod(pod) => format!(
            "`{}` cannot join while node `{}` is not ready; if the node is dead, delete the pod",
            pod.name_any(),
            node_name(pod)
        ),
        (_, Some((name, reason))) => describe_unhealthy_pod(connection, name, reason).await,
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
    use super::*;

    #[test]
    fn a_group_serves_with_a_quorum_of_its_key_servers() {
        let check = |available: &str, reason: &str| {
            let condition = |kind, status| json!({ "type": kind, "status": status });
            check_group_serves(&json!({ "conditions": [
                { "type": "Ready", "status": "False", "reason": reason, "message": "not ready" },
                condition("KeyServersAvailable", available),
                condition("PolicyAccepted", "True"),
                condition("SigningKeyReady", "True"),
                condition("KeysCurrent", "True"),
            ] }))
        };
        assert_eq!(check("True", "Provisioning"), Ok(()));
        assert_eq!(check("False", "Provisioning"), Err("not ready".to_owned()));
        assert_eq!(check("True", "Paused"), Err("not ready".to_owned()));
    }
}
