//! Reconciles the StatefulSet of a group's key servers and its supporting objects, one rollout step
//! at a time.

use std::time::Duration;

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::DeleteParams;
use kube::{Api, Client, ResourceExt};
use operator_core::fingerprint;
use operator_core::key_server::build::{self, objects, with_claims_of, with_replicas};
use operator_core::key_server::inputs::Inputs;
use operator_core::key_server::observed::Observed;
use operator_core::key_server::ownership::{Foreign, is_claim_of};
use operator_core::key_server::rollout::{Goal, Plan, Step, Waiting, plan};
use operator_core::key_server::status::was_formed;
use operator_core::key_server::storage::{self, StorageStep};
use operator_core::names;
use serde_json::json;

use super::admission::{self, Fault};
use crate::apply::aside;
use crate::controllers::shared_state::{Memory, Worker};
use crate::error::{Asking as _, Doing as _, Error, GROW};
use crate::fetch;
use crate::key_server_client::Dialled;
use crate::kube_requests;
use crate::metrics::StepLabel;

/// Interval for rechecking the key servers' Secrets when their inputs have not changed.
const SECRETS: Duration = Duration::from_secs(300);
/// Interval for rechecking Secrets while a key server is not ready, since its pod may be waiting
/// for a deleted Secret.
const SECRETS_AWAITED: Duration = Duration::from_secs(5);
/// Time without a primary after which the key servers are assumed to be unable to elect one.
const PATIENCE: Duration = Duration::from_secs(60);

/// The observed state of a group's key servers and the progress of their rollout.
#[derive(Default)]
pub(super) struct SetState {
    pub(super) observed: Observed,
    /// Admin API client; `None` until the group's CAs exist.
    pub(super) dialled: Option<Dialled>,
    /// The current rollout step; `None` if the key servers belong to another group.
    pub(super) step: Option<Step>,
    /// Names of the PVCs whose volumes are still being expanded.
    pub(super) growing: Vec<String>,
    /// Tolerated violations of the admission policy, as pairs of object name and message.
    pub(super) remarks: Vec<(String, String)>,
}

/// Reads the state of the key servers of `host` into `set_state`. Partial results remain there on
/// error.
pub(super) async fn observe(
    worker: &Worker,
    namespace: &str,
    host: &str,
    state: &mut SetState,
) -> Result<(), Error> {
    state.observed = fetch::observed(&worker.context.stores, namespace, host);
    let dialled = worker.key_servers.of(namespace, host).await?;
    state.observed.servers = dialled.statuses(&state.observed.pods).await;
    state.dialled = Some(dialled);
    Ok(())
}

/// Performs one rollout step on the key servers of `host`, which `guests` share. The observed state
/// remains in `set_state` on error.
pub(super) async fn reconcile(
    worker: &Worker,
    host: &GetVpnGroup,
    guests: &[&GetVpnGroup],
    paused: bool,
    state: &mut SetState,
    memory: &mut Memory,
) -> Result<(), Fault> {
    let (namespace, group) = (host.namespace().unwrap_or_default(), host.name_any());
    // Observe first, so that running key servers appear in the status and receive their policy even
    // if a later step fails.
    let seen = observe(worker, &namespace, &group, state).await;
    let inputs = Inputs::new(host, guests, &worker.defaults).map_err(Fault::Rejected)?;
    if paused {
        return seen.map_err(Fault::Error);
    }
    state.remarks = admission::validate(worker, host, &inputs).await?;
    let calm = state.observed.ready() >= inputs.replicas;
    let period = if calm { SECRETS } else { SECRETS_AWAITED };
    let mut foreign = secrets(worker, &inputs, &state.observed, period, memory).await?;
    let objects = objects(&inputs);
    apply_owned(worker, &objects, &mut foreign).await?;
    if seen.is_err() {
        // Observe again, because the CAs of a new group were only just created.
        observe(worker, &namespace, &group, state).await?;
    }
    if !foreign.iter().all(Foreign::is_dispensable) {
        // Stop before the StatefulSet, because a new pod would use a third-party object. Running
        // key servers are unaffected.
        return Err(Error::Foreign(foreign).into());
    }
    let mut goal = goal(host, &inputs, &state.observed, memory);
    goal.kept = kept(worker, host, &goal, &state.observed).await?;
    let mut next = plan(&group, &goal, &state.observed);
    if changes(&next.step) {
        // Plan again from live data, so that a stale cache never causes a key server to be removed.
        let mut fresh = fetch::observed_now(&worker.context.client, &namespace, &group).await?;
        if let Some(dialled) = &state.dialled {
            fresh.servers = dialled.statuses(&fresh.pods).await;
        }
        state.observed = fresh;
        goal.kept = kept(worker, host, &goal, &state.observed).await?;
        next = plan(&group, &goal, &state.observed);
    }
    state.step = Some(next.step.clone());
    let grown = match volumes(&worker.context.client, &inputs, state, memory).await? {
        StorageStep::Rest | StorageStep::Wait => Ok(()),
        StorageStep::Grow(claims) => grow(worker, &inputs, &claims).await,
        StorageStep::Recreate if next.replicas == inputs.replicas => {
            state.step = Some(Step::Wait(Waiting::StatefulSet));
            let set = state.observed.set.as_ref();
            let uid = set.map(|set| set.uid.clone()).unwrap_or_default();
            return recreate(worker, &inputs, uid).await.map_err(Fault::Error);
        }
        // Defer recreation during a scale-down. A new StatefulSet would stop all surplus key
        // servers at once instead of one by one.
        StorageStep::Recreate => Ok(()),
    };
    let applied = stateful_set(worker, &inputs, objects.stateful_set, &next).await;
    aside(&mut foreign, applied)?;
    execute_step(worker, &inputs, state, &next.step).await?;
    // Return a volume expansion error only now, so that it does not block the other steps.
    grown?;
    if foreign.is_empty() {
        Ok(())
    } else {
        Err(Error::Foreign(foreign).into())
    }
}

