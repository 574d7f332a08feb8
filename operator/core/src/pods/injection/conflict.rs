//! Detects GroupMembers that cannot be combined in one pod.

use crds::policy::{Action, Rule};
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember, MemberPlacement};

use super::ResourceIndex;
use crate::resources::group_sharing::GroupKey;
use crate::resources::pod_selection::group_member_name;
use crate::resources::rejection::Rejection;
use crate::resources::rule_expansion::{expand_rule, rules_overlap};

/// The reason why several GroupMembers cannot apply to the same pod. The webhook rejects such a pod
/// rather than choosing between the GroupMembers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipConflict {
    #[error(
        "GroupMember `{member}` references GetVpnGroup `{group}`, which is not in this namespace; create it first"
    )]
    NoGroup { member: String, group: String },
    #[error(transparent)]
    NotAllowed(Rejection),
    /// A GroupMember with `placement: Node` references a group that uses a pre-shared key. Node
    /// agents cannot get the key, because they do not read users' Secrets.
    #[error(
        "GroupMember `{member}` has `placement: Node`, but node agents cannot read the pre-shared key of group `{group}`; use certificates or `placement: Sidecar`"
    )]
    PreSharedKeyOnNode { member: String, group: String },
    #[error(
        "GroupMembers `{one}` and `{other}` both reference group `{group}`; a pod can join a group only once"
    )]
    SameGroup { one: String, other: String, group: String },
    #[error(
        "GroupMembers `{one}` and `{other}` reference groups with the same `groupID` {number}, which must be unique within a pod; make sure that only one of these GroupMembers selects the pod"
    )]
    SameGroupId { one: String, other: String, number: i32 },
    /// Two GroupMembers disagree on a pod-wide setting.
    #[error(
        "GroupMembers `{one}` and `{other}` differ in `spec.{field}`, which applies to the whole pod; set the same value in both"
    )]
    SettingMismatch { one: String, other: String, field: &'static str },
    #[error(
        "groups `{one}` and `{other}` have overlapping rules: rule `{one_rule}` overlaps rule `{other_rule}`; a pod can join both groups only if their rules do not overlap"
    )]
    Overlap { one: String, one_rule: String, other: String, other_rule: String },
}

/// Returns the first conflict that prevents `members` from being combined in one pod.
pub fn find_conflict(
    members: &[&GroupMember],
    catalog: &ResourceIndex<'_>,
) -> Option<MembershipConflict> {
    let mut groups: Vec<(&GroupMember, &GetVpnGroup)> = Vec::new();
    for member in members {
        let group = match catalog.resolve_group(member) {
            Ok(group) => group,
            Err(conflict) => return Some(conflict),
        };
        if member.spec.placement == MemberPlacement::Node
            && group.spec.authentication.mode == AuthenticationMode::PreSharedKey
        {
            return Some(MembershipConflict::PreSharedKeyOnNode {
                member: group_member_name(member),
                group: member.spec.group_ref.name.clone(),
            });
        }
        groups.push((member, group));
    }
    let pairs = || {
        groups.iter().enumerate().flat_map(|(index, one)| {
            let later = groups.iter().skip(index + 1);
            later.map(move |other| (one, other))
        })
    };
    for ((one, one_group), (other, other_group)) in pairs() {
        if GroupKey::from_member(one) == GroupKey::from_member(other) {
            return Some(MembershipConflict::SameGroup {
                one: group_member_name(one),
                other: group_member_name(other),
                group: one.spec.group_ref.name.clone(),
            });
        }
        if one_group.spec.group_id == other_group.spec.group_id {
            return Some(MembershipConflict::SameGroupId {
                one: group_member_name(one),
                other: group_member_name(other),
                number: one_group.spec.group_id,
            });
        }
        if let Some(field) = find_conflicting_pod_setting(one, other) {
            return Some(MembershipConflict::SettingMismatch {
                one: group_member_name(one),
                other: group_member_name(other),
                field,
            });
        }
    }
    if groups.len() < 2 {
        return None;
    }
    let group_rules: Vec<(String, Vec<Rule>)> =
        groups.iter().map(|(_, group)| collect_permit_rules(group, catalog)).collect();
    for (index, (one, rules)) in group_rules.iter().enumerate() {
        for (other, other_rules) in group_rules.iter().skip(index + 1) {
            for rule in rules {
                if let Some(other_rule) =
                    other_rules.iter().find(|other_rule| rules_overlap(rule, other_rule))
                {
                    return Some(MembershipConflict::Overlap {
                        one: one.clone(),
                        one_rule: rule.name.clone(),
                        other: other.clone(),
                        other_rule: other_rule.name.clone(),
                    });
                }
            }
        }
    }
    None
}

/// Returns the first pod-wide field in which two GroupMembers differ.
fn find_conflicting_pod_setting(one: &GroupMember, other: &GroupMember) -> Option<&'static str> {
    let one = &one.spec;
    let other = &other.spec;
    let sorted = |interfaces: &[String]| {
        let mut interfaces = interfaces.to_vec();
        interfaces.sort_unstable();
        interfaces
    };
    let mtu = one.sidecar.mtu_bytes;
    let other_mtu = other.sidecar.mtu_bytes;
    [
        (sorted(&one.interfaces) != sorted(&other.interfaces), "interfaces"),
        (one.local_interface != other.local_interface, "localInterface"),
        (one.failure_mode != other.failure_mode, "failureMode"),
        (one.placement != other.placement, "placement"),
        (mtu != 0 && other_mtu != 0 && mtu != other_mtu, "sidecar.mtuBytes"),
    ]
    .into_iter()
    .find_map(|(differs, field)| differs.then_some(field))
}

/// Returns the group's name and permit rules, including the generated reverse-direction rules.
/// Skips invalid rules, because they encrypt nothing.
fn collect_permit_rules(group: &GetVpnGroup, catalog: &ResourceIndex<'_>) -> (String, Vec<Rule>) {
    let group = GroupKey::from_group(group);
    let rules = catalog
        .associations
        .iter()
        .filter(|association| GroupKey::from_association(association) == group)
        .flat_map(|association| &association.spec.rules)
        .flat_map(|rule| expand_rule(rule).unwrap_or_default())
        .filter(|rule| rule.action == Action::Permit)
        .collect();
    (group.name.to_owned(), rules)
}
