//! GetVpnGroup controller. It carries out what `operator_core::cluster::group` decides.

mod admin_sync;
mod admission;
mod evictions;
mod key_server_set;
mod links;
mod orphans;
#[cfg(test)]
pub(super) mod tests;

use std::sync::Arc;
use std::time::Duration;

use crds::pod::ENROLMENT_CONFIG_MAP;
use crds::v1alpha1::GetVpnGroup;
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{Event, finalizer};
use kube::{Api, ResourceExt};
use operator_core::cluster::group::sync::SyncOutcome;
use operator_core::cluster::group::{
    CaValidity, FAST_POLL_INTERVAL, GroupPlan, GroupPlanner, KeyServers, POLL_INTERVAL, Requeue,
};
use operator_core::cluster::{Selection, groups};
use operator_core::key_server::events::build_status_change_events;
use operator_core::key_server::ownership::ConflictingObject;
use operator_core::objects::labels;
use operator_core::resources::deletion::{has_finalizer, is_in_effect};
use operator_core::resources::group_sharing::GroupKey;

use super::shared_state::{CachedGroupState, ControllerState};
use crate::backoff::with_jitter;
use crate::cache::shared_index::Reader;
use crate::error::Error;
use crate::k8s::kube_requests::set_finalizer;
use crate::pki::ca_bundle;
use crate::status;
use admission::KeyServerSetError;
use key_server_set::KeyServerSetState;

const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// The operator's own CAs last for years.
const OWN_CA_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) async fn reconcile(
    object: Arc<GetVpnGroup>,
    state: Arc<ControllerState>,
    reader: Arc<Reader>,
) -> Result<Action, Error> {
    let namespace = object.namespace().unwrap_or_default();
    if is_deleted_but_in_use(&object, &state, &reader).await? {
        // The garbage collector would remove the key servers first. An admission policy holds it
        // off until this finalizer is gone.
        if has_finalizer(&object.metadata, FOREGROUND_FINALIZER) {
            set_finalizer(&state.context.client, &*object, FOREGROUND_FINALIZER, false).await?;
        }
        return apply_group(&object, &state, &reader).await;
    }
    let api: Api<GetVpnGroup> = Api::namespaced(state.context.client.clone(), &namespace);
    Ok(finalizer(&api, labels::FINALIZER, object, |event| async {
        match event {
            Event::Apply(group) => apply_group(&group, &state, &reader).await,
            Event::Cleanup(group) => clean_up_deleted_group(&group, &state).await,
        }
    })
    .await?)
}

/// The key servers of a terminating namespace are deleted anyway.
async fn is_deleted_but_in_use(
    group: &GetVpnGroup,
    state: &ControllerState,
    reader: &Reader,
) -> Result<bool, Error> {
    let namespace = group.namespace().unwrap_or_default();
    if group.metadata.deletion_timestamp.is_none()
        || !is_in_effect(&group.metadata)
        || state.context.cache.is_namespace_terminating(&namespace)
    {
        return Ok(false);
    }
    let is_in_use = || reader.read(|view| groups::describe_waiting_deletion(view, group).is_some());
    if is_in_use() {
        return Ok(true);
    }
    let key = GroupKey::from_group(group);
    let members = reader
        .read(|view| groups::list_members(view, key).into_iter().cloned().collect::<Vec<_>>());
    for member in &members {
        super::member::catch_up_with_pods(&state.context, member).await?;
    }
    Ok(is_in_use())
}

/// Deletes the group's CAs and cached state. Kubernetes garbage-collects all other objects through
/// their owner references.
async fn clean_up_deleted_group(
    group: &GetVpnGroup,
    state: &ControllerState,
) -> Result<Action, Error> {
    let namespace = group.namespace().unwrap_or_default();
    let name = group.name_any();
    state.context.ca_store.delete(&namespace, &name).await?;
    state.key_servers.remove_credentials(&namespace, &name).await;
    state.member_lists.update(&namespace, &name, None);
    state.remove_group_state(&namespace, &name);
    tracing::info!(namespace, group = name, "deleted the CAs of the deleted group");
    Ok(Action::await_change())
}

async fn apply_group(
    group: &GetVpnGroup,
    state: &ControllerState,
    reader: &Reader,
) -> Result<Action, Error> {
    let namespace = group.namespace().unwrap_or_default();
    let name = group.name_any();
    let mut group_state =
        state.load_group_state(&namespace, &name, group.uid().as_deref().unwrap_or_default());
    let result = carry_out_plan(group, state, reader, &mut group_state).await;
    state.save_group_state(&namespace, &name, group_state);
    result
}

