//! The rules that apply the access list to plaintext, in each direction.
//!
//! The access list has group entries and local bypass entries. An entry is applied either as
//! written or *mirrored*, with its source and destination swapped.
//!
//! All members share the group entries, so these apply as written in both directions. Local bypass
//! entries describe outbound traffic. They apply as written to outbound packets, and are mirrored
//! for inbound packets.
//!
//! A packet that matches no entry is then checked against the mirrored group entries. An entry from
//! A to B thus also drops plaintext from B to A. Only an entry of their own encrypts those packets.

use gm_core::ip::Family;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};

use super::rule_order::{Direction, access_list_in_match_order};
use super::{
    BYPASS_COUNTER_PREFIX, FAIL_OPEN_COUNTER_PREFIX, UNMATCHED_SOURCE_COUNTER,
    UNMATCHED_SOURCE_SET, icmp_errors, nat_forwarding,
};
use crate::nft::SetOperation::Add;
use crate::nft::Statement::Return;
use crate::nft::fields::{daddr, is_family, saddr};
use crate::nft::{Expr, Rule, Value, count, goto, jump, with_family};
use crate::rules::matches::{has_ports, is_non_initial_fragment, match_selector, without_ports};
use crate::{Reason, rule};

/// Position of a policy chain relative to NAT.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PolicyCheckStage {
    /// The only policy check, used on a host without NAT.
    Only,
    /// The final policy check, which sees the addresses after NAT.
    AfterNat,
    /// An additional policy check that runs before NAT. It updates only the drop counters. Accepted
    /// packets are counted after NAT.
    BeforeNat,
}

pub(super) fn build_closed_rules(plan: &TrafficPlan, direction: Direction) -> Vec<Rule> {
    let allow = |flow: &Selector| match direction {
        Direction::Outbound => build_bypass_rule(flow, direction),
        Direction::Inbound => build_bypass_rule(&flow.reversed(), direction),
    };
    let mut rules: Vec<Rule> = plan.allow_plaintext.iter().map(allow).collect();
    rules.push(match direction {
        Direction::Outbound => rule![Reason::ClosedOutbound.drop()],
        Direction::Inbound => rule![Reason::ClosedInbound.drop()],
    });
    rules
}

pub(super) fn build_policy_rules(
    plan: &TrafficPlan,
    direction: Direction,
    stage: PolicyCheckStage,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    if direction == Direction::Outbound {
        rules.extend(icmp_errors::build_icmp_error_jump_rules(plan));
    }
    for (selector, entry) in access_list_in_match_order(plan, direction) {
        rules.extend(build_rules_for_entry(&selector, entry, direction, stage));
    }
    if stage == PolicyCheckStage::BeforeNat {
        return rules;
    }
    if plan.exposed {
        rules.push(rule![count([FAIL_OPEN_COUNTER_PREFIX, direction.name()].concat())]);
    }
    if direction == Direction::Outbound && !build_unmatched_source_rules(plan).is_empty() {
        rules.push(rule![jump("unmatched")]);
    }
    rules
}

/// Builds nftables rules that count and sample packets with an unmatched source address. The
/// destination of such a packet matches a permit rule, but its source does not.
///
/// These packets are never encrypted. They either leave as plaintext or are dropped after entering
/// the TUN device.
pub(super) fn build_unmatched_source_rules(plan: &TrafficPlan) -> Vec<Rule> {
    let mut sources: Vec<(Family, AddressRange, Vec<AddressRange>)> = Vec::new();
    for entry in &plan.entries {
        let encrypts = matches!(entry.treatment, FlowAction::Protect { outbound: true, .. });
        if entry.origin == RuleOrigin::Local || !encrypts {
            continue;
        }
        for selector in [&entry.selector, &entry.selector.reversed()] {
            if selector.destination.matches_all_addresses() || selector.is_between_members() {
                continue;
            }
            match sources
                .iter_mut()
                .find(|(_, destination, _)| *destination == selector.destination)
            {
                Some((.., known)) if known.contains(&selector.source) => {}
                Some((.., known)) => known.push(selector.source),
                None => {
                    sources.push((selector.family(), selector.destination, vec![selector.source]))
                }
            }
        }
    }
    sources.retain(|(.., known)| !known.iter().any(AddressRange::matches_all_addresses));
    sources.sort_by_cached_key(|(family, destination, _)| {
        (*family, Value::from(*destination).to_string())
    });
    let build = |(family, destination, known): (Family, AddressRange, Vec<AddressRange>)| {
        let addresses = Expr::concat([saddr(family), daddr(family)]);
        rule![
            is_family(family),
            known.into_iter().map(|source| saddr(family).is_not(source)),
            daddr(family).is(destination),
            count(UNMATCHED_SOURCE_COUNTER),
            Add.on(with_family(UNMATCHED_SOURCE_SET, family), addresses),
            Return,
        ]
    };
    sources.into_iter().map(build).collect()
}

/// Returns the nftables rules for one access list entry. `selector` is the entry's selector,
/// possibly with source and destination swapped.
fn build_rules_for_entry(
    selector: &Selector,
    entry: &KernelPolicyEntry,
    direction: Direction,
    stage: PolicyCheckStage,
) -> Vec<Rule> {
    let treatment = entry.treatment;
    let drops = match (treatment, direction) {
        (FlowAction::Plaintext, _) => false,
        (FlowAction::Protect { outbound, .. }, Direction::Outbound) => outbound,
        (FlowAction::Protect { inbound, .. }, Direction::Inbound) => inbound,
    };
    let conditions = match_selector(selector);
    if !drops {
        return match treatment {
            FlowAction::Plaintext if stage != PolicyCheckStage::BeforeNat => {
                vec![build_bypass_rule(selector, direction)]
            }
            FlowAction::Plaintext | FlowAction::Protect { .. } => {
                vec![rule![conditions, Return]]
            }
        };
    }
    let verdict = match (direction, entry.origin) {
        (Direction::Inbound, RuleOrigin::Group(id)) => Reason::ClearInbound.drop_for_group(id),
        (Direction::Inbound, RuleOrigin::Local) => Reason::ClearInbound.drop(),
        (Direction::Outbound, _) if stage == PolicyCheckStage::AfterNat => {
            goto(nat_forwarding::POST_NAT_DROP_CHAIN)
        }
        (Direction::Outbound, _) => Reason::ClearOutbound.drop(),
    };
    let mut rules = vec![rule![conditions, verdict.clone()]];
    // Add a second rule that drops non-initial fragments by address and protocol. Forwarded
    // fragments after the first carry no ports, so the port rule would miss them.
    if has_ports(selector) {
        let fragment = is_non_initial_fragment(selector.family());
        let portless_conditions = match_selector(&without_ports(selector));
        rules.push(rule![portless_conditions, fragment, verdict]);
    }
    rules
}

/// Returns a rule that counts and allows plaintext packets matching `selector`.
fn build_bypass_rule(selector: &Selector, direction: Direction) -> Rule {
    let conditions = match_selector(selector);
    rule![conditions, count([BYPASS_COUNTER_PREFIX, direction.name()].concat()), Return]
}
