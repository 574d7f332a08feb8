//! Switches a group's traffic between plaintext and encryption in steps. This module handles the
//! rules that select traffic by CIDR.

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, MigrationStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::key_server::status::{GroupStatusInputs, compute_status_with_conditions};
use operator_core::migration::{MigrationPlanner, networks};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::opt_out::next_encrypted_namespaces;
use runtime::lock;

use crate::cache::member_lists::RegisteredMembersByName;
use crate::cache::sharing;
use crate::context::Context;
use crate::status::now;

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
) -> Option<MigrationStatus> {
    let stored = networks::migration_status(group).cloned();
    stored.or_else(|| {
        networks::initial_status(&create_migration_planner(group, &now())?, group, policy?)
    })
}

/// Builds the group's status, including its next migration status. `current` is the migration
/// status before this update.
pub(super) fn build_group_status(
    context: &Context,
    inputs: &GroupStatusInputs<'_>,
    current: Option<&MigrationStatus>,
    rows: Option<&RegisteredMembersByName>,
) -> GetVpnGroupStatus {
    let (group, cache) = (inputs.group, &context.cache);
    let (mut migration, mut conditions) = (None, Vec::new());
    let members = sharing::members_in_allowed_namespaces(cache, group);
    let members = &members.iter().map(AsRef::as_ref).collect::<Vec<_>>();
    if let Some((planner, status)) = create_migration_planner(group, &inputs.now).zip(current) {
        let observed = networks::GroupMigrationInputs {
            controller: planner,
            status,
            group,
            members,
            registered: rows
                .filter(|_| inputs.policy_active == Some(true) && inputs.transient_error.is_none()),
            last_rekey: inputs
                .group_status_from_primary()
                .and_then(|it| it.last_rekey.as_ref()),
        };
        let next = migration.insert(planner.advance_migration(status, || observed.find_blockers()));
        conditions = networks::build_group_conditions(next, members);
    }
    if let Some(topic) = lock(&context.topics).get(&GroupKey::from_group(group).to_string()) {
        conditions.extend(topic.unencrypted_namespaces().build_conditions());
    }
    let is_allowed = |name: &str| {
        let exists =
            (cache.namespaces.as_ref()).is_none_or(|it| it.get_cluster_scoped(name).is_some());
        exists && sharing::allows_namespace(cache, group, name)
    };
    GetVpnGroupStatus {
        migration,
        encrypted_namespaces: next_encrypted_namespaces(group, members, is_allowed),
        ..compute_status_with_conditions(inputs, conditions)
    }
}
