//! Computes two parts of a GroupMember's status from its pods' reports: the migration progress and
//! the unencrypted flows.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::policy::{Action, GroupPolicy, Rule};
use crds::v1alpha1::{
    ExposureStatus, GetVpnGroup, GroupMember, Migration, MigrationStatus, MigrationStep, Outsiders,
    Rehearsal, TrafficStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use operator_core::feed::is_node_ready;
use operator_core::migration::plugin_policies::{
    NamespacePods, PluginPolicies, REASON_NOT_ENFORCED,
};
use operator_core::migration::{self, MigrationPlanner, pods};
use operator_core::objects::conditions::{CONDITION_MIGRATED, CONDITION_STALLED, ConditionUpdate};
use operator_core::objects::labels;
use operator_core::pods::admissions::has_encrypted;
use operator_core::pods::node_context::pod_location_for_node;
use operator_core::pods::services::find_stale_endpoints;
use operator_core::resources::group_member::pods::{is_active_and_has_ip, pod_ip_addresses};
use operator_core::resources::group_member::status::CONDITION_INJECTION_ALLOWED;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use runtime::{clock, lock};

use crate::cache::sharing;
use crate::cache::unwatched_pods;
use crate::context::Context;
use crate::error::Error;
use crate::status::now;

/// Maximum age of the plugin policies that a waiting migration reports.
const MAX_PLUGIN_POLICY_AGE: Duration = Duration::from_secs(2);

/// A GroupMember that passed validation against its group.
pub(super) struct AcceptedMember<'a> {
    pub(super) context: &'a Context,
    pub(super) member: &'a GroupMember,
    pub(super) group: &'a GetVpnGroup,
    pub(super) policy: &'a GroupPolicy,
    /// The pods that joined the group through this GroupMember.
    pub(super) pods: &'a [&'a Pod],
}

/// Returns the `InjectionAllowed` condition of a GroupMember for pods in a released namespace. The
/// condition keeps the operator from adding pods.
pub(super) fn check_release(
    context: &Context,
    member: &GroupMember,
    has_pods: bool,
) -> Option<ConditionUpdate> {
    ((has_pods || member.spec.pod_selector.is_some()) && is_released(context, member))
        .then(|| migration::build_released_condition(CONDITION_INJECTION_ALLOWED))
}

fn is_released(context: &Context, member: &GroupMember) -> bool {
    let namespace = member.namespace().unwrap_or_default();
    member.spec.host.is_none() && context.cache.is_namespace_released(&namespace)
}

fn list_unready_nodes(context: &Context) -> BTreeSet<String> {
    let nodes = context.cache.nodes.all().into_iter();
    let unready = nodes.filter(|it| !is_node_ready(it));
    unready.map(|it| it.name_any()).collect()
}

fn list_stale_endpoints(context: &Context, namespace: &str) -> BTreeSet<IpAddr> {
    let (cache, mut in_use) = (&context.cache, BTreeSet::new());
    for pod in cache.pods.in_namespace(namespace) {
        in_use.extend(pod_ip_addresses(&pod));
    }
    let outsiders = cache.outsiders.address_owners();
    for pod in outsiders.iter().filter(|it| it.namespace == namespace) {
        in_use.extend(&pod.addresses);
    }
    for node in cache.nodes.all() {
        in_use.extend(pod_location_for_node(&node).node_addresses);
    }
    let slices = cache.endpoint_slices.in_namespace(namespace);
    find_stale_endpoints(slices.iter().map(AsRef::as_ref), &in_use)
}

