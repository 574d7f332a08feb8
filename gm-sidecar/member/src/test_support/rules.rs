//! Policies and rules of a member called `pod`.

use crds::policy::MEMBERS;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use gm_firewall::layout::Mark;
use gm_firewall::{Firewall, Rules, Ruleset};
use ipnet::IpNet;

pub(crate) const GROUP: u32 = 7;

pub(crate) fn firewall() -> Firewall {
    Firewall::new("pod", &["eth0".to_owned()], "getvpn0", Mark::own(None), 848)
}

pub(crate) fn ruleset(plan: TrafficPlan) -> Ruleset {
    Rules::new(firewall(), plan).into()
}

/// Returns a policy that protects the traffic within each of `networks`.
pub(crate) fn protect(networks: &[IpNet]) -> TrafficPlan {
    let ranges = networks.iter().map(|it| AddressRange::from_network(*it));
    let entries = ranges.map(|range| KernelPolicyEntry {
        origin: RuleOrigin::Group(GROUP),
        treatment: FlowAction::Protect { outbound: true, inbound: true },
        selector: Selector::from_address_ranges(range, range),
    });
    TrafficPlan { entries: entries.collect(), ..TrafficPlan::default() }
}

pub(crate) fn between_members() -> TrafficPlan {
    protect(&MEMBERS)
}
