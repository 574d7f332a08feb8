//! Records since when each namespace of a group enforces encryption, and when it did not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{
    Direction, Enforcement, GetVpnGroup, GroupMember, Interruption, MemberDirection, MigrationStep,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::verdict::find_left_out_condition;
use crate::member_status::policy_coverage::bypass_flow_to_deny_rules;
use crate::resources::host;

pub const LAPSE_NO_GROUP_MEMBER: &str = "NoGroupMember";
const LAPSE_PODS_LEFT_OUT: &str = "PodsLeftOut";

const MAX_NAMESPACES: usize = 1000;
const MAX_INTERRUPTIONS: usize = 100;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// The policy that the operator has built for a group.
#[derive(Clone, Copy, Default)]
pub struct PolicyState<'a> {
    pub desired: Option<&'a GroupPolicy>,
    /// Whether the key servers may still have an earlier one.
    pub is_pending: bool,
}

/// Updates the lists of a group's status. `members` are the group's GroupMembers.
pub fn update(
    enforced: &mut Vec<Enforcement>,
    interruptions: &mut Vec<Interruption>,
    group: &GetVpnGroup,
    policy: PolicyState<'_>,
    members: &[&GroupMember],
    now: &Time,
) {
    let mut lapses = BTreeMap::new();
    let mut with_members = BTreeSet::new();
    for member in members {
        let namespace = member.metadata.namespace.as_deref().unwrap_or_default();
        let lapse: &mut Option<_> = lapses.entry(namespace).or_default();
        *lapse = lapse.or(find_lapse(group, policy.desired, member));
        with_members.extend(has_members(member).then_some(namespace));
    }
    // The loss of a whole namespace must not hide behind one pod that was left out before.
    let mut lost = Vec::new();
    for earlier in interruptions.iter_mut().filter(|earlier| earlier.end_time.is_none()) {
        let lapse = lapses.get(earlier.namespace.as_str()).copied();
        if earlier.reason == LAPSE_PODS_LEFT_OUT
            && let Some(reason) = lapse.unwrap_or(Some(LAPSE_NO_GROUP_MEMBER))
            && reason != LAPSE_PODS_LEFT_OUT
        {
            earlier.end_time = Some(now.clone());
            lost.push(Interruption::new(&earlier.namespace, reason, now.clone()));
        }
    }
    interruptions.append(&mut lost);
    enforced.retain(|Enforcement { namespace, .. }| {
        let lapse = lapses.remove(namespace.as_str());
        let lapse = lapse.unwrap_or(Some(LAPSE_NO_GROUP_MEMBER));
        interruptions.extend(lapse.map(|reason| Interruption::new(namespace, reason, now.clone())));
        lapse.is_none()
    });
    for (namespace, lapse) in lapses {
        if lapse.is_none()
            && !policy.is_pending
            && with_members.contains(namespace)
            && enforced.len() < MAX_NAMESPACES
        {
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
fn find_lapse(
    group: &GetVpnGroup,
    policy: Option<&GroupPolicy>,
    member: &GroupMember,
) -> Option<&'static str> {
    let refuses_plaintext = match member.migration() {
        Some(status) => status.step >= MigrationStep::Bidirectional && status.held_back.is_empty(),
        None => member.spec.direction != MemberDirection::InboundOnly,
    };
    let group_step = group.status.as_ref().and_then(|status| status.migration.as_ref());
    if !refuses_plaintext
        || group.spec.direction == Direction::ReceiveOnly
        || group_step.is_some_and(|status| status.step < MigrationStep::Bidirectional)
        || policy.is_some_and(|policy| !encrypts(policy, member))
    {
        Some("PlaintextAccepted")
    } else {
        find_left_out_condition(member).map(|_| LAPSE_PODS_LEFT_OUT)
    }
}

/// Returns whether the rules leave the pods or the host of `member` any encryption to enforce.
///
/// An exception for some ports or peers does: the verdict reports its use. One for all TCP or all
/// UDP between the pods does not.
fn encrypts(policy: &GroupPolicy, member: &GroupMember) -> bool {
    let bypassed: Vec<_> = member.spec.bypass.iter().flat_map(bypass_flow_to_deny_rules).collect();
    let pods = member.status.iter().flat_map(|status| &status.pods);
    let listed = pods.flat_map(|pods| &pods.addresses).filter_map(|text| text.parse().ok());
    let addresses: Vec<IpAddr> = listed.chain(host::addresses(member)).collect();
    let is_encrypted = |own: IpAddr| {
        let peers = addresses.iter().copied();
        let peer = peers.filter(|peer| *peer != own).find(|peer| peer.is_ipv4() == own.is_ipv4());
        let is_denied = |protocol| {
            let mut rules = bypassed.iter().chain(policy.rules()).filter(|rule| {
                rule.matches_pods(own, peer.unwrap_or(own))
                    && rule.protocol.is_none_or(|number| number == protocol)
                    && (rule.action == Action::Permit
                        || (rule.source_ports.is_empty() && rule.destination_ports.is_empty()))
            });
            rules.next().is_some_and(|first| first.action == Action::Deny)
                && rules.any(|hidden| hidden.action == Action::Permit)
        };
        let is_covered = policy.rules().any(|rule| {
            rule.action == Action::Permit
                && (rule.matches_pods(own, own)
                    || rule.source.contains(&own)
                    || rule.destination.contains(&own))
        });
        (is_covered || member.spec.host.is_some()) && !is_denied(TCP) && !is_denied(UDP)
    };
    addresses.iter().copied().all(is_encrypted)
}

/// Returns whether a GroupMember has a pod with keys, or has completed a migration.
fn has_members(member: &GroupMember) -> bool {
    let pods = member.status.as_ref().and_then(|status| status.pods.as_ref());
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