/// Reconciles the key servers' Secrets if their inputs changed or `check_interval` has elapsed.
/// Returns the third-party Secrets with conflicting names.
async fn secrets(
    worker: &Worker,
    inputs: &Inputs,
    observed: &Observed,
    period: Duration,
    memory: &mut Memory,
) -> Result<Vec<Foreign>, Error> {
    let present = runtime::clock::now();
    // Track the version of the pre-shared key Secret. Users edit it without changing the group, and
    // new pods use the new key immediately.
    let keys = match &inputs.pre_shared_keys {
        Some(name) => worker.secrets.version(&inputs.namespace, name).await?,
        None => None,
    };
    let know_readers = observed.know_readers();
    let wanted = fingerprint::of(&format!("{inputs:?} {keys:?} {know_readers}"));
    let fresh = memory
        .secrets_checked
        .is_some_and(|checked| present.duration_since(checked) < period);
    if fresh && memory.secrets_for == wanted {
        return Ok(Vec::new());
    }
    let foreign = worker.secrets.ensure(inputs, know_readers).await?;
    // After a name conflict, recheck on every reconcile, because no watch event signals that it was
    // resolved.
    memory.secrets_checked = foreign.is_empty().then_some(present);
    memory.secrets_for = wanted;
    Ok(foreign)
}

