//! Reconciles the StatefulSet of a group's key servers and its supporting objects, one rollout step
//! at a time.

mod recovery;

use std::pin::pin;
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, StorageType};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::DeleteParams;
use kube::{Api, Client, ResourceExt};
use operator_core::cluster::group::KeyServerSet;
use operator_core::cluster::links::find_access;
use operator_core::key_server::build::{
    self, build_objects, with_existing_volume_claim_templates, with_replicas,
};
use operator_core::key_server::inputs::KeyServerInputs;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::key_server::ownership::{ConflictingObject, is_key_server_pvc};
use operator_core::key_server::rollout::{
    RolloutGoal, RolloutPlan, RolloutStep, WaitReason, plan_rollout,
};
use operator_core::key_server::status::{CONDITION_KEY_SERVERS_AVAILABLE, was_bootstrapped};
use operator_core::key_server::storage::{self, VolumeExpansionStep};
use operator_core::objects::conditions::is_condition_true;
use operator_core::objects::fingerprint;
use operator_core::objects::names;
use serde_json::json;

use super::admission::{self, KeyServerSetError};
use crate::cache::fetch;
use crate::controllers::shared_state::{CachedGroupState, ControllerState};
use crate::error::{AdminResultExt as _, Error, KubeResultExt as _, PVC_EXPANSION_ERROR_PREFIX};
use crate::k8s::apply::collect_name_conflicts;
use crate::k8s::kube_requests;
use crate::key_server_client::KeyServerClient;
use crate::metrics::RolloutStepLabel;

/// Interval between periodic checks of the key servers' Secrets. A settings change triggers an
/// immediate check.
const SECRET_CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Interval for a group with its own CA, whose renewal takes several timed steps.
const CA_SECRET_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Shorter interval for checking Secrets while a key server is not ready. The pod may be stuck
/// because a Secret was deleted.
const FAST_SECRET_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum wait for a Raft leader election. After this time, the operator assumes that the key
/// servers cannot elect a leader.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long key servers that just had a primary may be without one before the status says so.
const ELECTION_GRACE: Duration = Duration::from_secs(10);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The observed state of a group's key servers and the progress of their rollout.
#[derive(Default)]
pub(super) struct KeyServerSetState {
    pub(super) set: KeyServerSet,
    /// Admin API client; `None` until the group's CAs exist.
    pub(super) client: Option<KeyServerClient>,
}

/// Fetches the current state of a group's key servers. `host` names the group that owns them.
///
/// Writes the results to `set_state`, which keeps partial results on error.
pub(super) async fn fetch_key_server_state(
    state: &ControllerState,
    group: &GetVpnGroup,
    host: &str,
    set_state: &mut KeyServerSetState,
) -> Result<(), Error> {
    let namespace = group.namespace().unwrap_or_default();
    let cached = || fetch::cached_key_servers(&state.context.cache, &namespace, host);
    set_state.set.observed = cached();
    let admin_client = state.key_servers.client_for_group(&namespace, host).await?;
    let observe = || async {
        let mut observed = cached();
        observed.servers = admin_client.fetch_statuses(&observed.pods).await;
        observed
    };
    set_state.set.observed = observe_past_election(group, observe).await;
    set_state.set.is_queried = true;
    set_state.client = Some(admin_client);
    Ok(())
}

/// Observes again while a primary that the status still names is missing. An election, a transfer
/// of leadership or one slow answer is not a lost quorum.
async fn observe_past_election<F: Future<Output = ObservedKeyServers>>(
    group: &GetVpnGroup,
    observe: impl Fn() -> F,
) -> ObservedKeyServers {
    let had_primary = group.status.as_ref().is_some_and(|status| {
        is_condition_true(&status.conditions, CONDITION_KEY_SERVERS_AVAILABLE)
    });
    let mut grace = pin!(tokio::time::sleep(ELECTION_GRACE));
    loop {
        let observed = observe().await;
        if !had_primary || observed.primary().is_some() {
            return observed;
        }
        tokio::select! {
            biased;
            () = &mut grace => return observed,
            () = tokio::time::sleep(ELECTION_POLL_INTERVAL) => {}
        }
    }
}

