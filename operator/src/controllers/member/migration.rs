//! Computes two parts of a GroupMember's status from its pods' reports: the migration progress and
//! the unencrypted flows.

use std::collections::BTreeSet;

use crds::policy::{Action, GroupPolicy, Rule};
use crds::v1alpha1::{
    ExposureStatus, GetVpnGroup, GroupMember, MigrationStatus, MigrationStep, Outsiders,
};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::conditions::{CONDITION_MIGRATED, CONDITION_STALLED, ConditionUpdate};
use operator_core::feed::is_node_ready;
use operator_core::group_member::pods::is_active_and_has_ip;
use operator_core::group_member::status::CONDITION_INJECTION_ALLOWED;
use operator_core::group_sharing::GroupKey;
use operator_core::labels;
use operator_core::migration::{self, MigrationPlanner, pods};
use runtime::{clock, lock};

use crate::cache::sharing;
use crate::cache::unwatched_pods;
use crate::context::Context;
use crate::error::Error;
use crate::status::now;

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
    context.cache.is_namespace_released(&namespace)
}

fn list_unready_nodes(context: &Context) -> BTreeSet<String> {
    let nodes = context.cache.nodes.all().into_iter();
    let unready = nodes.filter(|it| !is_node_ready(it));
    unready.map(|it| it.name_any()).collect()
}

impl AcceptedMember<'_> {
    fn has_member_to_member_rule(&self) -> bool {
        self.policy.rules().any(Rule::is_between_members)
    }

    /// Computes the GroupMember's next migration status.
    ///
    /// `unjoined_pods` lists the pods that match the selector but have not joined the group.
    pub(super) async fn compute_migration_status(
        &self,
        unjoined_pods: &[String],
    ) -> Result<Option<MigrationStatus>, Error> {
        let Self {
            context,
            member,
            group,
            ..
        } = *self;
        let has_only_networks = !self.has_member_to_member_rule()
            && self.policy.rules().any(|it| it.action == Action::Permit);
        let is_for_pods = member.spec.pod_selector.is_some() || !self.pods.is_empty();
        let Some(spec) = group
            .spec
            .migration
            .as_ref()
            .filter(|_| is_for_pods && !has_only_networks)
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
            // A pod on a dead node cannot join until the node returns.
            let unready_nodes = list_unready_nodes(context);
            let outsiders = context.cache.outsiders.address_owners();
            let stranded = outsiders
                .iter()
                .filter(|it| unready_nodes.contains(&it.node));
            let stranded: BTreeSet<_> = stranded.map(|it| Some(&*it.uid)).collect();
            not_joined.extend(
                running
                    .into_iter()
                    .filter(|it| !stranded.contains(&it.uid.as_deref()))
                    .filter_map(|it| it.name)
                    .filter(|it| unjoined_pods.contains(it)),
            );
        }
        let planner = MigrationPlanner {
            spec,
            object: &member.metadata,
            goal: pods::target_step(group, member),
            now: &now(),
        };
        let Some(status) = member.migration() else {
            // A gradual migration starts with all pods sending plaintext. Skip the migration if any
            // pod already encrypts. That happens when a GroupMember is recreated.
            let has_members = self.pods.iter().any(|it| is_active_and_has_ip(it));
            return Ok(Some(planner.initial_status(
                is_released || (!not_joined.is_empty() && !has_members),
            )));
        };
        if !is_released
            && labels::annotation(&group.metadata, labels::RECONCILE_ANNOTATION)
                == Some(labels::RECONCILE_PAUSED)
        {
            return Ok(Some(status.clone()));
        }
        Ok(Some(if is_released {
            self.observe(planner, status, &not_joined, |it| it.follow_release())
        } else {
            planner.advance_migration(status, || {
                self.observe(planner, status, &not_joined, |it| it.find_blockers())
            })
        }))
    }

    /// Collects the state of the group's members and passes it to `evaluate`.
    fn observe<T>(
        &self,
        planner: MigrationPlanner<'_>,
        status: &MigrationStatus,
        not_joined: &[String],
        evaluate: impl FnOnce(&pods::MemberMigrationInputs<'_>) -> T,
    ) -> T {
        let (context, group) = (self.context, self.group);
        let members = sharing::members_in_allowed_namespaces(&context.cache, group);
        let unready_nodes = list_unready_nodes(context);
        let topics = lock(&context.topics);
        let topic = topics.get(&GroupKey::from_group(group).to_string());
        evaluate(&pods::MemberMigrationInputs {
            controller: planner,
            status,
            group,
            members: &members.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
            pods: self.pods,
            not_joined,
            roster: &topic
                .map(|it| it.pod_states(clock::now()))
                .unwrap_or_default(),
            unready_nodes: &unready_nodes,
        })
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
        operator_core::exposure::build_status(running.map(|it| (*it, report(it))), previous, &now())
    }
}
