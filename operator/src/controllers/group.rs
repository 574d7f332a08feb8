//! GetVpnGroup controller: reconciles key servers, Secrets, policy, rekey requests, status and
//! Events.

mod admin_sync;
mod admission;
mod departures;
mod evictions;
mod key_server_set;
mod member_count;
mod migration;
mod namespace_evictions;
#[cfg(test)]
pub(super) mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crds::pod::ENROLMENT_CONFIG_MAP;
use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, MemberSelector, MigrationStatus};
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{Event, finalizer};
use kube::{Api, ResourceExt};
use operator_core::group::Rejection;
use operator_core::key_server::events::notices;
use operator_core::key_server::inputs::guests;
use operator_core::key_server::ownership::Foreign;
use operator_core::key_server::rollout::Step;
use operator_core::key_server::status::{Facts, Failure, Host, Members};
use operator_core::migration::networks;
use operator_core::namespace::JudgedGroup;
use operator_core::selection::pod_selectors;
use operator_core::sharing::GroupKey;
use operator_core::{labels, policy};

use super::shared_state::{Memory, Worker};
use crate::backoff::about;
use crate::ca_bundle;
use crate::error::Error;
use crate::fetch::Namespace;
use crate::sharing;
use crate::status::{self, now};
use crate::validation_cache::Findings;
use admin_sync::{Programmed, Wanted};
use admission::Fault;
use key_server_set::SetState;

/// Interval for polling the key servers of an idle group. Key servers do not push their state.
pub(super) const PERIOD: Duration = Duration::from_secs(10);
/// Polling interval while a rollout or migration is in progress.
const SOON: Duration = Duration::from_secs(1);

pub(super) async fn reconcile(
    object: Arc<GetVpnGroup>,
    worker: Arc<Worker>,
) -> Result<Action, Error> {
    let own = object.namespace().unwrap_or_default();
    let api: Api<GetVpnGroup> = Api::namespaced(worker.context.client.clone(), &own);
    Ok(finalizer(&api, labels::FINALIZER, object, |event| async {
        match event {
            Event::Apply(group) => apply(&group, &worker).await,
            Event::Cleanup(group) => clean_up(&group, &worker).await,
        }
    })
    .await?)
}

/// Deletes the group's CAs and cached state. Kubernetes garbage-collects all other objects through
/// their owner references.
async fn clean_up(group: &GetVpnGroup, worker: &Worker) -> Result<Action, Error> {
    let (own, name) = (group.namespace().unwrap_or_default(), group.name_any());
    worker.context.authorities.delete(&own, &name).await?;
    worker.key_servers.forget(&own, &name).await;
    worker.observations.put(&own, &name, None);
    worker.forget(&own, &name);
    tracing::info!(
        namespace = own,
        group = name,
        "deleted the CAs of the deleted group"
    );
    Ok(Action::await_change())
}

async fn apply(group: &GetVpnGroup, worker: &Worker) -> Result<Action, Error> {
    let (own, name) = (group.namespace().unwrap_or_default(), group.name_any());
    let mut memory = worker.memory(&own, &name, group.uid().as_deref().unwrap_or_default());
    let reconciliation = Reconciliation {
        group,
        worker,
        own: &own,
        name: &name,
        paused: labels::annotation(&group.metadata, labels::RECONCILE) == Some(labels::PAUSED),
        refusals: Vec::new(),
        failure: None,
        retried: None,
        migration: None,
    };
    let result = reconciliation.run(&mut memory).await;
    worker.remember(&own, &name, memory);
    result
}

/// One reconcile of a group. Each step makes as much progress as it can and records any blocker for
/// the status.
struct Reconciliation<'a> {
    group: &'a GetVpnGroup,
    worker: &'a Worker,
    own: &'a str,
    name: &'a str,
    paused: bool,
    /// Validation and admission errors in the group's spec.
    refusals: Vec<Rejection>,
    /// The first failure that requires manual intervention.
    failure: Option<Failure>,
    /// Message of a transient error that will be retried.
    retried: Option<String>,
    /// The migration whose current step is applied to the key servers' policy.
    migration: Option<MigrationStatus>,
}

