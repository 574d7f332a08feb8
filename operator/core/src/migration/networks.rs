//! Gradually enables or disables encryption for a group's CIDR-based rules. Gateways, VMs and pods
//! receive each migration step in a rekey.

use std::collections::BTreeMap;

use crds::admin::status::{LastRekeyStatus, MemberRow};
use crds::policy::{self, ACCEPT_UNENCRYPTED, Action, GroupPolicy, Rule};
use crds::v1alpha1::{Direction, GetVpnGroup, GroupMember, MigrationStatus, MigrationStep};

use super::{
    Blocker, MigrationBlockers, MigrationPlanner, REASON_MIGRATING,
    format_problem_and_affected_objects, is_released, wait_for, wait_if,
};
use crate::member_status::CONDITION_REGISTERED;
use crate::migration::plugin_policies::REASON_NOT_ENFORCED;
use crate::objects::conditions::{
    CONDITION_MIGRATED, CONDITION_READY, ConditionStatus, ConditionUpdate, find_condition,
    is_condition_true,
};
use crate::objects::list_utils::sorted_unique;
use crate::resources::pod_selection::group_member_name;
use crate::resources::rule_expansion::is_multicast;

/// Returns the target migration step for the group's `direction`.
pub fn target_step(group: &GetVpnGroup) -> MigrationStep {
    match group.spec.direction {
        Direction::Bidirectional => MigrationStep::Bidirectional,
        Direction::ReceiveOnly => MigrationStep::InboundOnly,
    }
}

/// Returns the group's `status.migration`, or `None` if `spec.migration` is not set.
pub fn migration_status(group: &GetVpnGroup) -> Option<&MigrationStatus> {
    group.spec.migration.as_ref().and(group.status.as_ref()?.migration.as_ref())
}

/// Returns the initial status of a group's migration to encryption, or `None` if the policy has no
/// permit rule yet.
///
/// If the group's previous policy already had permit rules, no gradual transition is needed. The
/// migration then starts at the target step.
pub fn initial_status(
    controller: &MigrationPlanner<'_>,
    group: &GetVpnGroup,
    policy: &GroupPolicy,
) -> Option<MigrationStatus> {
    let mut permits = policy.rules().filter(|it| it.action == Action::Permit).peekable();
    permits.peek()?;
    let before = group.status.as_ref().and_then(|it| it.policy.as_ref());
    let is_new = before.is_none_or(|it| it.permit_rules == 0);
    // Multicast in a group of pods follows the steps of those pods.
    let has_pods = policy.rules().any(|rule| rule.is_between_members());
    let has_networks =
        permits.any(|rule| !(rule.is_between_members() || has_pods && is_multicast(rule)));
    Some(controller.initial_status(is_new && has_networks))
}

/// Adjusts the direction and rules of `policy` to implement the given migration step.
pub fn apply_step_to_policy(policy: &mut GroupPolicy, step: MigrationStep) {
    policy.direction = match step {
        MigrationStep::InboundOnly => policy::Direction::ReceiveOnly,
        _ => policy::Direction::Both,
    };
    if let Some(first) =
        policy.security_associations.first_mut().filter(|_| step < MigrationStep::Bidirectional)
    {
        let rule = Rule {
            name: "implicit.migration".to_owned(),
            action: Action::Deny,
            protocol: None,
            source: ACCEPT_UNENCRYPTED,
            destination: ACCEPT_UNENCRYPTED,
            source_ports: Vec::new(),
            destination_ports: Vec::new(),
        };
        first.rules.insert(0, rule);
    }
}

/// The observed key server state that determines a group's next migration step.
pub struct GroupMigrationInputs<'a> {
    pub controller: MigrationPlanner<'a>,
    pub status: &'a MigrationStatus,
    pub group: &'a GetVpnGroup,
    /// The group's GroupMembers in all allowed namespaces.
    pub members: &'a [&'a GroupMember],
    /// The registered members, keyed by host name. `None` until the key servers have applied the
    /// policy for the current migration step.
    pub registered: Option<&'a BTreeMap<String, MemberRow>>,
    pub last_rekey: Option<&'a LastRekeyStatus>,
}

