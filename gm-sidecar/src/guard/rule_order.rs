//! Order in which the firewall evaluates a traffic plan's entries in each direction.

use gm_core::member::traffic_plan::{Origin, PlanEntry, TrafficPlan};
use gm_core::spd::Selector;

/// Where a packet goes, as seen from this member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Outbound,
    Inbound,
}

impl Way {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
        }
    }
}

/// The list in the order in which a packet meets it: each entry with what it says of packets that go this way.
pub(super) fn in_order(plan: &TrafficPlan, way: Way) -> Vec<(Selector, &PlanEntry)> {
    let (local, group): (Vec<&PlanEntry>, Vec<&PlanEntry>) = plan
        .entries
        .iter()
        .partition(|entry| entry.origin == Origin::Local);
    let local = local.into_iter().map(|entry| match way {
        Way::Outbound => (entry.selector.clone(), entry),
        Way::Inbound => (entry.selector.mirrored(), entry),
    });
    let written = group.iter().map(|entry| (entry.selector.clone(), *entry));
    let mirrored = group
        .iter()
        .map(|entry| (entry.selector.mirrored(), *entry))
        // Whatever matches a selector of the list as written has been decided before.
        .filter(|(mirrored, _)| !group.iter().any(|other| other.selector == *mirrored));
    local.chain(written).chain(mirrored).collect()
}