impl Reconciliation<'_> {
    async fn run(mut self, memory: &mut Memory) -> Result<Action, Error> {
        let stores = &self.worker.context.stores;
        let namespace = self.worker.context.judgements.within(stores, self.own);
        let (all, findings) = (namespace.borrow_owner(), namespace.borrow_dependent());
        let Some(judged) = findings.judgement.find(self.name) else {
            // The watch cache does not have the group yet. Its watch event will trigger another
            // reconcile.
            return Ok(Action::requeue(SOON));
        };
        self.validate(judged, all);
        let mut set = self.reconcile_key_servers(judged, all, memory).await;
        self.check_enrolment();
        let admitted = sharing::admitted_namespaces(stores, self.group);
        let mut policy = self.policy(findings, admitted.as_ref());
        self.migration = migration::current(self.group, policy.as_deref());
        if let (Some(policy), Some(migration)) = (&mut policy, &self.migration) {
            networks::apply(policy.to_mut(), migration.step);
            // Invalidate the cached member list, because a migration needs current
            // acknowledgements.
            memory.members_listed.take_if(|_| migration.from.is_some());
        }
        let policy = policy.as_deref();
        let wanted = Wanted {
            policy,
            namespaces: admitted.as_ref(),
        };
        let programmed = self.push_policy(judged, wanted, &mut set, memory).await;
        let rows = programmed.rows.as_deref();
        let members = member_count::count(&self.worker.context, self.group, rows, memory);
        let observations = &self.worker.observations;
        if observations.put(self.own, self.name, programmed.rows.clone()) {
            let members = sharing::members_of(stores, |group| group == GroupKey::of(self.group));
            self.worker.queues.members.push_all(members);
        }
        let selectors = pod_selectors(all.members.iter().map(AsRef::as_ref), self.name);
        let is_migrating = self
            .write_status(judged, policy, &set, &programmed, members, selectors)
            .await?;
        if let Some(message) = self.retried {
            return Err(Error::Retried(message));
        }
        // Return failures that need manual intervention as errors too, so that the metrics count
        // them.
        let stalled = self.failure.map(|failure| failure.message);
        if let Some(message) = stalled.or(programmed.refused) {
            return Err(Error::Stalled(message));
        }
        let resting = matches!(set.step, Some(Step::Rest) | None) && !is_migrating;
        Ok(Action::requeue(about(if resting { PERIOD } else { SOON })))
    }

    fn stall(&mut self, reason: &'static str, message: String) {
        self.failure.get_or_insert(Failure { reason, message });
    }

    fn validate(&mut self, judged: &JudgedGroup<'_>, all: &Namespace) {
        if let Err(rejections) = &judged.outcome
            && self.group.spec.external_key_servers.is_none()
        {
            self.refusals.extend_from_slice(rejections);
        }
        if self.is_guest()
            && let Some(host) = judged.host
        {
            let (_, refused) = guests(host, &all.groups);
            let refused = refused.into_iter();
            self.refusals
                .extend(refused.filter(|refused| refused.name == self.name));
        }
    }

    /// Returns whether this group uses the key servers of another group.
    fn is_guest(&self) -> bool {
        self.group.spec.key_servers_from.is_some()
    }

    async fn reconcile_key_servers(
        &mut self,
        judged: &JudgedGroup<'_>,
        all: &Namespace,
        memory: &mut Memory,
    ) -> SetState {
        let mut set = SetState::default();
        let Some(host) = judged.host else {
            return set;
        };
        let reconciled = if self.is_guest() {
            key_server_set::observe(self.worker, self.own, &host.name_any(), &mut set)
                .await
                .map_err(Fault::Error)
        } else {
            let (guests, _) = guests(host, &all.groups);
            // Guest groups are derived from their specs, because their status may be stale.
            let (worker, group) = (self.worker, self.group);
            key_server_set::reconcile(worker, group, &guests, self.paused, &mut set, memory).await
        };
        match reconciled {
            Ok(()) => {}
            Err(Fault::Rejected(rejection)) => self.refusals.push(rejection),
            Err(Fault::Error(error)) => match error.stalled() {
                Some(reason) => self.stall(reason, error.to_string()),
                None => self.retried = Some(error.to_string()),
            },
        }
        set
    }

    /// Marks the group as stalled if a third-party ConfigMap has the name of the enrolment
    /// ConfigMap that pods in this namespace need.
    fn check_enrolment(&mut self) {
        let (applier, own) = (&self.worker.applier, self.own);
        let injected = || ca_bundle::injected(&self.worker.context);
        if applier.is_taken("ConfigMap", own, ENROLMENT_CONFIG_MAP)
            && injected().iter().any(|it| it == own)
        {
            let error = Error::Foreign(vec![Foreign {
                kind: "ConfigMap".to_owned(),
                name: ENROLMENT_CONFIG_MAP.to_owned(),
                group: None,
            }]);
            self.stall(error.stalled().unwrap_or_default(), error.to_string());
        }
    }

    /// Returns the policy for the key servers, which admit only members of the `admitted`
    /// namespaces.
    fn policy<'a>(
        &mut self,
        findings: &'a Findings<'_>,
        admitted: Option<&BTreeSet<String>>,
    ) -> Option<Cow<'a, GroupPolicy>> {
        if !self.refusals.is_empty() {
            return None;
        }
        match findings.policies.get(self.name)? {
            Ok(policy) => {
                let mut policy = Cow::Borrowed(policy);
                if let Some(namespaces) = admitted {
                    let authorization = &mut policy.to_mut().authorization;
                    policy::keep_to_namespaces(self.group, authorization, namespaces);
                }
                Some(policy)
            }
            Err(error) => {
                self.stall("PolicyRejected", error.to_string());
                None
            }
        }
    }

    async fn push_policy(
        &mut self,
        judged: &JudgedGroup<'_>,
        wanted: Wanted<'_>,
        set: &mut SetState,
        memory: &mut Memory,
    ) -> Programmed {
        let mut programmed = Programmed::default();
        let Some(dialled) = set.dialled.as_ref().filter(|_| !self.paused) else {
            return programmed;
        };
        let (worker, observed) = (self.worker, &mut set.observed);
        // Remove stale groups first. State left by a deleted resource blocks a new group with the
        // same name.
        if let Some(host) = judged.host.filter(|_| !self.is_guest()) {
            admin_sync::remove_foreign_groups(
                worker,
                self.own,
                &host.name_any(),
                dialled,
                observed,
            )
            .await;
        }
        let done = &mut programmed;
        let asked =
            admin_sync::program(worker, self.group, wanted, dialled, observed, memory, done).await;
        if let Err(error) = asked {
            self.retried.get_or_insert(error.to_string());
        }
        programmed
    }

    /// Updates the group's status and emits Events for changes. Returns whether the group is
    /// migrating.
    async fn write_status(
        &self,
        judged: &JudgedGroup<'_>,
        policy: Option<&GroupPolicy>,
        set: &SetState,
        programmed: &Programmed,
        members: Members,
        pod_selectors: BTreeMap<String, Vec<MemberSelector>>,
    ) -> Result<bool, Error> {
        let group = self.group;
        let validated = judged.outcome.as_ref().ok();
        let rejections = validated.map_or(&[][..], |validated| &validated.rejections);
        let warnings = validated.into_iter().flat_map(|it| &it.warnings);
        let remarks = set.remarks.iter().filter(|(object, _)| object == self.name);
        let warnings: Vec<_> = remarks.chain(warnings).cloned().collect();
        let host = judged.host.and_then(|host| {
            let key_servers = host.spec.key_servers.as_ref()?;
            Some((host.name_any(), key_servers.replicas))
        });
        let facts = Facts {
            group,
            previous: group.status.as_ref(),
            now: now(),
            paused: self.paused,
            refusals: &self.refusals,
            rejections,
            warnings: &warnings,
            policy: policy.map(policy::summary),
            policy_in_force: programmed.in_force,
            policy_refused: programmed.refused.clone(),
            host: host.as_ref().map(|(name, replicas)| Host {
                group: name,
                replicas: usize::try_from(*replicas).unwrap_or_default(),
                observed: &set.observed,
                step: set.step.as_ref(),
                growing: set.growing.clone(),
                asked: set.dialled.is_some(),
            }),
            members,
            failure: self.failure.clone(),
            retried: self.retried.clone(),
            signing_key_fault: programmed.signing_key_fault.clone(),
            evicted: programmed.evicted.clone(),
            pod_selectors,
            handled_rekey_request: programmed.handled_rekey_request.clone(),
        };
        let context = &self.worker.context;
        let status = migration::status(
            &context.stores,
            &facts,
            self.migration.as_ref(),
            programmed.rows.as_deref(),
        );
        let before = group.status.as_ref();
        if status::write(context, group, before, &status, "GetVpnGroup").await? {
            let before = before.cloned().unwrap_or_default();
            self.worker.emit(group, notices(&before, &status)).await;
        }
        Ok(
            status::migration_interval(networks::status(group), status.migration.as_ref())
                .is_some(),
        )
    }
}
