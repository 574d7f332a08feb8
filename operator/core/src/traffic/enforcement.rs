//! Records since when each namespace of a group enforces encryption, and when it did not.

use std::collections::{BTreeMap, BTreeSet};

use crds::v1alpha1::{
    Direction, Enforcement, GetVpnGroup, GroupMember, Interruption, MemberDirection, MigrationStep,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::verdict::find_left_out_condition;

const MAX_NAMESPACES: usize = 1000;
const MAX_INTERRUPTIONS: usize = 100;

/// Updates the lists of a group's status. `members` are the group's GroupMembers.
pub fn update(
    enforced: &mut Vec<Enforcement>,
    interruptions: &mut Vec<Interruption>,
    group: &GetVpnGroup,
    members: &[&GroupMember],
    now: &Time,
) {
    let mut lapses = BTreeMap::new();
    let mut with_members = BTreeSet::new();
    for member in members {
        let namespace = member.metadata.namespace.as_deref().unwrap_or_default();
        let lapse: &mut Option<_> = lapses.entry(namespace).or_default();
        *lapse = lapse.or(find_lapse(group, member));
        with_members.extend(has_members(member).then_some(namespace));
    }
    enforced.retain(|Enforcement { namespace, .. }| {
        let lapse = lapses.remove(namespace.as_str());
        let lapse = lapse.unwrap_or(Some("NoGroupMember"));
        interruptions.extend(lapse.map(|reason| Interruption::new(namespace, reason, now.clone())));
        lapse.is_none()
    });
    for (namespace, lapse) in lapses {
        if lapse.is_none() && with_members.contains(namespace) && enforced.len() < MAX_NAMESPACES {
            enforced.push(Enforcement::new(namespace, now.clone()));
            for interruption in &mut *interruptions {
                if interruption.namespace == namespace {
                    interruption.end_time.get_or_insert_with(|| now.clone());
                }
            }
        }
    }
    enforced.sort_by(|left, right| left.namespace.cmp(&right.namespace));
    while interruptions.len() > MAX_INTERRUPTIONS {
        interruptions.remove(find_expendable(interruptions));
    }
}

/// Returns why a GroupMember does not enforce encryption.
fn find_lapse(group: &GetVpnGroup, member: &GroupMember) -> Option<&'static str> {
    let refuses_plaintext = match member.migration() {
        Some(status) => status.step >= MigrationStep::Bidirectional && status.held_back.is_empty(),
        None => member.spec.direction != MemberDirection::InboundOnly,
    };
    let group_step = (group.status.as_ref()).and_then(|status| status.migration.as_ref());
    if !refuses_plaintext
        || group.spec.direction == Direction::ReceiveOnly
        || group_step.is_some_and(|status| status.step < MigrationStep::Bidirectional)
    {
        Some("PlaintextAccepted")
    } else {
        find_left_out_condition(member).map(|_| "PodsLeftOut")
    }
}

/// Returns whether a GroupMember has a pod with keys, or has completed a migration.
fn has_members(member: &GroupMember) -> bool {
    let pods = (member.status.as_ref()).and_then(|status| status.pods.as_ref());
    member.migration().is_some() || pods.is_some_and(|pods| pods.registered > 0)
}

/// Returns the oldest entry of the namespace with the most, so that one tenant cannot displace the
/// records of the others.
fn find_expendable(interruptions: &[Interruption]) -> usize {
    let count = |index: &usize| {
        let namespace = &interruptions[*index].namespace;
        let others = interruptions.iter();
        others.filter(|other| other.namespace == *namespace).count()
    };
    let newest_first = (0..interruptions.len()).rev();
    newest_first.max_by_key(count).unwrap_or(0)
}