impl GroupMigrationInputs<'_> {
    pub fn find_blockers(&self) -> MigrationBlockers {
        let Some(registered) = self.registered else {
            return MigrationBlockers {
                applied: Err(Blocker::new(
                    "the key servers have not applied the migration step yet",
                )),
                ready: Ok(()),
                working: Ok(()),
            };
        };
        let unacknowledged = registered.iter().filter(|(_, it)| it.missed_rekeys > 0);
        let unacknowledged = format_problem_and_affected_objects(
            "members did not acknowledge the last rekey",
            unacknowledged.map(|(name, _)| format!("`{name}`")),
        );
        let is_sending = self.last_rekey.is_some_and(|it| !it.complete)
            || self.controller.seconds_since_step_started(self.status)
                <= self.group.spec.traffic.activation_delay_seconds.into();
        let is_registered = |member: &GroupMember| {
            let Some(status) = &member.status else {
                return false;
            };
            // The identity of a joined host also has the ID of its token.
            if member.spec.pod_selector.is_some()
                || member.spec.host.is_some()
                || status.pods.as_ref().is_some_and(|it| it.injected > 0)
            {
                return is_condition_true(&status.conditions, CONDITION_REGISTERED);
            }
            let namespace = member.metadata.namespace.as_deref().unwrap_or_default();
            registered.contains_key(&crds::pod::identity(&group_member_name(member), namespace))
        };
        let not_ready =
            describe_matching_members("GroupMembers are not registered", self.members, |it| {
                !is_registered(it) && !is_released(it)
            })
            .or_else(|| {
                let problem = "GroupMembers have the condition `PluginPolicies`";
                describe_matching_members(problem, self.members, |member| {
                    let mut conditions = member.status.iter().flat_map(|it| &it.conditions);
                    self.status.step == MigrationStep::InboundOnly
                        && conditions.any(|it| it.reason == REASON_NOT_ENFORCED)
                })
            })
            .or_else(|| {
                (registered.len() < 2).then(|| "fewer than two members are registered".to_owned())
            });
        MigrationBlockers {
            applied: wait_for(unacknowledged.clone())
                .and(wait_if(is_sending, "sending the step to the members")),
            ready: wait_for(not_ready),
            working: wait_for(unacknowledged),
        }
    }
}

fn describe_matching_members(
    problem: &str,
    members: &[&GroupMember],
    matches: impl Fn(&GroupMember) -> bool,
) -> Option<String> {
    let names = members.iter().filter(|it| matches(it));
    let names = names.map(|it| {
        format!(
            "`{}/{}`",
            it.metadata.namespace.as_deref().unwrap_or_default(),
            group_member_name(it)
        )
    });
    format_problem_and_affected_objects(problem, sorted_unique(names))
}

/// Builds a group's migration conditions.
///
/// The `Migrated` condition is true only after all GroupMembers have also finished migrating. A
/// migrating GroupMember does not affect the group's `Ready` condition.
pub fn build_group_conditions(
    status: &MigrationStatus,
    members: &[&GroupMember],
) -> Vec<ConditionUpdate> {
    let mut updates = super::build_migration_conditions(status);
    if let Some(migrated) =
        updates.first().filter(|it| it.status == ConditionStatus::False).cloned()
    {
        updates.push(ConditionUpdate { kind: CONDITION_READY, ..migrated });
        return updates;
    }
    let is_pending = |member: &GroupMember| {
        let status = member
            .status
            .as_ref()
            .filter(|it| Some(it.observed_generation) == member.metadata.generation);
        status.is_none_or(|it| {
            find_condition(&it.conditions, CONDITION_MIGRATED).is_some_and(|it| it.status != "True")
        })
    };
    match describe_matching_members("GroupMembers are migrating", members, is_pending) {
        Some(message) => {
            vec![ConditionUpdate::new(CONDITION_MIGRATED, false, REASON_MIGRATING, message)]
        }
        None => updates,
    }
}