/// Performs one rollout step on a group's key servers.
///
/// `owner` is the group that owns the key servers. `sharing_groups` lists the other groups on these
/// key servers. The observed state is written to `set_state`, even on error.
pub(super) async fn reconcile(
    state: &ControllerState,
    owner: &GetVpnGroup,
    sharing_groups: &[&GetVpnGroup],
    paused: bool,
    set_state: &mut KeyServerSetState,
    group_state: &mut CachedGroupState,
) -> Result<(), KeyServerSetError> {
    let namespace = owner.namespace().unwrap_or_default();
    let group = owner.name_any();
    state.admission.check_namespace(owner).map_err(KeyServerSetError::Rejected)?;
    // Fetch the key servers' state first, so that a later failure does not block the status update
    // or the policy push.
    let observe_result = fetch_key_server_state(state, owner, &group, set_state).await;
    let mut inputs = KeyServerInputs::new(owner, sharing_groups, &state.defaults)
        .map_err(KeyServerSetError::Rejected)?;
    if let Some(access) = state.context.cache.index.read(|view| find_access(view, owner)) {
        inputs.linked_cas = access.ca_bundle;
    }
    // The CRD of an earlier release removes the field, but a StatefulSet cannot gain claims.
    if set_state.set.observed.set.as_ref().is_some_and(|set| set.storage_size.is_none()) {
        inputs.key_servers.storage.kind = Some(StorageType::EmptyDir);
    }
    if paused {
        return observe_result.map_err(KeyServerSetError::Failed);
    }
    set_state.set.admission_warnings =
        admission::check_key_server_restrictions(state, owner, &inputs).await?;
    let all_ready = set_state.set.observed.ready_count() >= inputs.replicas;
    let check_interval = match (all_ready, inputs.ca_secrets.is_empty()) {
        (false, _) => FAST_SECRET_CHECK_INTERVAL,
        (true, false) => CA_SECRET_CHECK_INTERVAL,
        (true, true) => SECRET_CHECK_INTERVAL,
    };
    let mut conflicts =
        reconcile_secrets(state, &inputs, &set_state.set.observed, check_interval, group_state)
            .await?;
    let objects = build_objects(&inputs);
    apply_supporting_objects(state, &objects, &mut conflicts).await?;
    if observe_result.is_err() {
        // Query the key servers again. For a new group, the first attempt fails because the group's
        // CAs do not exist yet.
        fetch_key_server_state(state, owner, &group, set_state).await?;
    }
    if !conflicts.iter().all(ConflictingObject::affects_only_optional_object) {
        // Do not apply the StatefulSet if an unrelated object has taken a name that the key servers
        // need. New pods would use that object. Running key servers are unaffected.
        return Err(Error::NameConflict(conflicts).into());
    }
    let mut goal = build_rollout_goal(owner, &inputs, &set_state.set.observed, group_state);
    if inputs.key_servers.storage.is_empty_dir() {
        recovery::recover_lost_majority(state, &inputs, &goal, set_state).await?;
    }
    goal.retained_replicas =
        count_retained_volumes(state, owner, &goal, &set_state.set.observed).await?;
    let mut next = plan_rollout(&group, &goal, &set_state.set.observed);
    if is_disruptive_rollout_step(&next.step) {
        // Recompute the rollout step with fresh data from the API server. A stale cache must never
        // cause the removal of a key server.
        let mut fresh =
            fetch::fetch_live_key_servers(&state.context.client, &namespace, &group).await?;
        if let Some(admin_client) = &set_state.client {
            fresh.servers = admin_client.fetch_statuses(&fresh.pods).await;
        }
        set_state.set.observed = fresh;
        goal.retained_replicas =
            count_retained_volumes(state, owner, &goal, &set_state.set.observed).await?;
        next = plan_rollout(&group, &goal, &set_state.set.observed);
    }
    set_state.set.step = Some(next.step.clone());
    let expand_result = match plan_volume_expansion(
        &state.context.client,
        &inputs,
        set_state,
        group_state,
    )
    .await?
    {
        VolumeExpansionStep::Done | VolumeExpansionStep::Wait => Ok(()),
        VolumeExpansionStep::Expand(claims) => expand_volumes(state, &inputs, &claims).await,
        VolumeExpansionStep::Recreate if next.replicas == inputs.replicas => {
            set_state.set.step = Some(RolloutStep::Wait(WaitReason::StatefulSet));
            let set = set_state.set.observed.set.as_ref();
            let uid = set.map(|set| set.uid.clone()).unwrap_or_default();
            return delete_stateful_set_keeping_pods(state, &inputs, uid)
                .await
                .map_err(KeyServerSetError::Failed);
        }
        // A volume resize must recreate the StatefulSet. Doing that during a scale-down would stop
        // all surplus key servers at once, so wait for the scale-down to finish.
        VolumeExpansionStep::Recreate => Ok(()),
    };
    let applied = apply_stateful_set(state, &inputs, objects.stateful_set, &next).await;
    collect_name_conflicts(&mut conflicts, applied)?;
    execute_rollout_step(state, &inputs, set_state, &next.step).await?;
    // Return any volume expansion error last, so that the error does not block the rollout.
    expand_result?;
    if conflicts.is_empty() { Ok(()) } else { Err(Error::NameConflict(conflicts).into()) }
}

