//! Counts a member's flows, and finds why a plaintext flow is not encrypted. Optionally rejects
//! inbound flows from non-members.
//!
//! These rules run after the firewall, so they count only accepted packets.

use std::time::Duration;

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::Treatment::{
    self, Encrypted, Exception, Migrating, NoRule, Outsider, Unclassified,
};
use crds::pod::{HELLO_PORT, PROBE_PORT};
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::{FlowAction, RuleOrigin};
use gm_core::spd::Selector;

use crate::layout::{NOT_KUBELET, NOT_KUBELET_FLOW};
use crate::nft::Statement::Accept;
use crate::nft::fields::{
    CT_DIRECTION, CT_STATE, ESP, ESTABLISHED, IGMP, INVALID, L4PROTO, NEW, RELATED, REPLY, SYN,
    TCP, TCP_DPORT, TCP_FLAGS, TCP_SPORT, TCP_URGPTR, TH_DPORT, TH_SPORT, UDP_DPORT, UNTRACKED,
    add_flow_mark, is_family, is_not_first_segment, lacks_flow_mark, set,
};
use crate::nft::{End, Expr, FAMILIES, Hook, Rule, Set, Side, Statement, Table, Value, goto};
use crate::rules::firewall::operator_source_ports;
use crate::rules::flow_sets::{FlowSet, recording};
use crate::rules::matches::{
    ESP_PORT, is_nd_or_mld, match_selector, match_transport, peer_address,
};
use crate::rules::{Rules, peers};
use crate::{Reason, rule};

/// Number of members that a migrating pod records as its peers, and for how long.
const MAX_PEERS: usize = 512;
const PEER_TIMEOUT: Duration = Duration::from_secs(3600);

fn count_as(direction: FlowDirection, treatment: Treatment) -> Statement {
    goto(FlowSet { treatment, direction }.name())
}

/// Counts a packet that travels in `direction` as a response.
fn count_reply_as(direction: FlowDirection, treatment: Treatment) -> Statement {
    goto(FlowSet { treatment, direction: opposite(direction) }.name() + "_reply")
}

fn opposite(direction: FlowDirection) -> FlowDirection {
    if direction == Inbound { Outbound } else { Inbound }
}

/// Adds each set, with the chains that count its requests and its responses.
fn add_flow_sets(table: &mut Table, rules: &Rules) {
    for set @ FlowSet { treatment, direction } in FlowSet::all() {
        table.sets.extend(set.declare());
        let is_rejected =
            rules.pod.denies_outsiders && (direction, treatment) == (Inbound, Outsider);
        let verdict = if is_rejected { Reason::Outsider.reject() } else { Accept };
        let build_rules = |direction, client_port: Expr| {
            // `connectivity-test` connects to Services from this port.
            let probes = rule![client_port.is(PROBE_PORT), Accept];
            let probes = (treatment == Encrypted).then_some(probes);
            probes.into_iter().chain(set.build_rules(direction, &verdict)).collect::<Vec<_>>()
        };
        if treatment != Unclassified {
            table.add_chain(set.name(), build_rules(direction, TH_SPORT));
        }
        if matches!(treatment, Unclassified | Encrypted) {
            table.add_chain(set.name() + "_reply", build_rules(opposite(direction), TH_DPORT));
        }
    }
}

pub(super) fn add_chains(table: &mut Table, rules: &Rules) {
    for family in FAMILIES {
        table.sets.push(recording(
            Set::of_addresses("peers", family, &[]),
            MAX_PEERS,
            PEER_TIMEOUT,
        ));
    }
    add_flow_sets(table, rules);
    for (direction, name, hook) in [
        (Inbound, "inbound", Hook::RECORD_PLAINTEXT_IN),
        (Outbound, "outbound", Hook::RECORD_PLAINTEXT_OUT),
    ] {
        // Probes, and packets that conntrack does not know, belong to no conversation.
        let tunneled = [
            rule![UDP_DPORT.is(HELLO_PORT), Accept],
            rule![CT_STATE.has_any([RELATED, INVALID, UNTRACKED]), Accept],
            rule![CT_DIRECTION.is(REPLY), count_reply_as(direction, Encrypted)],
            rule![count_as(direction, Encrypted)],
        ];
        table.add_chain(format!("device_{name}"), tunneled);
        table.add_chain(format!("classify_{name}"), build_classification_rules(rules, direction));
        let observe = build_observing_rules(rules, direction, name);
        table.add_base_chain(&format!("observe_{name}"), hook, observe.clone());
        if direction == Inbound && rules.pod.hosts.is_host() {
            table.add_base_chain("observe_forwarded", Hook::RECORD_PLAINTEXT_FORWARDED, observe);
        }
    }
}

