//! The parts of a GroupMember's status that follow from its members' reports: the migration and the
//! traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::policy::{Action, GroupPolicy, Rule};
use crds::v1alpha1::{
    ExposureStatus, GetVpnGroup, GroupMember, Migration, MigrationStatus, MigrationStep, Outsiders,
    Rehearsal, TrafficStatus,
};
use kube::ResourceExt;

use crate::cluster::groups;
use crate::cluster::index::{Selection, View};
use crate::feed::{MembershipTopic, PodState, is_node_ready};
use crate::migration::plugin_policies::{NamespacePods, REASON_NOT_ENFORCED};
use crate::migration::{self, MigrationPlanner, pods};
use crate::objects::conditions::{CONDITION_MIGRATED, CONDITION_STALLED, ConditionUpdate};
use crate::objects::labels;
use crate::pods::node_context::pod_location_for_node;
use crate::pods::services::find_stale_endpoints;
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;
use crate::traffic::exposure;
use crate::traffic::ledgers::Ledgers;
use crate::workload::Workload;

/// A GroupMember that passed validation against its group.
pub(super) struct AcceptedMember<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) topic: Option<&'a MembershipTopic>,
    pub(super) member: &'a GroupMember,
    pub(super) group: &'a GetVpnGroup,
    pub(super) policy: &'a GroupPolicy,
    /// The pods that joined the group through this GroupMember, or its host.
    pub(super) pods: &'a [&'a Workload],
    /// The pods that it selects, but that have no member.
    pub(super) unjoined: &'a [&'a Workload],
}