/// Reconciles the key servers' Secrets if their settings changed or `check_interval` has elapsed.
///
/// Returns the name conflicts with Secrets that the operator does not own.
async fn reconcile_secrets(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    observed: &ObservedKeyServers,
    check_interval: Duration,
    group_state: &mut CachedGroupState,
) -> Result<Vec<ConflictingObject>, Error> {
    let now = runtime::clock::now();
    // Users can edit the pre-shared key Secret without changing the group, and new pods use the new
    // key immediately. Track the Secret's `resourceVersion`, so that such an edit also updates the
    // key servers' Secrets.
    let psk_version = match &inputs.pre_shared_keys {
        Some(name) => state.secrets.fetch_resource_version(&inputs.namespace, name).await?,
        None => None,
    };
    let supports_readers = observed.all_support_read_only_clients();
    let inputs_fingerprint =
        fingerprint::hash_hex(&format!("{inputs:?} {psk_version:?} {supports_readers}"));
    let fresh = group_state
        .secrets_checked_at
        .is_some_and(|checked| now.duration_since(checked) < check_interval);
    if fresh && group_state.secrets_fingerprint == inputs_fingerprint {
        return Ok(Vec::new());
    }
    let conflicts = state.secrets.reconcile_key_server_secrets(inputs, supports_readers).await?;
    // If an unrelated Secret has taken a required name, check again in the next reconcile. No watch
    // event reports when the name becomes free.
    group_state.secrets_checked_at = conflicts.is_empty().then_some(now);
    group_state.secrets_fingerprint = inputs_fingerprint;
    Ok(conflicts)
}

/// Applies the key servers' supporting objects, but not the StatefulSet. Name conflicts are
/// appended to `conflicts`.
async fn apply_supporting_objects(
    state: &ControllerState,
    objects: &build::KeyServerObjects,
    conflicts: &mut Vec<ConflictingObject>,
) -> Result<(), Error> {
    let owned = &state.context.cache.owned;
    macro_rules! ensure {
        ($object:expr, $store:expr) => {
            collect_name_conflicts(
                conflicts,
                state.applier.apply_with_cached_metadata(&$object, &$store).await,
            )?
        };
    }
    ensure!(objects.service_account, owned.service_accounts);
    ensure!(objects.config_map, owned.config_maps);
    ensure!(objects.peers, owned.services);
    ensure!(objects.register, owned.services);
    ensure!(objects.disruption_budget, owned.disruption_budgets);
    ensure!(objects.network_policy, owned.network_policies);
    Ok(())
}

