//! Completes a group's status. The group's own migration is that of its rules with CIDRs.

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, LinkStatus, MigrationStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::cluster::coverage::CoveragePlanner;
use crate::cluster::groups::{RegisteredMembers, describe_waiting_deletion, list_members};
use crate::cluster::groups::{default_ip_blocks, list_known_pod_families, observe_announcements};
use crate::cluster::index::View;
use crate::cluster::links::build_condition;
use crate::feed::MembershipTopic;
use crate::key_server::status::{GroupStatusInputs, compute_status_with_conditions};
use crate::migration::announcements::allowed_protocols;
use crate::migration::{MigrationPlanner, networks};
use crate::objects::conditions::ConditionUpdate;
use crate::resources::deletion::CONDITION_DELETION_WAITING;
use crate::resources::group_sharing::{self, GroupKey};
use crate::resources::opt_out::next_encrypted_namespaces;
use crate::traffic::enforcement::{self, PolicyState};

fn create_migration_planner<'a>(
    group: &'a GetVpnGroup,
    now: &'a Time,
) -> Option<MigrationPlanner<'a>> {
    Some(MigrationPlanner {
        spec: group.spec.migration.as_ref()?,
        object: &group.metadata,
        goal: networks::target_step(group),
        now,
    })
}

/// Returns the stored migration status, or the initial status if none is stored yet.
pub(super) fn current_migration_status(
    group: &GetVpnGroup,
    policy: Option<&GroupPolicy>,
    now: &Time,
) -> Option<MigrationStatus> {
    let stored = networks::migration_status(group).cloned();
    stored.or_else(|| {
        networks::initial_status(&create_migration_planner(group, now)?, group, policy?)
    })
}

/// Builds the group's status, including its next migration status. `current` is the migration
/// status before this update. `links` are the next ones.
pub(super) fn build_status(
    view: &View<'_>,
    topic: Option<&MembershipTopic>,
    inputs: &GroupStatusInputs<'_>,
    policy: Option<&GroupPolicy>,
    current: Option<&MigrationStatus>,
    rows: Option<&RegisteredMembers>,
    links: Vec<LinkStatus>,
) -> GetVpnGroupStatus {
    let group = inputs.group;
    let mut migration = None;
    let mut conditions = Vec::new();
    let members = &list_members(view, GroupKey::from_group(group));
    if let Some((planner, status)) = create_migration_planner(group, &inputs.now).zip(current) {
        let observed = networks::GroupMigrationInputs {
            controller: planner,
            status,
            group,
            members,
            registered: rows
                .filter(|_| inputs.policy_active == Some(true) && inputs.transient_error.is_none()),
            last_rekey: inputs.group_status_from_primary().and_then(|it| it.last_rekey.as_ref()),
        };
        let next = migration.insert(planner.advance_migration(status, || observed.find_blockers()));
        conditions = networks::build_group_conditions(next, members);
    }
    if let Some(topic) = topic {
        conditions.extend(topic.unencrypted_namespaces().build_conditions());
    }
    if let Some(message) = describe_waiting_deletion(view, group) {
        conditions.push(ConditionUpdate::new(CONDITION_DELETION_WAITING, true, "InUse", message));
    }
    let announcements = observe_announcements(view, group).map(|observed| observed.advance());
    let (flow_announcements, flows_checked) = announcements.unwrap_or_default();
    conditions.extend(flows_checked.into_iter().chain(build_condition(&links)));
    let is_allowed = |name: &str| {
        let exists =
            !view.options().watch_namespaces.is_empty() || view.namespace_labels(name).is_some();
        exists && group_sharing::allows_namespace(group, name, &view.known_labels(name))
    };
    let mut status = GetVpnGroupStatus {
        migration,
        flow_announcements,
        allowed_protocols: allowed_protocols(group).to_vec(),
        links,
        ip_blocks: default_ip_blocks(view, group),
        known_pod_families: list_known_pod_families(view, group),
        skipped_namespaces: CoveragePlanner::new(view, group)
            .map_or_else(Vec::new, |coverage| coverage.list_skipped()),
        encrypted_namespaces: next_encrypted_namespaces(group, members, is_allowed),
        ..compute_status_with_conditions(inputs, conditions)
    };
    enforcement::update(
        &mut status.enforcement,
        &mut status.interruptions,
        group,
        PolicyState {
            desired: policy,
            is_pending: group.spec.external_key_servers.is_none()
                && inputs.policy_active != Some(true),
        },
        members,
        &view.now.time(),
    );
    status
}
