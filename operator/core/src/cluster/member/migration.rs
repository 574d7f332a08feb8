//! The parts of a GroupMember's status that follow from its members' reports: the migration and the
//! traffic.

use std::collections::BTreeSet;

use crds::policy::{Action, GroupPolicy, Rule};
use crds::v1alpha1::{
    ExposureStatus, GetVpnGroup, GroupMember, Migration, MigrationStatus, MigrationStep, Outsiders,
    Rehearsal,
};
use kube::ResourceExt;

use crate::cluster::index::View;
use crate::cluster::node_agents::{has_node_placement, list_agents};
use crate::cluster::{groups, services};
use crate::feed::{MembershipTopic, PodState, is_node_ready};
use crate::link;
use crate::migration::plugin_policies::{NamespacePods, REASON_NOT_ENFORCED};
use crate::migration::{self, MigrationPlanner, pods};
use crate::objects::conditions::{CONDITION_MIGRATED, CONDITION_STALLED, ConditionUpdate};
use crate::objects::labels;
use crate::resources::deletion::should_leave;
use crate::resources::group_member::pods::has_readiness_gate;
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;
use crate::resources::strictness::desired_outsiders;
use crate::traffic::exposure;
use crate::workload::{Kind, Workload};

/// Age at which a pod that still has no network no longer holds a migration.
const NETWORK_TIMEOUT_SECONDS: i64 = 30;

fn needs_agent(member: &GroupMember, pod: &Workload) -> bool {
    pod.kind == Kind::OnNode || has_node_placement(member)
}

/// Returns whether a scheduled pod has waited so long for its network that nothing waits for it.
pub(super) fn is_stuck(view: &View<'_>, member: &GroupMember, pod: &Workload) -> bool {
    let age = pod.created.as_ref().map(|created| view.now.seconds() - created.0.as_second());
    // Without the kubelet's word, the pod may run while the API server was down.
    pod.has_lost_sandbox
        && pod.addresses.is_empty()
        && view.is_on_ready_node(pod)
        && age > Some(NETWORK_TIMEOUT_SECONDS)
        // The kubelet reports a network only once it has started all containers. The first may run
        // long before that, and only an agent can notice it.
        && (!needs_agent(member, pod)
            || pod.node.as_deref().is_some_and(|node| list_agents(view).ready.contains(node)))
}

/// A GroupMember that passed validation against its group.
pub(super) struct AcceptedMember<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) topic: Option<&'a MembershipTopic>,
    pub(super) member: &'a GroupMember,
    pub(super) group: &'a GetVpnGroup,
    /// `None` if the group has lost its rules while the pods leave. Its key servers keep them.
    pub(super) policy: Option<&'a GroupPolicy>,
    /// The pods that joined the group through this GroupMember, or its host.
    pub(super) pods: &'a [&'a Workload],
    /// The pods that it selects, but that have no member.
    pub(super) unjoined: &'a [&'a Workload],
    /// Those among such pods that are being deleted. `unjoined` lacks them.
    pub(super) terminating: &'a [&'a Workload],
}

