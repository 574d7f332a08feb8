//! GetVpnGroup controller: reconciles key servers, Secrets, policy, rekey requests, status and
//! Events.

mod admin_sync;
mod admission;
mod evictions;
mod key_server_set;
mod link_evictions;
mod links;
mod namespace_evictions;
mod orphans;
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
use operator_core::cluster::groups::{self, RegisteredMembers};
use operator_core::cluster::links::{self as link_planner, LinkCertificates};
use operator_core::cluster::{NamespaceResources, Selection, ValidationResults};
use operator_core::key_server::events::build_status_change_events;
use operator_core::key_server::inputs::find_groups_sharing_key_servers;
use operator_core::key_server::ownership::ConflictingObject;
use operator_core::key_server::rollout::RolloutStep;
use operator_core::key_server::status::{
    GroupStatusInputs, KeyServerSetInfo, MemberCounts, PermanentFailure,
};
use operator_core::link;
use operator_core::migration::networks;
use operator_core::objects::labels;
use operator_core::resources::deletion::{has_finalizer, is_in_effect};
use operator_core::resources::group::Rejection;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::namespace::GroupValidation;
use operator_core::resources::pod_selection::build_status_pod_selectors;
use operator_core::resources::policy;

use super::shared_state::{CachedGroupState, ControllerState};
use crate::backoff::with_jitter;
use crate::cache::shared_index::Reader;
use crate::error::Error;
use crate::k8s::kube_requests::set_finalizer;
use crate::pki::ca_bundle;
use crate::status::{self, now};
use admin_sync::{DesiredGroup, SyncOutcome};
use admission::KeyServerSetError;
use key_server_set::KeyServerSetState;

/// Interval for polling the key servers of an idle group. Key servers do not push their state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Polling interval while a rollout or migration is in progress.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval with links, so that an eviction soon reaches the other sites.
const LINKED_POLL_INTERVAL: Duration = Duration::from_secs(3);

const FOREGROUND_FINALIZER: &str = "foregroundDeletion";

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
    let members =
        reader.read(|view| Vec::from_iter(groups::list_members(view, key).into_iter().cloned()));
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
    let (namespace, name) = (group.namespace().unwrap_or_default(), group.name_any());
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
    let (namespace, name) = (group.namespace().unwrap_or_default(), group.name_any());
    let mut group_state =
        state.load_group_state(&namespace, &name, group.uid().as_deref().unwrap_or_default());
    let reconciliation = Reconciliation {
        group,
        state,
        reader,
        namespace: &namespace,
        name: &name,
        paused: labels::annotation(&group.metadata, labels::RECONCILE_ANNOTATION)
            == Some(labels::RECONCILE_PAUSED),
        rejections: Vec::new(),
        failure: None,
        transient_error: None,
        migration: None,
        link_certificates: LinkCertificates::default(),
    };
    let result = reconciliation.run(&mut group_state).await;
    state.save_group_state(&namespace, &name, group_state);
    result
}

/// The state of a single GetVpnGroup reconcile. Steps record their errors here instead of aborting,
/// and the errors are then reported in the group's status.
struct Reconciliation<'a> {
    group: &'a GetVpnGroup,
    state: &'a ControllerState,
    reader: &'a Reader,
    namespace: &'a str,
    name: &'a str,
    paused: bool,
    /// Validation and admission errors in the group's spec.
    rejections: Vec<Rejection>,
    /// The first failure that requires manual intervention.
    failure: Option<PermanentFailure>,
    /// Message of a transient error that will be retried.
    transient_error: Option<String>,
    /// The group's progress in migrating between plaintext and encryption. The policy sent to the
    /// key servers depends on the current step.
    migration: Option<MigrationStatus>,
    link_certificates: LinkCertificates,
}

