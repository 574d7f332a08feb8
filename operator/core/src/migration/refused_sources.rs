//! Finds the plaintext that the members of a group drop once its migration is complete.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::policy::Action;
use crds::v1alpha1::{Direction, GroupMember, MemberDirection, MigrationStep};
use ipnet::IpNet;

use super::networks;
use crate::pods::injection::ResourceIndex;
use crate::resources::deletion::desired_direction;
use crate::resources::group_sharing::GroupKey;
use crate::resources::rule_expansion::expand_rule;

/// Returns the networks from which a pod of `member` at `address` surely drops all plaintext.
pub fn list_refused_sources(
    catalog: &ResourceIndex<'_>,
    member: &GroupMember,
    address: IpAddr,
) -> BTreeSet<IpNet> {
    let spec = &member.spec;
    let is_enforcing = catalog.find_referenced_group(member).is_some_and(|group| {
        group.spec.direction == Direction::Bidirectional
            && networks::migration_status(group)
                .is_none_or(|status| status.step >= MigrationStep::Bidirectional)
    }) && matches!(
        desired_direction(member),
        MemberDirection::Inherit | MemberDirection::Bidirectional
    );
    let associations = catalog.associations().iter();
    let own =
        associations.filter(|it| GroupKey::from_association(it) == GroupKey::from_member(member));
    let rules = own.flat_map(|association| &association.spec.rules);
    let rules: Vec<_> = rules.flat_map(|rule| expand_rule(rule).unwrap_or_default()).collect();
    let has_exceptions = !(spec.bypass.is_empty() && spec.bypass_pods.is_empty())
        || rules.iter().any(|rule| rule.action == Action::Deny);
    if !is_enforcing || has_exceptions {
        return BTreeSet::new();
    }
    let covering =
        rules.iter().filter(|rule| rule.protocol.is_none() && rule.destination.contains(&address));
    covering.map(|rule| rule.source).collect()
}