/// Applies the key servers' supporting objects, but not the StatefulSet. Name conflicts are
/// appended to `conflicts`.
async fn apply_owned(
    worker: &Worker,
    objects: &build::Objects,
    foreign: &mut Vec<Foreign>,
) -> Result<(), Error> {
    let owned = &worker.context.stores.owned;
    macro_rules! ensure {
        ($object:expr, $store:expr) => {
            aside(
                foreign,
                worker.applier.ensure_watched(&$object, &$store).await,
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

fn goal(host: &GetVpnGroup, inputs: &Inputs, observed: &Observed, memory: &mut Memory) -> Goal {
    let present = runtime::clock::now();
    if observed.primary().is_some() {
        memory.leaderless_since = None;
    } else {
        memory.leaderless_since.get_or_insert(present);
    }
    Goal {
        replicas: inputs.replicas,
        template_hash: build::template_hash(inputs),
        formed: host.status.as_ref().is_some_and(was_formed),
        kept: 0,
        leaderless: memory
            .leaderless_since
            .is_some_and(|since| present.duration_since(since) >= PATIENCE),
    }
}

/// Computes [`Goal::kept`] from the existing PVCs. The PVCs are read only if the cluster may shrink
/// and they are the only record of how many Raft voters it had.
async fn kept(
    worker: &Worker,
    host: &GetVpnGroup,
    goal: &Goal,
    observed: &Observed,
) -> Result<usize, Error> {
    let made_before = match &observed.set {
        Some(set) if goal.formed || set.replicas <= goal.replicas => return Ok(0),
        None if goal.formed => None,
        // Count only volumes left by an earlier group with the same name. This group's own volumes
        // have no state yet.
        _ => host.creation_timestamp(),
    };
    let (namespace, group) = (host.namespace().unwrap_or_default(), host.name_any());
    let client = &worker.context.client;
    fetch::kept_volumes(client, &namespace, &group, made_before.as_ref()).await
}

/// Returns whether the step transfers leadership, or removes or replaces a key server.
const fn changes(step: &Step) -> bool {
    matches!(
        step,
        Step::HandOver(_) | Step::Remove(_) | Step::Replace { .. }
    )
}

/// Returns the next step of a volume resize, and records the PVCs that are still expanding in
/// `set_state`.
async fn volumes(
    client: &Client,
    inputs: &Inputs,
    state: &mut SetState,
    memory: &mut Memory,
) -> Result<StorageStep, Error> {
    let size = &inputs.key_servers.storage.size;
    let Some(set) = &state.observed.set else {
        return Ok(StorageStep::Rest);
    };
    // A StatefulSet with the desired size may have adopted smaller PVCs from an earlier group with
    // the same name. It never creates PVCs of another size itself. So once all PVCs match, skip the
    // check until the StatefulSet is replaced or the desired size changes.
    let wanted = Some((set.uid.clone(), size.clone()));
    if memory.volumes_for == wanted {
        return Ok(StorageStep::Rest);
    }
    let claims = fetch::claims(client, &inputs.namespace, &inputs.group).await?;
    let step = storage::step(size, &claims, Some(set));
    if step == StorageStep::Rest {
        memory.volumes_for = wanted;
    } else {
        state.growing = storage::growing(size, &claims).map(str::to_owned).collect();
    }
    Ok(step)
}

async fn grow(worker: &Worker, inputs: &Inputs, claims: &[String]) -> Result<(), Error> {
    let (namespace, size) = (&inputs.namespace, &inputs.key_servers.storage.size);
    let api: Api<PersistentVolumeClaim> = Api::namespaced(worker.context.client.clone(), namespace);
    for name in claims {
        let what = || format!("{GROW} {namespace}/{name} to {size}");
        let found = api.get_metadata_opt(name).await.doing(what)?;
        // Check ownership again, because an unrelated PVC may have taken the name.
        let Some(claim) = found.filter(|it| is_claim_of(&inputs.group, &it.metadata)) else {
            continue;
        };
        let patch = json!({
            "metadata": { "resourceVersion": claim.metadata.resource_version },
            "spec": { "resources": { "requests": { "storage": size } } },
        });
        kube_requests::merge(&api, name, patch).await.doing(what)?;
        tracing::info!(namespace, claim = name, size, "expanding a volume");
    }
    Ok(())
}

/// Deletes the StatefulSet and orphans its pods. A later reconcile recreates it with larger
/// volumes.
async fn recreate(worker: &Worker, inputs: &Inputs, uid: String) -> Result<(), Error> {
    let (namespace, name) = (&inputs.namespace, names::key_servers(&inputs.group));
    let api: Api<StatefulSet> = Api::namespaced(worker.context.client.clone(), namespace);
    let deleted = kube_requests::delete(&api, &name, Some(uid), DeleteParams::orphan()).await;
    deleted.doing(|| format!("delete StatefulSet {namespace}/{name} to recreate it"))
}

async fn stateful_set(
    worker: &Worker,
    inputs: &Inputs,
    mut wanted: StatefulSet,
    next: &Plan,
) -> Result<(), Error> {
    let store = &worker.context.stores.sets;
    let present = store.get(&inputs.namespace, &wanted.name_any());
    if let Some(present) = &present {
        if present.metadata.deletion_timestamp.is_some() {
            // Wait for the deletion to finish before recreating the StatefulSet.
            return Ok(());
        }
        wanted = with_claims_of(wanted, present);
    }
    let replicas = present
        .as_ref()
        .and_then(|present| present.spec.as_ref()?.replicas);
    let before = usize::try_from(replicas.unwrap_or(0)).unwrap_or(0);
    // Check for third-party PVCs first. A new key server would use any PVC with the expected name,
    // and that PVC would be deleted with it.
    let (client, new) = (&worker.context.client, before..next.replicas);
    fetch::claims_are_free(client, &inputs.namespace, &inputs.group, new).await?;
    let wanted = with_replicas(wanted, next.replicas);
    let present = present.as_deref().map(|set| &set.metadata);
    worker.applier.ensure(&wanted, present).await.map(drop)
}

async fn execute_step(
    worker: &Worker,
    inputs: &Inputs,
    state: &SetState,
    step: &Step,
) -> Result<(), Error> {
    let label = match step {
        Step::Rest | Step::Wait(_) => return Ok(()),
        Step::HandOver(_) => "HandOver",
        Step::Remove(_) => "Remove",
        Step::Replace { .. } => "Replace",
    };
    let (namespace, group) = (&inputs.namespace, &inputs.group);
    tracing::info!(namespace, group, step = ?step, "rolling out key servers");
    match step {
        Step::Rest | Step::Wait(_) => {}
        Step::HandOver(_) | Step::Remove(_) => {
            let dialled = state.dialled.as_ref();
            let Some((_, client)) = dialled.and_then(|it| it.primary(&state.observed)) else {
                return Ok(());
            };
            if let Step::Remove(ordinal) = step {
                let name = names::pod(group, *ordinal);
                let removed = client.remove_peer(&name).await;
                removed.asking(&format!("remove key server {name} from the Raft cluster"))?;
            } else {
                client
                    .step_down()
                    .await
                    .asking("transfer Raft leadership")?;
            }
        }
        Step::Replace { ordinal, uid } => {
            let name = names::pod(group, *ordinal);
            let pods: Api<Pod> = Api::namespaced(worker.context.client.clone(), namespace);
            let deleted =
                kube_requests::delete(&pods, &name, Some(uid.clone()), DeleteParams::default())
                    .await;
            deleted.doing(|| format!("replace pod {namespace}/{name}"))?;
        }
    }
    let steps = &worker.context.metrics.steps;
    steps.get_or_create(&StepLabel { step: label }).inc();
    Ok(())
}

#[cfg(test)]
mod tests;