impl AcceptedMember<'_> {
    fn has_member_to_member_rule(&self) -> bool {
        self.policy.rules().any(Rule::is_between_members)
    }

    fn is_for_pods(&self) -> bool {
        self.member.spec.pod_selector.is_some() || !self.pods.is_empty()
    }

    /// Returns the next migration status, and the condition that names the plugin policies that
    /// encryption bypasses.
    ///
    /// `others` are the namespace's pods without a member. `unjoined_pods` names those that match
    /// the selector.
    pub(super) async fn plan_migration(
        &self,
        others: &[ObjectMeta],
        unjoined_pods: &[String],
    ) -> Result<(Option<MigrationStatus>, Option<ConditionUpdate>), Error> {
        let plan = async |policies: Arc<PluginPolicies>| {
            let found = self.check_plugin_policies(&policies, others);
            let status = self.compute_migration_status(unjoined_pods, found.as_ref());
            Ok::<_, Error>((status.await?, found))
        };
        let (cache, member) = (&self.context.cache.plugin_policies, self.member);
        let may_begin = self.group.spec.migration.is_some()
            && self.is_for_pods()
            && pods::target_step(self.group, member) > MigrationStep::InboundOnly
            && member
                .migration()
                .is_none_or(|it| it.step == MigrationStep::InboundOnly);
        if !may_begin {
            return plan(cache.latest().unwrap_or_default()).await;
        }
        match plan(cache.get(MAX_PLUGIN_POLICY_AGE).await?).await? {
            // A policy may have been created together with the request to encrypt.
            (Some(next), _) if next.step > MigrationStep::InboundOnly => {
                plan(cache.get(Duration::ZERO).await?).await
            }
            waiting => Ok(waiting),
        }
    }

    fn check_plugin_policies(
        &self,
        policies: &PluginPolicies,
        others: &[ObjectMeta],
    ) -> Option<ConditionUpdate> {
        let (cache, member) = (&self.context.cache, self.member);
        let selector = member.spec.pod_selector.as_ref();
        if !self.is_for_pods() {
            return None;
        }
        let name = member.namespace().unwrap_or_default();
        let namespace = cache
            .namespaces
            .as_ref()
            .and_then(|it| it.get_cluster_scoped(&name));
        let selected = others.iter().map(labels::get_all);
        let selected = selected.filter(|labels| selector.is_some_and(|it| it.matches(labels)));
        let pods = NamespacePods {
            name: &name,
            labels: namespace.as_ref().map(|it| it.labels()),
            pods: self
                .pods
                .iter()
                .map(|it| it.labels())
                .chain(selected)
                .collect(),
        };
        policies.build_condition(self.group, &pods)
    }

    pub(super) async fn compute_migration_status(
        &self,
        unjoined_pods: &[String],
        plugin_policies: Option<&ConditionUpdate>,
    ) -> Result<Option<MigrationStatus>, Error> {
        let Self {
            context,
            member,
            group,
            ..
        } = *self;
        let has_only_networks = !self.has_member_to_member_rule()
            && self.policy.rules().any(|it| it.action == Action::Permit);
        // A host has traffic before it joins, so it always takes the steps.
        let for_host = member.spec.host.as_ref().map(|_| Migration::default());
        let Some(spec) = (group.spec.migration.as_ref())
            .or(for_host.as_ref())
            .filter(|_| self.is_for_pods() && !has_only_networks)
        else {
            return Ok(None);
        };
        let mut not_joined = Vec::new();
        let is_released = is_released(context, member);
        if !unjoined_pods.is_empty()
            && !is_released
            && member
                .migration()
                .is_none_or(|it| it.step == MigrationStep::InboundOnly)
        {
            let running = unwatched_pods::list_running_pods(
                &context.client,
                &member.namespace().unwrap_or_default(),
            )
            .await?;
            // A pod on an unready node counts too. It may still run, and would join without steps.
            let names = running.into_iter().filter_map(|it| it.name);
            not_joined.extend(names.filter(|it| unjoined_pods.contains(it)));
        }
        let planner = MigrationPlanner {
            spec,
            object: &member.metadata,
            goal: pods::target_step(group, member),
            now: &now(),
        };
        let is_rehearsal = member.spec.rehearsal == Rehearsal::Enabled;
        let plugin_policies = plugin_policies.filter(|it| it.reason == REASON_NOT_ENFORCED);
        let Some(status) = member.migration() else {
            if for_host.is_some() {
                return Ok(Some(planner.initial_status(!host::is_on_roster(member))));
            }
            // A migration starts with plaintext, so a recreated GroupMember whose pods encrypt skips
            // it. A member alone proves nothing: `unprotect` leaves sidecars on dead nodes behind.
            let encrypts = self.pods.iter().any(|it| is_active_and_has_ip(it))
                && has_encrypted(group, &member.namespace().unwrap_or_default());
            let needs_steps = !not_joined.is_empty() || is_rehearsal || plugin_policies.is_some();
            return Ok(Some(
                planner.initial_status(is_released || (needs_steps && !encrypts)),
            ));
        };
        if !is_released
            && labels::annotation(&group.metadata, labels::RECONCILE_ANNOTATION)
                == Some(labels::RECONCILE_PAUSED)
        {
            return Ok(Some(status.clone()));
        }
        if !is_released && planner.is_idle(status) {
            return Ok(Some(status.clone()));
        }
        let members = sharing::members_in_allowed_namespaces(&context.cache, group);
        let policies =
            (context.cache.network_policies).in_namespace(&member.namespace().unwrap_or_default());
        let unready_nodes = list_unready_nodes(context);
        let stale_endpoints = match status.step {
            MigrationStep::InboundOptional => {
                list_stale_endpoints(context, &member.namespace().unwrap_or_default())
            }
            _ => BTreeSet::new(),
        };
        let topics = lock(&context.topics);
        let topic = topics.get(&GroupKey::from_group(group).to_string());
        let inputs = pods::MemberMigrationInputs {
            controller: planner,
            status,
            group,
            members: &members.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
            pods: self.pods,
            not_joined: &not_joined,
            stale_endpoints: &stale_endpoints,
            roster: &topic
                .map(|it| it.pod_states(clock::now()))
                .unwrap_or_default(),
            unready_nodes: &unready_nodes,
            network_policies: &policies.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
            plugin_policies: plugin_policies.map(|it| it.message.as_str()),
            is_rehearsal,
        };
        Ok(Some(match is_released {
            true => inputs.follow_release(),
            false => inputs.advance(),
        }))
    }

    /// Builds the conditions that name the namespaces with which the pods cannot encrypt.
    pub(super) fn build_peer_conditions(&self) -> Vec<ConditionUpdate> {
        let topics = lock(&self.context.topics);
        let Some(topic) = topics.get(&GroupKey::from_group(self.group).to_string()) else {
            return Vec::new();
        };
        let states = self
            .pods
            .iter()
            .filter_map(|pod| topic.pod_state(pod.metadata.uid.as_ref()?, clock::now()));
        let encrypting = states.filter(|it| it.step > MigrationStep::InboundOnly);
        let reports = Vec::from_iter(encrypting.filter_map(|it| Some(it.report?.0)));
        if reports.is_empty() {
            return Vec::new();
        }
        let namespace = self.member.namespace().unwrap_or_default();
        topic
            .unencrypted_peer_namespaces(&namespace, &reports)
            .build_conditions()
            .collect()
    }

    pub(super) fn build_migration_conditions(
        &self,
        status: Option<&MigrationStatus>,
    ) -> Vec<ConditionUpdate> {
        let should_encrypt =
            pods::target_step(self.group, self.member) > MigrationStep::InboundOnly;
        if status.is_some() && should_encrypt && is_released(self.context, self.member) {
            return vec![migration::build_released_condition(CONDITION_MIGRATED)];
        }
        if self.member.spec.outsiders == Outsiders::Deny && !self.has_member_to_member_rule() {
            let message =
                "`outsiders: Deny` has no effect; add a rule with `between: Members` to the group";
            return vec![ConditionUpdate::new(
                CONDITION_STALLED,
                true,
                "NoRuleBetweenMembers",
                message,
            )];
        }
        status
            .map(migration::build_migration_conditions)
            .unwrap_or_default()
    }

    pub(super) fn build_traffic_status(&self) -> Option<TrafficStatus> {
        let running = Vec::from_iter(
            self.pods
                .iter()
                .copied()
                .filter(|it| is_active_and_has_ip(it)),
        );
        self.has_member_to_member_rule().then(|| {
            lock(&self.context.traffic).build_status(&self.context.cache, self.member, &running)
        })
    }

    pub(super) fn build_unencrypted_flows_status(&self) -> Option<ExposureStatus> {
        let topics = lock(&self.context.topics);
        let topic = topics
            .get(&GroupKey::from_group(self.group).to_string())
            .filter(|_| self.has_member_to_member_rule())?;
        let report = |pod: &Pod| {
            topic
                .pod_state(pod.metadata.uid.as_ref()?, clock::now())?
                .report
        };
        let running = self.pods.iter().filter(|it| is_active_and_has_ip(it));
        let previous = self
            .member
            .status
            .as_ref()
            .and_then(|it| it.exposure.as_ref());
        operator_core::traffic::exposure::build_status(
            running.map(|it| (*it, report(it))),
            previous,
            &now(),
        )
    }
}
