//! Advances the migration of a group's network-based rules.

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, MigrationStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::key_server::status::{Facts, status_with};
use operator_core::migration::{Controller, networks};

use crate::cluster_cache::Stores;
use crate::member_lists::Rows;
use crate::sharing;
use crate::status::now;

fn controller<'a>(group: &'a GetVpnGroup, now: &'a Time) -> Option<Controller<'a>> {
    Some(Controller {
        spec: group.spec.migration.as_ref()?,
        object: &group.metadata,
        goal: networks::goal(group),
        now,
    })
}

/// Returns the stored migration status, or the initial status if none is stored yet.
pub(super) fn current(
    group: &GetVpnGroup,
    policy: Option<&GroupPolicy>,
) -> Option<MigrationStatus> {
    let stored = networks::status(group).cloned();
    stored.or_else(|| networks::start(&controller(group, &now())?, group, policy?))
}

/// Builds the group's status, advancing the migration from `current`.
pub(super) fn status(
    stores: &Stores,
    facts: &Facts<'_>,
    current: Option<&MigrationStatus>,
    rows: Option<&Rows>,
) -> GetVpnGroupStatus {
    let group = facts.group;
    let (mut migration, mut conditions) = (None, Vec::new());
    if let Some((controller, status)) = controller(group, &facts.now).zip(current) {
        let members = sharing::allowed_members(stores, group);
        let members = &members.iter().map(AsRef::as_ref).collect::<Vec<_>>();
        let observed = networks::Observed {
            controller,
            status,
            group,
            members,
            registered: rows
                .filter(|_| facts.policy_in_force == Some(true) && facts.retried.is_none()),
            last_rekey: facts
                .key_server_view()
                .and_then(|it| it.last_rekey.as_ref()),
        };
        let next = migration.insert(controller.advance(status, || observed.evidence()));
        conditions = networks::conditions(next, members);
    }
    GetVpnGroupStatus {
        migration,
        ..status_with(facts, conditions)
    }
}
