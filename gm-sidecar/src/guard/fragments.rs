//! Fragments that a gateway forwards, where an entry names ports.
//!
//! Routing rules compare ports, and the kernel finds none in a fragment, not even in the first. So those that are to be
//! encrypted get a mark here, before they are routed, and a routing rule leads what bears it into our device.

use gm_core::member::traffic_plan::{TrafficPlan, Treatment};

use super::matches::{has_ports, later_fragment, portless, selector_match};

/// The chain that every packet meets before it is routed.
pub(super) const HOOKED: &str = "fragments";
/// The chain that compares fragments with the list.
pub(super) const CHAIN: &str = "fragmented";

/// The mark of fragments that are to be encrypted, by the mark of our own packets.
pub(crate) fn mark(own: u32) -> u32 {
    own.checked_add(1).unwrap_or(1)
}

/// The mark of raw ESP that is taken past the IP stack, by the mark of our own packets.
pub(crate) fn diversion_mark(own: u32) -> u32 {
    mark(mark(own))
}

/// Whether any fragment gets a mark.
pub(crate) fn are_marked(plan: &TrafficPlan) -> bool {
    let mut encrypted = plan.outbound().filter(|(protect, _)| *protect);
    encrypted.any(|(_, selector)| has_ports(selector))
}

/// The rules of the chain that every packet meets.
pub(super) fn hooked(device: &str) -> [String; 4] {
    [
        "type filter hook prerouting priority mangle; policy accept;".to_owned(),
        format!("iifname \"{device}\" accept"),
        format!("ip frag-off & 0x3fff != 0 jump {CHAIN}"),
        format!("exthdr frag exists jump {CHAIN}"),
    ]
}

/// The list as a gateway encrypts by it. The first fragment shows its ports, later ones follow it into the device.
pub(super) fn rules(plan: &TrafficPlan, own_mark: u32) -> Vec<String> {
    let marked = format!("meta mark set {:#x} return", mark(own_mark));
    let mut rules = Vec::new();
    for entry in &plan.entries {
        let fits = selector_match(&entry.selector);
        let encrypts = matches!(entry.treatment, Treatment::Protect { outbound: true, .. });
        if !encrypts || !has_ports(&entry.selector) {
            // Routing finds its way without ports.
            rules.push(format!("{fits} return"));
            continue;
        }
        let later = selector_match(&portless(&entry.selector));
        let fragment = later_fragment(entry.selector.family());
        rules.push(format!("{fits} {marked}"));
        rules.push(format!("{later} {fragment} {marked}"));
    }
    rules
}
