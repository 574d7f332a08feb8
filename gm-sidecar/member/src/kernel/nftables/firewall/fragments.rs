//! Routes forwarded IP fragments for encryption when the access list matches on ports.
//!
//! Policy routing cannot see the ports of any fragment, not even the first. A prerouting chain
//! therefore sets a firewall mark on the fragments that need encryption. An `ip rule` routes
//! packets with that mark into the TUN device.

use crds::feed::FlowDirection;
use gm_core::member::traffic_plan::{FlowAction, TrafficPlan};

use super::Firewall;
use crate::kernel::netfilter::layout::{Hook, Mark};
use crate::kernel::nftables::match_expressions::{
    format_selector_match, has_ports, non_initial_fragment_expression, without_ports,
};

/// Name of the prerouting base chain that detects fragments.
pub(super) const FRAGMENT_BASE_CHAIN: &str = "fragments";
/// Name of the chain that matches fragments against the access list.
pub(super) const FRAGMENT_POLICY_CHAIN: &str = "fragmented";

/// Returns whether IP fragments need a firewall mark to be routed for encryption.
///
/// Policy routing cannot see a fragment's ports, so the mark is needed if any encryption rule
/// matches on ports.
pub(crate) fn needs_fragment_marking(plan: &TrafficPlan) -> bool {
    let mut encrypted = plan.outbound_rules().filter(|(protect, _)| *protect);
    encrypted.any(|(_, selector)| has_ports(selector))
}

/// Returns the rules of the prerouting base chain.
pub(super) fn build_base_chain_rules(firewall: &Firewall) -> [String; 4] {
    [
        Hook::MARK_FRAGMENTS.to_string(),
        firewall.if_tunneled(FlowDirection::Inbound, "accept"),
        format!("ip frag-off & 0x3fff != 0 jump {FRAGMENT_POLICY_CHAIN}"),
        format!("exthdr frag exists jump {FRAGMENT_POLICY_CHAIN}"),
    ]
}

/// Returns the rules that mark fragments for encryption. First fragments are matched by port. Later
/// fragments have no ports and are matched by address and protocol.
pub(super) fn build_marking_rules(plan: &TrafficPlan, own_mark: Mark) -> Vec<String> {
    let set_mark = format!("{} return", own_mark.fragment().set());
    let mut rules = Vec::new();
    for entry in &plan.entries {
        let conditions = format_selector_match(&entry.selector);
        let encrypts = matches!(entry.treatment, FlowAction::Protect { outbound: true, .. });
        if !encrypts || !has_ports(&entry.selector) {
            // Fragments need a firewall mark only if the access list entry encrypts and matches on
            // ports. For any other entry, normal policy routing is enough.
            rules.push(format!("{conditions} return"));
            continue;
        }
        let later = format_selector_match(&without_ports(&entry.selector));
        let fragment = non_initial_fragment_expression(entry.selector.family());
        rules.push(format!("{conditions} {set_mark}"));
        rules.push(format!("{later} {fragment} {set_mark}"));
    }
    rules
}
