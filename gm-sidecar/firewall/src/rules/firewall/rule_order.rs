//! Evaluation order of the access list entries in the firewall's inbound and outbound chains.

use gm_core::member::traffic_plan::{KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::Selector;

/// Direction of a packet relative to this member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Outbound,
    Inbound,
}

impl Direction {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
        }
    }
}

/// Returns the access list in evaluation order, pairing each entry with its selector for
/// `direction`.
pub(super) fn access_list_in_match_order(
    plan: &TrafficPlan,
    direction: Direction,
) -> Vec<(Selector, &KernelPolicyEntry)> {
    let (local, group): (Vec<&KernelPolicyEntry>, Vec<&KernelPolicyEntry>) =
        plan.entries.iter().partition(|entry| entry.origin == RuleOrigin::Local);
    let local = local.into_iter().map(|entry| match direction {
        Direction::Outbound => (entry.selector.clone(), entry),
        Direction::Inbound => (entry.selector.reversed(), entry),
    });
    let written = group.iter().map(|entry| (entry.selector.clone(), *entry));
    let mirrored = group
        .iter()
        .map(|entry| (entry.selector.reversed(), *entry))
        // Skip a mirrored selector (source and destination swapped) if the list already contains
        // it. The existing entry would match first.
        .filter(|(mirrored, _)| !group.iter().any(|other| other.selector == *mirrored));
    local.chain(written).chain(mirrored).collect()
}
