//! Drops the plaintext that a pod sends, unless an exception allows it or a caller has sent its own
//! request as plaintext.
//!
//! The other rules drop plaintext to the addresses that the roster lists. These list what may pass
//! instead, so a roster that lacks a member causes loss and not plaintext.

use crds::plaintext::{OutgoingPlaintext, PlaintextLimit};
use gm_core::member::traffic_plan::FlowAction;
use gm_feed::build_selectors;

use super::matches::{match_selector, network_list};
use super::{Elements, Rules};
use crate::layout::{ENCRYPTED_CALLER, ENCRYPTED_FLOW, Mark, TableId};
use crate::nft::End::Destination;
use crate::nft::Statement::Return;
use crate::nft::fields::{
    CT_DIRECTION, CT_MARK, CT_STATE, ESTABLISHED, NEW, ORIGINAL, RELATED, REPLY, add_flow_mark,
    daddr, has_flow_mark, lacks_flow_mark, set,
};
use crate::nft::{FAMILIES, Rule, Set, SetElementBatch, Table, Value, jump};
use crate::{Reason, rule};

const CHAIN: &str = "limit_plaintext";
const INTERNAL_SET: &str = "internal";

impl Rules {
    /// Returns the limit that these rules apply. Fail-close mode needs none, and a pod that encrypts
    /// nothing must not be cut off.
    pub fn outgoing_plaintext(&self) -> OutgoingPlaintext {
        match &self.pod.plaintext_limit {
            Some(limit) if self.plan.closed => limit.enforced,
            Some(limit) if self.has(TableId::Roster) && !self.encrypts_nothing() => limit.enforced,
            _ => OutgoingPlaintext::Allow,
        }
    }

    fn active_limit(&self) -> Option<&PlaintextLimit> {
        let is_active = !self.plan.closed && self.outgoing_plaintext() > OutgoingPlaintext::Allow;
        self.pod.plaintext_limit.as_ref().filter(|_| is_active)
    }
}

pub(super) fn diff_elements(
    batch: &mut SetElementBatch,
    rules: &Rules,
    old: &Elements,
    new: &Elements,
) {
    if rules.active_limit().is_some() {
        batch.diff_addresses(INTERNAL_SET, &old.internal, &new.internal);
    }
}

/// Adds the chain to the firewall's table. Returns the rule that enters it.
pub(super) fn add_chain(table: &mut Table, rules: &Rules) -> Option<Rule> {
    let limit = rules.active_limit()?;
    table.sets.extend(FAMILIES.map(|family| Set::of_addresses(INTERNAL_SET, family, &[])));
    let mut chain = build_response_rules(rules);
    let exempt = rules.plan.entries.iter().filter(|entry| entry.treatment == FlowAction::Plaintext);
    let selectors = exempt.map(|entry| entry.selector.clone());
    for selector in selectors.chain(build_selectors(&limit.exceptions)) {
        chain.push(rule![match_selector(&selector), Return]);
    }
    if limit.enforced == OutgoingPlaintext::AllowPublic {
        let pod = &rules.pod;
        let internal = limit.internal_networks.iter().chain(&pod.services.networks);
        let internal: Vec<_> = internal.chain(pod.hosts.networks.keys()).collect();
        for family in FAMILIES {
            let Some(public) = network_list(family, &limit.public_networks) else {
                continue;
            };
            let networks = network_list(family, internal.iter().copied());
            let excluded =
                networks.into_iter().chain(["members", INTERNAL_SET].map(|name| set(name, family)));
            let is_outside = excluded.map(|addresses| daddr(family).is_not(addresses));
            let is_plain_flow = lacks_flow_mark(ENCRYPTED_CALLER);
            chain.push(rule![daddr(family).is(public), is_outside, is_plain_flow, Return]);
        }
    }
    chain.push(rule![Reason::PlaintextForbidden.drop()]);
    table.add_chain(CHAIN, chain);
    Some(rule![jump(CHAIN)])
}

fn build_response_rules(rules: &Rules) -> Vec<Rule> {
    // An ICMP error quotes a packet of its flow. Refusals of outsiders are related packets too.
    let is_plain_flow = lacks_flow_mark(ENCRYPTED_CALLER | ENCRYPTED_FLOW);
    let mut chain = vec![rule![CT_STATE.has_any([RELATED]), is_plain_flow, Return]];
    let pass = rule![CT_DIRECTION.is(REPLY), lacks_flow_mark(ENCRYPTED_CALLER), Return];
    if !rules.pod.denies_outsiders {
        chain.push(pass);
        return chain;
    }
    // An outsider that connected before `outsiders: Deny` is no longer an allowed caller.
    for family in FAMILIES {
        chain.push(rule![daddr(family).is(set("members", family)), pass.clone()]);
        chain.extend(rules.pod.hosts.network_rule(family, Destination, .., pass.clone()));
    }
    chain
}

/// Returns the roster's rule for decrypted packets.
pub(super) fn remember_encrypted_caller(rules: &Rules) -> Option<Rule> {
    rules.active_limit()?;
    let is_request = [CT_DIRECTION.is(ORIGINAL), CT_STATE.has_any([NEW, ESTABLISHED])];
    Some(rule![is_request, add_flow_mark(ENCRYPTED_CALLER)])
}

/// Returns the roster's rule for plaintext that arrives. Its caller has stopped encrypting.
pub(super) fn forget_encrypted_caller(rules: &Rules) -> Option<Rule> {
    rules.active_limit()?;
    let is_request = [CT_DIRECTION.is(ORIGINAL), CT_STATE.has_any([NEW, ESTABLISHED])];
    let forget = CT_MARK.set(CT_MARK.and(Value::hex(!ENCRYPTED_CALLER)));
    Some(rule![has_flow_mark(ENCRYPTED_CALLER), is_request, forget])
}

/// Returns the roster's rule for packets to a member. It encrypts the responses to a caller that is
/// ahead of this pod's roster, which the firewall would drop.
pub(super) fn mark_responses(rules: &Rules) -> Option<Rule> {
    rules.active_limit()?;
    let is_response = [has_flow_mark(ENCRYPTED_CALLER), CT_DIRECTION.is(REPLY)];
    Some(rule![is_response, Mark::MEMBER.set(), Return])
}