fn build_rollout_goal(
    host: &GetVpnGroup,
    inputs: &KeyServerInputs,
    observed: &ObservedKeyServers,
    group_state: &mut CachedGroupState,
) -> RolloutGoal {
    let now = runtime::clock::now();
    if observed.primary().is_some() {
        group_state.leaderless_since = None;
    } else {
        group_state.leaderless_since.get_or_insert(now);
    }
    RolloutGoal {
        replicas: inputs.replicas,
        template_hash: build::template_hash(inputs),
        bootstrapped: host.status.as_ref().is_some_and(was_bootstrapped),
        retained_replicas: 0,
        leaderless: group_state
            .leaderless_since
            .is_some_and(|since| now.duration_since(since) >= LEADERLESS_TIMEOUT),
    }
}

/// Infers the previous number of key servers from the PVCs that they left behind. See
/// [`RolloutGoal::retained_replicas`].
///
/// Returns 0 if the number is not needed: the Raft cluster's size is known, or there is no
/// scale-down.
async fn count_retained_volumes(
    state: &ControllerState,
    host: &GetVpnGroup,
    goal: &RolloutGoal,
    observed: &ObservedKeyServers,
) -> Result<usize, Error> {
    let created_before = match &observed.set {
        Some(set) if goal.bootstrapped || set.replicas <= goal.replicas => return Ok(0),
        None if goal.bootstrapped => None,
        // Count only the volumes that are older than this group. A deleted group with the same name
        // left them behind. Newer volumes hold no Raft state yet.
        _ => host.creation_timestamp(),
    };
    let namespace = host.namespace().unwrap_or_default();
    let group = host.name_any();
    let client = &state.context.client;
    fetch::infer_replicas_from_volumes(client, &namespace, &group, created_before.as_ref()).await
}

/// Returns whether the step transfers leadership, or removes or replaces a key server.
const fn is_disruptive_rollout_step(step: &RolloutStep) -> bool {
    matches!(
        step,
        RolloutStep::TransferLeadership(_) | RolloutStep::Remove(_) | RolloutStep::Replace { .. }
    )
}

/// Returns the next step of a volume resize, and records the PVCs that are still expanding in
/// `set_state`.
async fn plan_volume_expansion(
    client: &Client,
    inputs: &KeyServerInputs,
    set_state: &mut KeyServerSetState,
    group_state: &mut CachedGroupState,
) -> Result<VolumeExpansionStep, Error> {
    let size = &inputs.key_servers.storage.size;
    let set = set_state.set.observed.set.as_ref();
    let Some(set) = set.filter(|set| set.storage_size.is_some()) else {
        return Ok(VolumeExpansionStep::Done);
    };
    // A StatefulSet creates new PVCs with the right size, but it may also adopt smaller PVCs from a
    // deleted group with the same name. The PVC sizes therefore need checking. One successful check
    // is enough until the StatefulSet is replaced or the requested size changes.
    let desired = Some((set.uid.clone(), size.clone()));
    if group_state.verified_storage == desired {
        return Ok(VolumeExpansionStep::Done);
    }
    let claims = fetch::fetch_volume_claims(client, &inputs.namespace, &inputs.group).await?;
    let step = storage::next_expansion_step(size, &claims, Some(set));
    if step == VolumeExpansionStep::Done {
        group_state.verified_storage = desired;
    } else {
        set_state.set.expanding_claims =
            storage::find_undersized_claims(size, &claims).map(str::to_owned).collect();
    }
    Ok(step)
}

async fn expand_volumes(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    claims: &[String],
) -> Result<(), Error> {
    let namespace = &inputs.namespace;
    let size = &inputs.key_servers.storage.size;
    let api: Api<PersistentVolumeClaim> = Api::namespaced(state.context.client.clone(), namespace);
    for name in claims {
        let operation = || format!("{PVC_EXPANSION_ERROR_PREFIX} {namespace}/{name} to {size}");
        let found = api.get_metadata_opt(name).await.api_context(operation)?;
        // Skip the PVC if it does not belong to a key server. An unrelated PVC may have replaced it
        // since the last check.
        let Some(claim) = found.filter(|it| is_key_server_pvc(&inputs.group, &it.metadata)) else {
            continue;
        };
        let patch = json!({
            "metadata": { "resourceVersion": claim.metadata.resource_version },
            "spec": { "resources": { "requests": { "storage": size } } },
        });
        kube_requests::merge_patch(&api, name, patch).await.api_context(operation)?;
        tracing::info!(namespace, claim = name, size, "expanding a volume");
    }
    Ok(())
}

