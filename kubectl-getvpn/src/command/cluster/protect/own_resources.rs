//! Lets the operator take pods out of their groups. `unprotect` keeps the GroupMembers that the user
//! has written.

use std::collections::BTreeSet;
use std::time::Instant;

use crds::v1alpha1::{GroupMember, LeavingPhase};
use kube::ResourceExt;
use operator_core::objects::conditions::find_condition;
use operator_core::resources::deletion::{
    CONDITION_LEAVING, UNPROTECT_ANNOTATION, UNPROTECT_FORCE,
};
use operator_core::resources::group_member::pods::runs_sidecar_member;
use operator_core::resources::pod_selection::is_gateway;
use serde_json::json;

use super::progress::wait_until;
use super::workloads::restart_workloads;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::command::CommandError;

/// Lists the GroupMembers for pods.
pub(super) async fn list(
    connection: &Connection,
    namespace: &str,
) -> Result<Vec<GroupMember>, ClusterError> {
    let namespaced = connection.with_namespace(namespace);
    let mut members: Vec<GroupMember> = namespaced.list(None, "list GroupMembers").await?;
    members.retain(|member| {
        let pods = member.status.as_ref().and_then(|status| status.pods.as_ref());
        !is_gateway(member)
            && (member.spec.pod_selector.is_some() || pods.is_some_and(|pods| pods.injected > 0))
    });
    Ok(members)
}

pub(super) async fn request_leaving(
    connection: &Connection,
    member: &GroupMember,
    force: bool,
) -> Result<(), ClusterError> {
    let namespaced = connection.with_namespace(&member.namespace().unwrap_or_default());
    let value = if force { UNPROTECT_FORCE } else { "true" };
    let patch = json!({ "metadata": { "annotations": { UNPROTECT_ANNOTATION: value } } });
    let members = namespaced.namespaced_api::<GroupMember>();
    let operation = "annotate the GroupMember";
    connection.merge_patch(&members, &member.name_any(), patch, operation).await?;
    Ok(())
}

pub(super) fn describe_progress(member: &GroupMember) -> String {
    let conditions = member.status.as_ref().map(|status| &status.conditions[..]);
    match find_condition(conditions.unwrap_or_default(), CONDITION_LEAVING) {
        Some(condition) => condition.message.clone(),
        None => "waiting for the operator, which must be of version 0.4.0 or later".to_owned(),
    }
}

/// Waits until the pods send unencrypted. Returns `false` on timeout.
pub(super) async fn wait_for_plaintext(
    connection: &Connection,
    members: &[GroupMember],
    deadline: Instant,
) -> Result<bool, CommandError> {
    wait_for_phase(connection, &list_namespaces(members), LeavingPhase::RemovingMembers, deadline)
        .await
}

pub(super) fn list_namespaces(members: &[GroupMember]) -> BTreeSet<String> {
    members.iter().filter_map(ResourceExt::namespace).collect()
}

/// Restarts the pods that have sidecars, and waits until all have left. Returns `false` on timeout.
pub(super) async fn finish(
    connection: &Connection,
    members: &[GroupMember],
    deadline: Instant,
) -> Result<bool, CommandError> {
    let names = list_namespaces(members);
    let namespaces: Vec<_> = names.iter().map(|name| connection.with_namespace(name)).collect();
    restart_workloads(namespaces, runs_sidecar_member, deadline).await?;
    wait_for_phase(connection, &names, LeavingPhase::Left, deadline).await
}

async fn wait_for_phase(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
    phase: LeavingPhase,
    deadline: Instant,
) -> Result<bool, CommandError> {
    for namespace in namespaces {
        let has_reached = async || {
            let members = list(connection, namespace).await?;
            let behind = members.iter().find(|member| member.leaving() < Some(phase));
            Ok(behind.map_or(Ok(()), |member| {
                Err(format!("`{}`: {}", member.name_any(), describe_progress(member)))
            }))
        };
        if !wait_until(&format!("pods of {namespace}"), deadline, has_reached).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
