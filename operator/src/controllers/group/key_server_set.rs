//! The StatefulSet of a group's key servers and everything around it, one step at a time.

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
use crate::api;
use crate::apply::aside;
use crate::controllers::worker::{Memory, Worker};
use crate::error::{Asking as _, Doing as _, Error, GROW};
use crate::fetch;
use crate::key_servers::Dialled;
use crate::metrics::StepLabel;

/// How often Secrets are looked at when nothing about them changed.
const SECRETS: Duration = Duration::from_secs(300);
/// How often while a key server is not ready: it may wait for one that somebody deleted.
const SECRETS_AWAITED: Duration = Duration::from_secs(5);
/// Without a primary for so long, key servers do not find one by themselves.
const PATIENCE: Duration = Duration::from_secs(60);

/// What is known of a set of key servers.
#[derive(Default)]
pub(super) struct SetState {
    pub(super) observed: Observed,
    /// How to ask it; none while it has no authorities.
    pub(super) dialled: Option<Dialled>,
    /// What is done about it; none for another group's.
    pub(super) step: Option<Step>,
    /// Claims whose volumes still grow.
    pub(super) growing: Vec<String>,
    /// What the operator does not admit and serves all the same, by object.
    pub(super) remarks: Vec<(String, String)>,
}

/// Looks at the key servers of `host`. What is found out is in `state`, whatever fails.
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

/// Brings the key servers of `host`, which `guests` share, a step nearer to what is asked for. What is known of them is in
/// `state`, whatever fails.
pub(super) async fn reconcile(
    worker: &Worker,
    host: &GetVpnGroup,
    guests: &[&GetVpnGroup],
    paused: bool,
    state: &mut SetState,
    memory: &mut Memory,
) -> Result<(), Fault> {
    let (namespace, group) = (host.namespace().unwrap_or_default(), host.name_any());
    // First of all: key servers that run are told of and get their policy, whether or not the rest can be done.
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
        // The authorities of a new group were made just now.
        observe(worker, &namespace, &group, state).await?;
    }
    if !foreign.iter().all(Foreign::is_dispensable) {
        // Those that run go on; one that is made now would have something of somebody else.
        return Err(Error::Foreign(foreign).into());
    }
    let mut goal = goal(host, &inputs, &state.observed, memory);
    goal.kept = kept(worker, host, &goal, &state.observed).await?;
    let mut next = plan(&group, &goal, &state.observed);
    if changes(&next.step) {
        // Nothing that takes a key server away is decided on an old view.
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
        // A new StatefulSet would end at once all key servers that leave one by one.
        StorageStep::Recreate => Ok(()),
    };
    let applied = stateful_set(worker, &inputs, objects.stateful_set, &next).await;
    aside(&mut foreign, applied)?;
    execute_step(worker, &inputs, state, &next.step).await?;
    // Volumes that cannot grow keep nothing else from being done.
    grown?;
    if foreign.is_empty() {
        Ok(())
    } else {
        Err(Error::Foreign(foreign).into())
    }
}

/// Sees to the Secrets, after `period` also when nothing about them changed. Answers those of somebody else that have the
/// names of ours.
async fn secrets(
    worker: &Worker,
    inputs: &Inputs,
    observed: &Observed,
    period: Duration,
    memory: &mut Memory,
) -> Result<Vec<Foreign>, Error> {
    let present = runtime::clock::now();
    // Users change these keys without touching the group, and new pods have the new key at once.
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
    // Nobody tells when a name becomes free.
    memory.secrets_checked = foreign.is_empty().then_some(present);
    memory.secrets_for = wanted;
    Ok(foreign)
}

/// Everything but the StatefulSet. What is somebody else's is added to `foreign`.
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

/// [`Goal::kept`]: looked for where there may become fewer key servers, and only their volumes tell how many had a vote.
async fn kept(
    worker: &Worker,
    host: &GetVpnGroup,
    goal: &Goal,
    observed: &Observed,
) -> Result<usize, Error> {
    let made_before = match &observed.set {
        Some(set) if goal.formed || set.replicas <= goal.replicas => return Ok(0),
        None if goal.formed => None,
        // Volumes of its own hold nothing yet. Those of an earlier group of its name do.
        _ => host.creation_timestamp(),
    };
    let (namespace, group) = (host.namespace().unwrap_or_default(), host.name_any());
    let client = &worker.context.client;
    fetch::kept_volumes(client, &namespace, &group, made_before.as_ref()).await
}

/// Whether a step takes something away.
const fn changes(step: &Step) -> bool {
    matches!(
        step,
        Step::HandOver(_) | Step::Remove(_) | Step::Replace { .. }
    )
}

/// What is due about the volumes. Those that still grow are in `state`.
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
    // A StatefulSet of the wanted size may have taken over smaller claims, of an earlier group of its name. It makes
    // none of another size itself: once all are right, there is nothing to look for until it or the wanted size is another.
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
        let what = || format!("{GROW} {namespace}/{name} grow to {size}");
        let found = api.get_metadata_opt(name).await.doing(what)?;
        // Another one may have its name by now.
        let Some(claim) = found.filter(|it| is_claim_of(&inputs.group, &it.metadata)) else {
            continue;
        };
        let patch = json!({
            "metadata": { "resourceVersion": claim.metadata.resource_version },
            "spec": { "resources": { "requests": { "storage": size } } },
        });
        api::merge(&api, name, patch).await.doing(what)?;
        tracing::info!(namespace, claim = name, size, "expanding a volume");
    }
    Ok(())
}

/// Deletes the StatefulSet and leaves its pods alone. It is made again, with larger volumes, once it is gone.
async fn recreate(worker: &Worker, inputs: &Inputs, uid: String) -> Result<(), Error> {
    let (namespace, name) = (&inputs.namespace, names::key_servers(&inputs.group));
    let api: Api<StatefulSet> = Api::namespaced(worker.context.client.clone(), namespace);
    let deleted = api::delete(&api, &name, Some(uid), DeleteParams::orphan()).await;
    deleted.doing(|| format!("make StatefulSet {namespace}/{name} again"))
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
            // It is made again once it is gone.
            return Ok(());
        }
        wanted = with_claims_of(wanted, present);
    }
    let replicas = present
        .as_ref()
        .and_then(|present| present.spec.as_ref()?.replicas);
    let before = usize::try_from(replicas.unwrap_or(0)).unwrap_or(0);
    // A new key server takes whichever claim has the name of its own, and deletes it in the end.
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
                removed.asking(&format!("take key server {name} out"))?;
            } else {
                client.step_down().await.asking("hand leadership on")?;
            }
        }
        Step::Replace { ordinal, uid } => {
            let name = names::pod(group, *ordinal);
            let pods: Api<Pod> = Api::namespaced(worker.context.client.clone(), namespace);
            let deleted =
                api::delete(&pods, &name, Some(uid.clone()), DeleteParams::default()).await;
            deleted.doing(|| format!("replace pod {namespace}/{name}"))?;
        }
    }
    let steps = &worker.context.metrics.steps;
    steps.get_or_create(&StepLabel { step: label }).inc();
    Ok(())
}

#[cfg(test)]
mod tests;