impl AcceptedMember<'_> {
    pub(super) fn namespace(&self) -> &str {
        self.member.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(super) fn has_member_to_member_rule(&self) -> bool {
        self.policy.is_none_or(|policy| policy.rules().any(Rule::is_between_members))
    }

    pub(super) fn has_only_networks(&self) -> bool {
        let mut rules = self.policy.into_iter().flat_map(GroupPolicy::rules);
        !self.has_member_to_member_rule() && rules.any(|rule| rule.action == Action::Permit)
    }

    pub(super) fn is_for_pods(&self) -> bool {
        self.member.spec.pod_selector.is_some() || !self.pods.is_empty()
    }

    pub(super) fn is_released(&self) -> bool {
        self.member.spec.host.is_none() && self.view.is_released(self.namespace())
    }

    fn should_encrypt(&self) -> bool {
        pods::target_step(self.group, self.member) > MigrationStep::InboundOnly
    }

    pub(super) fn pod_state(&self, pod: &Workload) -> Option<PodState<'_>> {
        self.topic?.pod_state(&pod.uid, self.view.now.instant)
    }

    /// Returns whether the next step may start to encrypt.
    pub(super) fn may_begin(&self) -> bool {
        self.group.spec.migration.is_some()
            && self.is_for_pods()
            && self.should_encrypt()
            && self
                .member
                .migration()
                .is_none_or(|status| status.step == MigrationStep::InboundOnly)
    }

    /// Returns the condition that names the plugin policies that encryption bypasses.
    pub(super) fn check_plugin_policies(&self) -> Option<ConditionUpdate> {
        let policies = self.view.plugin_policies().filter(|_| self.is_for_pods())?;
        let pods = NamespacePods {
            name: self.namespace(),
            labels: self.view.namespace_labels(self.namespace()),
            pods: self.pods.iter().chain(self.unjoined).map(|pod| &*pod.labels).collect(),
            peer_networks: groups::list_peer_networks(self.view, self.group, self.namespace()),
            may_have_pods: &|network| groups::may_have_pods(self.view, self.group, network),
            has_network_policies: groups::has_network_policies(self.view, self.namespace()),
        };
        policies.build_condition(self.group, &pods)
    }

    pub(super) fn next_migration_status(
        &self,
        plugin_policies: Option<&ConditionUpdate>,
    ) -> Option<MigrationStatus> {
        let Self { view, member, group, .. } = *self;
        // A host has traffic before it joins, and a pod after it leaves, so both take the steps.
        let is_host = member.spec.host.is_some();
        let default = (is_host || should_leave(member)).then(Migration::default);
        let spec = group
            .spec
            .migration
            .as_ref()
            .or(default.as_ref())
            .filter(|_| self.is_for_pods() && !self.has_only_networks())?;
        let planner = MigrationPlanner {
            spec,
            object: &member.metadata,
            goal: pods::target_step(group, member),
            now: &view.now.time(),
        };
        let not_joined = self.list_pods_without_member();
        let terminating = self.list_terminating_pods();
        let is_released = self.is_released();
        let is_rehearsal = member.spec.rehearsal == Rehearsal::Enabled;
        let plugin_policies =
            plugin_policies.filter(|condition| condition.reason == REASON_NOT_ENFORCED);
        let key = GroupKey::from_group(group);

        let list_stale_endpoints = |step| {
            if step > MigrationStep::InboundOnly && !is_host {
                services::list_stale_endpoints(self.view, self.namespace())
            } else {
                BTreeSet::new()
            }
        };

        let Some(status) = member.migration() else {
            if is_host {
                return Some(planner.initial_status(!host::is_on_roster(member)));
            }
            // A migration starts with plaintext, so a recreated GroupMember whose pods encrypt skips
            // it. A member alone proves nothing: `unprotect` leaves sidecars on dead nodes behind.
            let recorded = view.has_encrypted(key, self.namespace());
            // An injected pod that still waits for its first keys has never encrypted.
            let encrypts =
                self.pods.iter().any(|pod| pod.is_active() && recorded.unwrap_or(pod.is_running));
            let has_plain_pods = self.unjoined.iter().any(|pod| not_joined.contains(&pod.name));
            let needs_steps = has_plain_pods || is_rehearsal || plugin_policies.is_some();
            let mut first = planner.initial_status(is_released || (needs_steps && !encrypts));
            // Without steps, it is still not complete while any plaintext may remain.
            let has_pods =
                self.pods.iter().any(|pod| pod.is_active() || (pod.is_running && !pod.is_finished));
            if has_pods
                || !(not_joined.is_empty()
                    && terminating.is_empty()
                    && list_stale_endpoints(first.step).is_empty())
            {
                first.from.get_or_insert(first.step);
            }
            return Some(first);
        };
        let is_paused = labels::annotation(&group.metadata, labels::RECONCILE_ANNOTATION)
            == Some(labels::RECONCILE_PAUSED);
        if !is_released && (is_paused || planner.is_idle(status)) {
            return Some(status.clone());
        }
        let unready_nodes = view.nodes().filter(|node| !is_node_ready(node));
        let inputs = pods::MemberMigrationInputs {
            controller: planner,
            status,
            group,
            members: &groups::list_members(view, key),
            pods: self.pods,
            not_joined: &not_joined,
            terminating: &terminating,
            stale_endpoints: &list_stale_endpoints(status.step),
            roster: &self.topic.map_or_else(Vec::new, |topic| topic.pod_states(view.now.instant)),
            is_linked_member: &|address| {
                let contact =
                    link::find_by_address(group, address).and_then(|link| view.contact(link));
                let state = contact.and_then(|contact| contact.state.as_ref());
                state.is_some_and(|state| {
                    link::is_complete(&state.progress) && state.is_member(address)
                })
            },
            unready_nodes: &unready_nodes.map(ResourceExt::name_any).collect(),
            network_policies: &view.network_policies(self.namespace()),
            plugin_policies: plugin_policies.map(|condition| condition.message.as_str()),
            is_rehearsal,
            active_outsiders: member.spec.active_outsiders,
            is_recorded: !is_host && view.is_recorded(key, member),
        };
        Some(if is_released { inputs.follow_release() } else { inputs.advance() })
    }

    /// A pod can run before its status says so. One on an unready node counts too, because it would
    /// join without steps.
    fn list_pods_without_member(&self) -> Vec<String> {
        let unreachable =
            self.pods.iter().filter(|pod| !pod.is_terminating && self.is_unreachable(pod));
        // An agent adds a pod whenever it starts, but a pod without a sidecar never gets one.
        let joins_later = |pod: &Workload| {
            needs_agent(self.member, pod)
                && (pod.node.is_none() || is_stuck(self.view, self.member, pod))
        };
        let all = self.unjoined.iter().chain(unreachable);
        let may_run = all.filter(|pod| !joins_later(pod));
        may_run.map(|pod| pod.name.clone()).collect()
    }

    /// Returns whether a member pod may run although the steps, which wait only for pods with an
    /// address, do not cover it.
    fn is_unreachable(&self, pod: &Workload) -> bool {
        // An injected pod waits for its member, unless it has left an earlier GroupMember since.
        let is_injected = pod.member_pod().is_some_and(has_readiness_gate)
            && pod.created >= self.member.metadata.creation_timestamp;
        pod.kind == Kind::OnNode
            && pod.addresses.is_empty()
            && !pod.is_finished
            && !(is_injected && self.view.is_on_ready_node(pod))
    }

    /// Lists the pods that are being deleted and may send plaintext until they stop. Deleting those
    /// of a dead node is how a user lets the migration continue.
    fn list_terminating_pods(&self) -> Vec<String> {
        let behind = self.pods.iter().filter(|pod| {
            let is_behind = pod.holds_addresses()
                && self.pod_state(pod).is_none_or(|state| state.applied < state.step_since);
            pod.is_terminating && (is_behind || self.is_unreachable(pod))
        });
        // The feed may not have seen yet that such a pod has stopped.
        let unblocked =
            self.topic.into_iter().flat_map(MembershipTopic::terminating_outsiders).filter(|pod| {
                pod.namespace == self.namespace()
                    && self
                        .view
                        .pod(&pod.namespace, &pod.name)
                        .is_none_or(|current| current.uid != pod.uid || !current.holds_addresses())
            });
        let all = self.terminating.iter().chain(behind).copied().chain(unblocked);
        let running = all.filter(|pod| !pod.uses_host_network && self.view.is_on_ready_node(pod));
        running.map(|pod| pod.name.clone()).collect()
    }

    /// Builds the conditions that name the namespaces with which the pods cannot encrypt.
    pub(super) fn build_peer_conditions(&self) -> Vec<ConditionUpdate> {
        let states = self.pods.iter().filter_map(|pod| self.pod_state(pod));
        let encrypting = states.filter(|state| state.step > MigrationStep::InboundOnly);
        let reports: Vec<_> = encrypting.filter_map(|state| Some(state.report?.0)).collect();
        let topic = self.topic.filter(|_| !reports.is_empty());
        topic.map_or_else(Vec::new, |topic| {
            topic
                .unencrypted_peer_namespaces(self.namespace(), &reports)
                .build_conditions()
                .collect()
        })
    }

    pub(super) fn build_migration_conditions(
        &self,
        status: Option<&MigrationStatus>,
    ) -> Vec<ConditionUpdate> {
        if status.is_some() && self.should_encrypt() && self.is_released() {
            return vec![migration::build_released_condition(CONDITION_MIGRATED)];
        }
        let outsiders = desired_outsiders(self.group, self.member);
        if outsiders == Outsiders::Deny && !self.has_member_to_member_rule() {
            let message =
                "`outsiders: Deny` has no effect; add a rule with `between: Members` to the group";
            return vec![ConditionUpdate::new(
                CONDITION_STALLED,
                true,
                "NoRuleBetweenMembers",
                message,
            )];
        }
        status.map(migration::build_migration_conditions).unwrap_or_default()
    }

    /// Returns the next `status.outsiders`.
    pub(super) fn current_outsiders(&self) -> Outsiders {
        let is_denied = pods::denies_non_members(self.group, self.member);
        if is_denied { Outsiders::Deny } else { Outsiders::Allow }
    }

    pub(super) fn build_exposure_status(&self) -> Option<ExposureStatus> {
        self.topic.filter(|_| self.has_member_to_member_rule())?;
        let running = self.pods.iter().filter(|pod| pod.is_active());
        exposure::build_status(
            running.map(|pod| (&pod.identity, self.pod_state(pod).and_then(|state| state.report))),
            self.member.status.as_ref().and_then(|status| status.exposure.as_ref()),
            &self.view.now.time(),
        )
    }
}
