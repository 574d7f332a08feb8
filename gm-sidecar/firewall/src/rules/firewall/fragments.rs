//! Routes forwarded IP fragments for encryption when the access list matches on ports.
//!
//! Policy routing cannot see the ports of any fragment, not even the first. A prerouting chain
//! therefore sets a firewall mark on the fragments that need encryption. An `ip rule` routes
//! packets with that mark into the TUN device.

use crds::feed::FlowDirection;
use gm_core::member::traffic_plan::{FlowAction, TrafficPlan};

use super::Firewall;
use crate::nft::Statement::{Accept, Return};
use crate::nft::{Expr, Hook, Symbol, Table, jump};
use crate::rule;
use crate::rules::matches::{
    has_ports, is_ipv4_fragment, is_non_initial_fragment, match_selector, without_ports,
};

/// Returns whether IP fragments need a firewall mark to be routed for encryption.
///
/// Policy routing cannot see a fragment's ports, so the mark is needed if any encryption rule
/// matches on ports.
pub fn needs_fragment_marking(plan: &TrafficPlan) -> bool {
    let mut encrypted = plan.outbound_rules().filter(|(protect, _)| *protect);
    encrypted.any(|(_, selector)| has_ports(selector))
}

/// Adds the chains that mark fragments for encryption. First fragments are matched by port. Later
/// fragments have no ports and are matched by address and protocol.
pub(super) fn add_chains(table: &mut Table, firewall: &Firewall, plan: &TrafficPlan) {
    if !needs_fragment_marking(plan) {
        return;
    }
    let mark = || [firewall.mark.fragment().set(), Return];
    let mut policy = Vec::new();
    for entry in &plan.entries {
        let selector = &entry.selector;
        let encrypts = matches!(entry.treatment, FlowAction::Protect { outbound: true, .. });
        if !encrypts || !has_ports(selector) {
            // Fragments need a firewall mark only if the access list entry encrypts and matches on
            // ports. For any other entry, normal policy routing is enough.
            policy.push(rule![match_selector(selector), Return]);
            continue;
        }
        let later = is_non_initial_fragment(selector.family());
        policy.push(rule![match_selector(selector), mark()]);
        policy.push(rule![match_selector(&without_ports(selector)), later, mark()]);
    }
    table.add_chain("fragmented", policy);
    let mut detect = firewall.if_tunneled(FlowDirection::Inbound, &Accept);
    for is_fragment in [is_ipv4_fragment(), Expr::FragmentHeader.is(Symbol("exists", 1))] {
        detect.push(rule![is_fragment, jump("fragmented")]);
    }
    table.add_base_chain("fragments", Hook::MARK_FRAGMENTS, detect);
}