/// Builds the rules that send each packet of an application to the chain that counts it.
fn build_observing_rules(rules: &Rules, direction: FlowDirection, name: &str) -> Vec<Rule> {
    let firewall = &rules.firewall;
    let is_reply = || CT_DIRECTION.is(REPLY);
    let classify = || goto(format!("classify_{name}"));
    // Match the most frequent traffic first, because each evaluated rule adds per-packet cost.
    let mut chain = firewall.if_tunneled(direction, &goto(format!("device_{name}")));
    let (side, own_end) = match direction {
        Inbound => {
            let rekey_ports = firewall.rekey_groups.iter().map(|group| group.port());
            let ports = [ESP_PORT].into_iter().chain(firewall.ike_ports.clone()).chain(rekey_ports);
            chain.push(rule![UDP_DPORT.is(Value::list(ports)), Accept]);
            if let Some(operator) = firewall.operator {
                let ports = [TCP_SPORT.is(operator.port()), TCP_DPORT.is(operator_source_ports())];
                chain.push(rule![ports, is_reply(), Accept]);
            }
            (Side::Input, End::Destination)
        }
        Outbound => {
            chain.push(rule![firewall.mark.matches(), Accept]);
            (Side::Output, End::Source)
        }
    };
    chain.push(rules.skip_unprotected(side));
    chain.extend(rules.pod.hosts.skip_outsiders(own_end));
    let is_established = CT_STATE.has_any([ESTABLISHED]);
    chain.extend([
        rule![
            is_reply(),
            L4PROTO.is_not(ESP),
            is_established,
            count_reply_as(direction, Unclassified)
        ],
        rule![is_reply(), Accept],
        rule![L4PROTO.is(TCP), CT_STATE.has_any([NEW, ESTABLISHED]), classify()],
        rule![L4PROTO.is(Value::list([ESP, IGMP])), Accept],
        rule![is_nd_or_mld(), Accept],
        rule![CT_STATE.has_any([RELATED]), Accept],
        rule![is_not_first_segment(), Accept],
        rule![classify()],
    ]);
    chain
}

/// Builds the rules that determine why a flow is unencrypted. They see only packets from the side
/// that opened the connection.
fn build_classification_rules(rules: &Rules, direction: FlowDirection) -> Vec<Rule> {
    let mut exceptions = Vec::new();
    let mut outsiders = Vec::new();
    let mut members = Vec::new();
    let mut others = Vec::new();
    if direction == Inbound {
        let is_tagged = TCP_URGPTR.is(Value::hex(NOT_KUBELET.into()));
        let is_syn = TCP_FLAGS.and(SYN).is_not(0_u8);
        exceptions.push(rule![is_syn, is_tagged, add_flow_mark(NOT_KUBELET_FLOW)]);
    }
    for entry in &rules.plan.entries {
        let selector = match (entry.origin, direction) {
            (RuleOrigin::Local, Inbound) => entry.selector.reversed(),
            _ => entry.selector.clone(),
        };
        let reason = match entry.treatment {
            FlowAction::Plaintext if restricts_only_source_port(&selector) => continue,
            FlowAction::Plaintext => Exception,
            FlowAction::Protect { .. } => Migrating,
        };
        let count = count_as(direction, reason);
        if selector.is_between_members() {
            // Member-to-member rules normally match on an fwmark. During a migration to encryption,
            // plaintext packets lack that mark, so match on protocol and ports only.
            members.push(rule![is_family(selector.family()), match_transport(&selector), count]);
        } else if reason == Exception {
            let is_for_kubelet =
                direction == Inbound && rules.pod.kubelet_probes.contains(&entry.selector);
            let is_kubelet = is_for_kubelet.then(|| lacks_flow_mark(NOT_KUBELET_FLOW));
            exceptions.push(rule![is_kubelet, match_selector(&selector), count]);
        } else if selector.is_multicast() {
            others.push(rule![match_selector(&selector), count]);
        }
    }
    // Nothing shows that such a packet is from the member whose address it has.
    let unauthenticated = match direction {
        Inbound if rules.pod.denies_outsiders => Outsider,
        _ => NoRule,
    };
    for family in FAMILIES {
        let is_other = peers::match_other_destinations(rules, family);
        others.push(rule![is_other, count_as(direction, unauthenticated)]);
        let known =
            [set("members", family)].into_iter().chain(rules.pod.hosts.network_set(family, ..));
        let is_unknown = known.map(|set| peer_address(family, direction).is_not(set));
        outsiders.push(rule![is_unknown, count_as(direction, Outsider)]);
    }
    let (first, second) = match direction {
        Inbound => (outsiders, others),
        Outbound => (others, outsiders),
    };
    [exceptions, first, second, members, vec![rule![count_as(direction, NoRule)]]].concat()
}

/// Returns whether a bypass selector matches on the source port but not the destination port.
///
/// Such a selector is meant to exempt a server's replies from encryption. It must not be applied to
/// a client's packets, because a client can pick any source port.
fn restricts_only_source_port(selector: &Selector) -> bool {
    selector.source_ports != ANY_PORT && selector.destination_ports == ANY_PORT
}
