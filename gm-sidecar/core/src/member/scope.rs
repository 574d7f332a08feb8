//! Limits the group of a link to the traffic between its two sites.
//!
//! The other site may control the link's key servers. Their rules therefore only say which SA to
//! use, and the feed of the member's own operator decides what is encrypted.

use crds::link::Scope;

use crate::ip::Family;
use crate::spd::{Action, AddressRange, Rule, Selector};

/// No SA has this number. A rule with it keeps the link's packets from using another group's keys.
const NO_ASSOCIATION: u16 = u16::MAX;

/// Returns rules for both directions between the networks of `scope`.
pub(super) fn build_rules(scope: &Scope, announced: &[Rule]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (local, remote) in scope
        .local
        .iter()
        .flat_map(|local| scope.remote.iter().map(move |remote| (*local, *remote)))
    {
        let family = Family::from_address(local.addr());
        if family != Family::from_address(remote.addr()) {
            continue;
        }
        let without_keys = Action::Protect { association: NO_ASSOCIATION };
        let action = announced
            .iter()
            .find(|rule| rule.action != Action::Clear && rule.selector.family() == family)
            .map_or(without_keys, |rule| rule.action);
        let outbound = Selector::from_address_ranges(
            AddressRange::from_network(local),
            AddressRange::from_network(remote),
        );
        rules.extend([outbound.reversed(), outbound].map(|selector| Rule { selector, action }));
    }
    rules
}