/// Deletes the StatefulSet and orphans its pods. A later reconcile recreates it with larger
/// volumes.
async fn delete_stateful_set_keeping_pods(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    uid: String,
) -> Result<(), Error> {
    let namespace = &inputs.namespace;
    let name = names::key_server_set_name(&inputs.group);
    let api: Api<StatefulSet> = Api::namespaced(state.context.client.clone(), namespace);
    let deleted = kube_requests::delete(&api, &name, Some(uid), DeleteParams::orphan()).await;
    deleted.api_context(|| format!("delete StatefulSet {namespace}/{name} to recreate it"))
}

async fn apply_stateful_set(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    mut desired: StatefulSet,
    next: &RolloutPlan,
) -> Result<(), Error> {
    let store = &state.context.cache.stateful_sets;
    let existing = store.get(&inputs.namespace, &desired.name_any());
    if let Some(existing) = &existing {
        if existing.metadata.deletion_timestamp.is_some() {
            // Wait for the deletion to finish before recreating the StatefulSet.
            return Ok(());
        }
        desired = with_existing_volume_claim_templates(desired, existing);
    }
    let replicas = existing.as_ref().and_then(|existing| existing.spec.as_ref()?.replicas);
    let current_replicas = usize::try_from(replicas.unwrap_or(0)).unwrap_or(0);
    // Before scaling up, check that unrelated PVCs do not already use the new PVC names. A key
    // server would mount such a PVC, and Kubernetes would later delete the PVC with the key server.
    let client = &state.context.client;
    let new_ordinals = current_replicas..next.replicas;
    fetch::check_pvc_ownership(client, &inputs.namespace, &inputs.group, new_ordinals).await?;
    let desired = with_replicas(desired, next.replicas);
    let existing = existing.as_deref().map(|set| &set.metadata);
    state.applier.apply_if_changed(&desired, existing).await.map(drop)
}

async fn execute_rollout_step(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    set_state: &KeyServerSetState,
    step: &RolloutStep,
) -> Result<(), Error> {
    let label = match step {
        RolloutStep::Done | RolloutStep::Wait(_) => return Ok(()),
        RolloutStep::TransferLeadership(_) => "HandOver",
        RolloutStep::Remove(_) => "Remove",
        RolloutStep::Replace { .. } => "Replace",
    };
    let namespace = &inputs.namespace;
    let group = &inputs.group;
    tracing::info!(namespace, group, ?step, "rolling out key servers");
    match step {
        RolloutStep::Done | RolloutStep::Wait(_) => {}
        RolloutStep::TransferLeadership(_) | RolloutStep::Remove(_) => {
            let admin_client = set_state.client.as_ref();
            let Some((_, client)) =
                admin_client.and_then(|it| it.client_for_primary(&set_state.set.observed))
            else {
                return Ok(());
            };
            if let RolloutStep::Remove(ordinal) = step {
                let name = names::key_server_pod_name(group, *ordinal);
                let removed = client.remove_peer(&name).await;
                removed
                    .admin_context(&format!("remove key server {name} from the Raft cluster"))?;
            } else {
                client.step_down().await.admin_context("transfer Raft leadership")?;
            }
        }
        RolloutStep::Replace { ordinal, uid } => {
            delete_pod(state, inputs, *ordinal, uid).await?;
        }
    }
    let steps = &state.context.metrics.rollout_steps;
    steps.get_or_create(&RolloutStepLabel { step: label }).inc();
    Ok(())
}

async fn delete_pod(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    ordinal: usize,
    uid: &str,
) -> Result<(), Error> {
    let namespace = &inputs.namespace;
    let name = names::key_server_pod_name(&inputs.group, ordinal);
    let pods: Api<Pod> = Api::namespaced(state.context.client.clone(), namespace);
    let deleted =
        kube_requests::delete(&pods, &name, Some(uid.to_owned()), DeleteParams::default()).await;
    deleted.api_context(|| format!("replace pod {namespace}/{name}"))
}

#[cfg(test)]
mod tests;