async fn carry_out_plan(
    group: &GetVpnGroup,
    state: &ControllerState,
    reader: &Reader,
    group_state: &mut CachedGroupState,
) -> Result<Action, Error> {
    let context = &state.context;
    let key = GroupKey::from_group(group);
    if group.status.as_ref().is_none_or(|status| status.observed_generation < 0) {
        // The first status records the network plugin.
        context.cache.plugin_policies.refresh(FAST_POLL_INTERVAL).await?;
    }
    let settings = reader.read(|view| {
        // The steps below read the key servers' pods again, after they have changed them.
        view.pods(Selection::Role(key.namespace, labels::ROLE_KEY_SERVER));
        Arc::clone(view.settings(key.namespace))
    });
    let Some(mut planner) = GroupPlanner::new(group, &settings) else {
        return Ok(Action::requeue(FAST_POLL_INTERVAL));
    };
    let mut servers = reconcile_key_servers(state, &mut planner, group_state).await;
    if let Err(error) = check_enrolment_config_map(state, key.namespace) {
        record_error(&mut planner, &error);
    }
    planner.ca_validity = fetch_ca_validity(state, group, group_state).await;
    let desired = reader.read(|view| planner.plan_policy(view, &mut group_state.memory));
    let mut synced = SyncOutcome::default();
    if !planner.is_paused {
        if let Err(error) = links::reconcile(context, group, &mut planner.link_certificates).await {
            planner.record_transient_error(error.to_string());
        }
        let result =
            admin_sync::sync_group(state, group, &desired, &mut servers, group_state, &mut synced);
        if let Err(error) = result.await {
            planner.record_transient_error(error.to_string());
        }
    }
    if state.member_lists.update(key.namespace, key.name, synced.rows.clone()) {
        let members = context.cache.members.list(|member| GroupKey::from_member(member) == key);
        state.queues.members.push_all(members);
    }
    let GroupPlan { status, requeue } = reader.read(|view| {
        context.with_topic(key, |topic| {
            let memory = &mut group_state.memory;
            planner.plan_status(view, topic, &desired, &servers.set, synced, memory)
        })
    });
    let previous = group.status.as_ref();
    if status::write_if_changed(context, group, previous, &status, "GetVpnGroup").await? {
        let previous = previous.cloned().unwrap_or_default();
        state.publish_events(group, build_status_change_events(&previous, &status)).await;
    }
    match requeue {
        Requeue::After(interval) => Ok(Action::requeue(with_jitter(interval))),
        Requeue::Transient(message) => Err(Error::Transient(message)),
        Requeue::Stalled(message) => Err(Error::Stalled(message)),
    }
}

async fn reconcile_key_servers(
    state: &ControllerState,
    planner: &mut GroupPlanner<'_>,
    group_state: &mut CachedGroupState,
) -> KeyServerSetState {
    let group = planner.group;
    let mut servers = KeyServerSetState::default();
    let reconciled = match planner.key_servers() {
        KeyServers::None => Ok(()),
        KeyServers::Own { guests } => {
            let is_paused = planner.is_paused;
            key_server_set::reconcile(state, group, &guests, is_paused, &mut servers, group_state)
                .await
        }
        KeyServers::OfGroup(host) => {
            key_server_set::fetch_key_server_state(state, group, &host, &mut servers)
                .await
                .map_err(KeyServerSetError::Failed)
        }
    };
    match reconciled {
        Ok(()) => {}
        Err(KeyServerSetError::Rejected(rejection)) => planner.record_rejection(rejection),
        Err(KeyServerSetError::Failed(error)) => record_error(planner, &error),
    }
    servers
}

/// Keeps the last result while the CAs cannot be read.
async fn fetch_ca_validity(
    state: &ControllerState,
    group: &GetVpnGroup,
    group_state: &mut CachedGroupState,
) -> Option<CaValidity> {
    if group.spec.external_key_servers.is_some() {
        return None;
    }
    let certificate = group.spec.authentication.certificate.as_ref();
    let may_change = certificate.is_some_and(|source| source.ca_secret_ref.is_some())
        || group.status.iter().any(|status| {
            let mut problems = status.health.iter().flat_map(|health| &health.problems);
            problems.any(|problem| problem.deadline_time.is_some())
        });
    let interval = if may_change { POLL_INTERVAL } else { OWN_CA_CHECK_INTERVAL };
    let now = runtime::clock::now();
    if group_state.ca_validity.is_none_or(|(_, read_at)| now >= read_at + interval) {
        let key = GroupKey::from_group(group);
        if let Ok(issuers) = state.context.ca_store.ike_issuers(key.namespace, key.name).await {
            group_state.ca_validity = issuers.newest_validity().map(|validity| (validity, now));
        }
    }
    Some(group_state.ca_validity?.0)
}

fn record_error(planner: &mut GroupPlanner<'_>, error: &Error) {
    match error.stalled_reason() {
        Some(reason) => planner.record_failure(reason, error.to_string()),
        None => planner.record_transient_error(error.to_string()),
    }
}

/// Fails if an unrelated ConfigMap has the name of the one from which sidecars read the operator's
/// address.
fn check_enrolment_config_map(state: &ControllerState, namespace: &str) -> Result<(), Error> {
    let injected = || ca_bundle::namespaces_needing_config_map(&state.context);
    if state.applier.has_name_conflict("ConfigMap", namespace, ENROLMENT_CONFIG_MAP)
        && injected().iter().any(|other| other == namespace)
    {
        return Err(Error::NameConflict(vec![ConflictingObject {
            kind: "ConfigMap".to_owned(),
            name: ENROLMENT_CONFIG_MAP.to_owned(),
            group: None,
        }]));
    }
    Ok(())
}