impl Reconciliation<'_> {
    async fn run(mut self, group_state: &mut CachedGroupState) -> Result<Action, Error> {
        let cache = &self.state.context.cache;
        let status = self.group.status.as_ref();
        if status.is_none_or(|status| status.observed_generation < 0) {
            // The first status records the network plugin.
            cache.plugin_policies.refresh(FAST_POLL_INTERVAL).await?;
        }
        let namespace = self.reader.read(|view| {
            // The steps below read the key servers' pods again, after they have changed them.
            view.pods(Selection::Role(self.namespace, labels::ROLE_KEY_SERVER));
            Arc::clone(view.settings(self.namespace))
        });
        let (objects, results) = (namespace.borrow_owner(), namespace.borrow_dependent());
        let Some(validation) = results.validation.find_group_validation(self.name) else {
            // Requeue, because the group is not in the watch cache yet. The group's watch event
            // also triggers a reconcile.
            return Ok(Action::requeue(FAST_POLL_INTERVAL));
        };
        self.collect_validation_errors(validation, objects);
        let mut set = self.reconcile_key_servers(validation, objects, group_state).await;
        self.check_enrolment_config_map();
        let admitted = self.reader.read(|view| groups::authorized_namespaces(view, self.group));
        let policy = self.resolve_desired_policy(results, admitted.as_ref());
        let access = self.reader.read(|view| link_planner::find_access(view, self.group));
        let mut policy = links::restrict_policy(self.group, policy, access.as_ref());
        if !self.paused
            && let Err(error) =
                links::reconcile(&self.state.context, self.group, &mut self.link_certificates).await
        {
            self.transient_error.get_or_insert(error.to_string());
        }
        self.migration = groups::current_migration_status(self.group, policy.as_deref(), &now());
        if let (Some(policy), Some(migration)) = (&mut policy, &self.migration) {
            networks::apply_step_to_policy(policy.to_mut(), migration.step);
            // Refetch the member list while the group migrates between plaintext and encryption.
            // The next step depends on which members have acknowledged the latest rekey.
            group_state.last_member_listing.take_if(|_| migration.from.is_some());
        }
        let policy = policy.as_deref();
        let desired = DesiredGroup { policy, namespaces: admitted.as_ref(), link: access.as_ref() };
        let synced = self.push_policy(validation, desired, &mut set, group_state).await;
        let rows = synced.rows.as_deref();
        let members = self.count_members(rows, group_state);
        let member_lists = &self.state.member_lists;
        if member_lists.update(self.namespace, self.name, synced.rows.clone()) {
            let members = cache
                .members
                .list(|member| GroupKey::from_member(member) == GroupKey::from_group(self.group));
            self.state.queues.members.push_all(members);
        }
        let selectors =
            build_status_pod_selectors(objects.members.iter().map(AsRef::as_ref), self.name);
        let is_migrating =
            self.write_status(validation, policy, &set, &synced, members, selectors).await?;
        if let Some(message) = self.transient_error {
            return Err(Error::Transient(message));
        }
        // Return an error even though a retry cannot help, so that the reconcile metrics count the
        // failure.
        let stalled = self.failure.map(|failure| failure.message);
        if let Some(message) = stalled.or(synced.policy_rejection) {
            return Err(Error::Stalled(message));
        }
        let is_idle = matches!(set.step, Some(RolloutStep::Done) | None) && !is_migrating;
        Ok(Action::requeue(with_jitter(match (is_idle, link::list(self.group)) {
            (false, _) => FAST_POLL_INTERVAL,
            (true, []) => POLL_INTERVAL,
            (true, _) => LINKED_POLL_INTERVAL,
        })))
    }

    /// `rows` is `None` if the key servers did not respond.
    fn count_members(
        &self,
        rows: Option<&RegisteredMembers>,
        group_state: &mut CachedGroupState,
    ) -> MemberCounts {
        let (mut counts, mut identities) =
            self.reader.read(|view| groups::count_members(view, self.group, rows));
        if let Some(rows) = rows {
            group_state.members_by_key_server.clear();
            for row in rows.values() {
                *group_state.members_by_key_server.entry(row.key_server.clone()).or_default() += 1;
            }
            group_state.pod_identities.retain(|identity| rows.contains_key(identity));
        }
        group_state.pod_identities.append(&mut identities);
        counts.by_key_server.clone_from(&group_state.members_by_key_server);
        counts
    }

    fn mark_stalled(&mut self, reason: &'static str, message: String) {
        self.failure.get_or_insert(PermanentFailure { reason, message });
    }

    fn collect_validation_errors(
        &mut self,
        validation: &GroupValidation<'_>,
        objects: &NamespaceResources,
    ) {
        if let Err(rejections) = &validation.outcome
            && self.group.spec.external_key_servers.is_none()
        {
            self.rejections.extend_from_slice(rejections);
        }
        if self.uses_key_servers_of_another_group()
            && let Some(host) = validation.host
        {
            let (_, rejected) = find_groups_sharing_key_servers(host, &objects.groups);
            let rejected = rejected.into_iter();
            self.rejections.extend(rejected.filter(|rejected| rejected.name == self.name));
        }
    }

    /// Returns whether this group uses the key servers of another group.
    fn uses_key_servers_of_another_group(&self) -> bool {
        self.group.spec.key_servers_from.is_some()
    }

    async fn reconcile_key_servers(
        &mut self,
        validation: &GroupValidation<'_>,
        objects: &NamespaceResources,
        group_state: &mut CachedGroupState,
    ) -> KeyServerSetState {
        let mut set = KeyServerSetState::default();
        let Some(host) = validation.host else {
            return set;
        };
        let reconciled = if self.uses_key_servers_of_another_group() {
            key_server_set::fetch_key_server_state(
                self.state,
                self.namespace,
                &host.name_any(),
                &mut set,
            )
            .await
            .map_err(KeyServerSetError::Failed)
        } else {
            let (guests, _) = find_groups_sharing_key_servers(host, &objects.groups);
            // `guests` are the other groups that use these key servers. They come from a cache in
            // which `status` may be stale, so rely only on their `spec`.
            let (state, group) = (self.state, self.group);
            key_server_set::reconcile(state, group, &guests, self.paused, &mut set, group_state)
                .await
        };
        match reconciled {
            Ok(()) => {}
            Err(KeyServerSetError::Rejected(rejection)) => self.rejections.push(rejection),
            Err(KeyServerSetError::Failed(error)) => match error.stalled_reason() {
                Some(reason) => self.mark_stalled(reason, error.to_string()),
                None => self.transient_error = Some(error.to_string()),
            },
        }
        set
    }

    /// Marks the group `Stalled` if an unrelated ConfigMap has the name of the enrolment ConfigMap.
    /// The operator then cannot create the enrolment ConfigMap, from which sidecars read the
    /// operator's address.
    fn check_enrolment_config_map(&mut self) {
        let (applier, namespace) = (&self.state.applier, self.namespace);
        let injected = || ca_bundle::namespaces_needing_config_map(&self.state.context);
        if applier.has_name_conflict("ConfigMap", namespace, ENROLMENT_CONFIG_MAP)
            && injected().iter().any(|it| it == namespace)
        {
            let error = Error::NameConflict(vec![ConflictingObject {
                kind: "ConfigMap".to_owned(),
                name: ENROLMENT_CONFIG_MAP.to_owned(),
                group: None,
            }]);
            self.mark_stalled(error.stalled_reason().unwrap_or_default(), error.to_string());
        }
    }

    /// Returns the group policy to send to the key servers. `allowed_namespaces` optionally
    /// restricts which namespaces may join the group.
    fn resolve_desired_policy<'a>(
        &mut self,
        results: &'a ValidationResults<'_>,
        allowed_namespaces: Option<&BTreeSet<String>>,
    ) -> Option<Cow<'a, GroupPolicy>> {
        if !self.rejections.is_empty() {
            return None;
        }
        match results.policies.get(self.name)? {
            Ok(policy) => {
                let mut policy = Cow::Borrowed(policy);
                if let Some(namespaces) = allowed_namespaces {
                    let authorization = &mut policy.to_mut().authorization;
                    policy::restrict_to_namespaces(self.group, authorization, namespaces);
                }
                Some(policy)
            }
            Err(error) => {
                self.mark_stalled("PolicyRejected", error.to_string());
                None
            }
        }
    }

    async fn push_policy(
        &mut self,
        validation: &GroupValidation<'_>,
        desired: DesiredGroup<'_>,
        set: &mut KeyServerSetState,
        group_state: &mut CachedGroupState,
    ) -> SyncOutcome {
        let mut synced = SyncOutcome::default();
        let Some(client) = set.client.as_ref().filter(|_| !self.paused) else {
            return synced;
        };
        let (state, observed) = (self.state, &mut set.observed);
        // First remove deleted groups from the key servers. A leftover group would block a new
        // group with the same name.
        if let Some(host) = validation.host.filter(|_| !self.uses_key_servers_of_another_group()) {
            admin_sync::remove_stale_groups(
                state,
                self.namespace,
                &host.name_any(),
                client,
                observed,
            )
            .await;
        }
        let outcome = &mut synced;
        let result = admin_sync::sync_group(
            state,
            self.group,
            desired,
            client,
            observed,
            group_state,
            outcome,
        )
        .await;
        if let Err(error) = result {
            self.transient_error.get_or_insert(error.to_string());
        }
        synced
    }

    /// Updates the group's status and emits Events for changes. Returns whether the group is
    /// migrating.
    async fn write_status(
        &self,
        validation: &GroupValidation<'_>,
        policy: Option<&GroupPolicy>,
        set: &KeyServerSetState,
        synced: &SyncOutcome,
        members: MemberCounts,
        pod_selectors: BTreeMap<String, Vec<MemberSelector>>,
    ) -> Result<bool, Error> {
        let group = self.group;
        let validated = validation.outcome.as_ref().ok();
        let rejections = validated.map_or(&[][..], |validated| &validated.rejections);
        let warnings = validated.into_iter().flat_map(|it| &it.warnings);
        let admission_warnings =
            set.admission_warnings.iter().filter(|(object, _)| object == self.name);
        let warnings: Vec<_> = admission_warnings.chain(warnings).cloned().collect();
        let host = validation.host.and_then(|host| {
            let key_servers = host.spec.key_servers.as_ref()?;
            Some((host.name_any(), key_servers.replicas))
        });
        let inputs = GroupStatusInputs {
            group,
            previous: group.status.as_ref(),
            now: now(),
            paused: self.paused,
            group_rejections: &self.rejections,
            rejections,
            warnings: &warnings,
            policy: policy.map(policy::summarize),
            policy_active: synced.policy_active,
            policy_rejection: synced.policy_rejection.clone(),
            host: host.as_ref().map(|(name, replicas)| KeyServerSetInfo {
                group: name,
                replicas: usize::try_from(*replicas).unwrap_or_default(),
                observed: &set.observed,
                step: set.step.as_ref(),
                expanding_claims: set.expanding_claims.clone(),
                queried: set.client.is_some(),
            }),
            members,
            failure: self.failure.clone(),
            transient_error: self.transient_error.clone(),
            signing_key_error: synced.signing_key_error.clone(),
            evicted: synced.evicted.clone(),
            pod_selectors,
            handled_rekey_request: synced.handled_rekey_request.clone(),
        };
        let context = &self.state.context;
        let status = self.reader.read(|view| {
            context.with_topic(GroupKey::from_group(group), |topic| {
                let links = match self.paused {
                    true => link::list(group).to_vec(),
                    false => link_planner::advance(view, topic, group, &self.link_certificates),
                };
                let linked = link_planner::build_condition(&links);
                groups::build_status(
                    view,
                    topic,
                    &inputs,
                    self.migration.as_ref(),
                    synced.rows.as_deref(),
                    (links, linked),
                )
            })
        });
        let previous = group.status.as_ref();
        if status::write_if_changed(context, group, previous, &status, "GetVpnGroup").await? {
            let previous = previous.cloned().unwrap_or_default();
            self.state.publish_events(group, build_status_change_events(&previous, &status)).await;
        }
        Ok(status::migration_requeue_delay(
            networks::migration_status(group),
            status.migration.as_ref(),
        )
        .is_some()
            || status.links.iter().any(links::is_changing))
    }
}