impl AcceptedMember<'_> {
    fn namespace(&self) -> &str {
        self.member
            .metadata
            .namespace
            .as_deref()
            .unwrap_or_default()
    }

    fn has_member_to_member_rule(&self) -> bool {
        self.policy.rules().any(Rule::is_between_members)
    }

    fn is_for_pods(&self) -> bool {
        self.member.spec.pod_selector.is_some() || !self.pods.is_empty()
    }

    fn is_released(&self) -> bool {
        self.member.spec.host.is_none() && self.view.is_released(self.namespace())
    }

    fn should_encrypt(&self) -> bool {
        pods::target_step(self.group, self.member) > MigrationStep::InboundOnly
    }

    fn pod_state(&self, pod: &Workload) -> Option<PodState<'_>> {
        self.topic?.pod_state(&pod.uid, self.view.now.instant)
    }

    /// Returns whether the next step may start to encrypt.
    pub(super) fn may_begin(&self) -> bool {
        self.group.spec.migration.is_some()
            && self.is_for_pods()
            && self.should_encrypt()
            && (self.member.migration())
                .is_none_or(|status| status.step == MigrationStep::InboundOnly)
    }

    /// Returns the condition that names the plugin policies that encryption bypasses.
    pub(super) fn check_plugin_policies(&self) -> Option<ConditionUpdate> {
        let policies = self.view.plugin_policies().filter(|_| self.is_for_pods())?;
        let pods = NamespacePods {
            name: self.namespace(),
            labels: self.view.namespace_labels(self.namespace()),
            pods: self
                .pods
                .iter()
                .chain(self.unjoined)
                .map(|pod| &*pod.labels)
                .collect(),
        };
        policies.build_condition(self.group, &pods)
    }

    pub(super) fn next_migration_status(
        &self,
        plugin_policies: Option<&ConditionUpdate>,
    ) -> Option<MigrationStatus> {
        let Self {
            view,
            member,
            group,
            ..
        } = *self;
        let has_only_networks = !self.has_member_to_member_rule()
            && self
                .policy
                .rules()
                .any(|rule| rule.action == Action::Permit);
        // A host has traffic before it joins, so it always takes the steps.
        let for_host = member.spec.host.as_ref().map(|_| Migration::default());
        let spec = (group.spec.migration.as_ref().or(for_host.as_ref()))
            .filter(|_| self.is_for_pods() && !has_only_networks)?;
        let planner = MigrationPlanner {
            spec,
            object: &member.metadata,
            goal: pods::target_step(group, member),
            now: &view.now.time(),
        };
        // A pod on an unready node counts too. It may still run, and would join without steps.
        let not_joined = self.unjoined.iter().filter(|pod| pod.is_running);
        let not_joined = Vec::from_iter(not_joined.map(|pod| pod.name.clone()));
        let is_released = self.is_released();
        let is_rehearsal = member.spec.rehearsal == Rehearsal::Enabled;
        let plugin_policies =
            plugin_policies.filter(|condition| condition.reason == REASON_NOT_ENFORCED);
        let key = GroupKey::from_group(group);

        let Some(status) = member.migration() else {
            if for_host.is_some() {
                return Some(planner.initial_status(!host::is_on_roster(member)));
            }
            // A migration starts with plaintext, so a recreated GroupMember whose pods encrypt skips
            // it. A member alone proves nothing: `unprotect` leaves sidecars on dead nodes behind.
            let encrypts = self.pods.iter().any(|pod| pod.is_active())
                && view.has_encrypted(key, self.namespace());
            let needs_steps = !not_joined.is_empty() || is_rehearsal || plugin_policies.is_some();
            return Some(planner.initial_status(is_released || (needs_steps && !encrypts)));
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
            stale_endpoints: &match status.step {
                MigrationStep::InboundOptional => self.list_stale_endpoints(),
                _ => BTreeSet::new(),
            },
            roster: &(self.topic).map_or_else(Vec::new, |topic| topic.pod_states(view.now.instant)),
            unready_nodes: &unready_nodes.map(ResourceExt::name_any).collect(),
            network_policies: &view.network_policies(self.namespace()),
            plugin_policies: plugin_policies.map(|condition| condition.message.as_str()),
            is_rehearsal,
        };
        Some(match is_released {
            true => inputs.follow_release(),
            false => inputs.advance(),
        })
    }

    fn list_stale_endpoints(&self) -> BTreeSet<IpAddr> {
        let pods = self
            .view
            .pods(Selection::Namespace(self.namespace()))
            .into_iter();
        let holders = pods.filter(|pod| pod.pod.is_some() || pod.holds_addresses());
        let nodes = (self.view.nodes()).flat_map(|node| pod_location_for_node(node).node_addresses);
        let in_use = holders
            .flat_map(|pod| pod.addresses.iter().copied())
            .chain(nodes);
        find_stale_endpoints(
            self.view.endpoint_slices(self.namespace()),
            &in_use.collect(),
        )
    }

    /// Builds the conditions that name the namespaces with which the pods cannot encrypt.
    pub(super) fn build_peer_conditions(&self) -> Vec<ConditionUpdate> {
        let states = self.pods.iter().filter_map(|pod| self.pod_state(pod));
        let encrypting = states.filter(|state| state.step > MigrationStep::InboundOnly);
        let reports = Vec::from_iter(encrypting.filter_map(|state| Some(state.report?.0)));
        let topic = self.topic.filter(|_| !reports.is_empty());
        topic.map_or_else(Vec::new, |topic| {
            (topic.unencrypted_peer_namespaces(self.namespace(), &reports))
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

    pub(super) fn build_traffic_status(&self, ledgers: &mut Ledgers) -> Option<TrafficStatus> {
        let now = self.view.now.seconds();
        let running = self.pods.iter().filter(|pod| pod.is_active());
        self.has_member_to_member_rule().then(|| {
            ledgers.restart_after_migrations(
                self.member,
                |name| self.view.members(name).cloned().collect(),
                now,
            );
            ledgers.build_status(
                self.member,
                &Vec::from_iter(running.map(|pod| &pod.identity)),
                now,
            )
        })
    }

    pub(super) fn build_exposure_status(&self) -> Option<ExposureStatus> {
        self.topic.filter(|_| self.has_member_to_member_rule())?;
        let running = self.pods.iter().filter(|pod| pod.is_active());
        exposure::build_status(
            running.map(|pod| {
                (
                    &pod.identity,
                    self.pod_state(pod).and_then(|state| state.report),
                )
            }),
            self.member
                .status
                .as_ref()
                .and_then(|status| status.exposure.as_ref()),
            &self.view.now.time(),
        )
    }
}
