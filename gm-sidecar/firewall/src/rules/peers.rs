//! The sets of members and former members, and the rules that mark the packets to and from them.
//!
//! The roster's table and the firewall each have a copy. One routes marked packets into the TUN
//! device and the other drops them elsewhere, so either alone prevents plaintext.
//!
//! A packet is between members if both its addresses are in the roster. A sender looks up the
//! destination. A receiver looks up the source, and uses [`match_other_destinations`] for the rest.

use std::net::{IpAddr, Ipv4Addr};

use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_core::ip::{Family, IPV4_MULTICAST};
use gm_feed::{HELLO_PORT, Peer};
use ipnet::IpNet;

use super::matches::{IPV6_LINK_LOCAL, IPV6_MULTICAST, is_nd_or_mld, network_list};
use super::{Elements, Rules, plaintext_limit};
use crate::layout::{ENCRYPTED_FLOW, Mark, NEW_OWNER_FLOW, RELAYED_FLOW, TableId};
use crate::nft::End::{Destination, Source};
use crate::nft::SetOperation::Update;
use crate::nft::Statement::Return;
use crate::nft::fields::{
    CONFIRMED, CT_STATE, CT_STATUS, ESTABLISHED, NEW, SYN, TCP_DPORT, TCP_FLAGS, TCP_SPORT,
    UDP_DPORT, add_flow_mark, daddr, has_flow_mark, lacks_flow_mark, saddr, set,
};
use crate::nft::{
    Expr, FAMILIES, Rule, Set, SetElementBatch, Statement, Table, Value, goto, jump,
    set_for_address, set_key, with_family,
};
use crate::{Reason, rule};

/// Multicast, broadcast and link-local addresses.
const NEVER_MEMBERS: [IpNet; 4] = [
    IPV4_MULTICAST,
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    IPV6_MULTICAST,
    IPV6_LINK_LOCAL,
];

type Contains = fn(Peer) -> bool;

const ADDRESS_SETS: [(&str, Contains); 4] = [
    ("members", |peer| matches!(peer, Peer::Member(_))),
    ("sends_plain", |peer| peer == Peer::Member(InboundOnly)),
    ("accepts_plain", |peer| matches!(peer, Peer::Member(step) if step < Bidirectional)),
    ("former", |peer| peer == Peer::Former),
];

pub(super) fn set_names() -> impl Iterator<Item = String> {
    let names = ADDRESS_SETS.map(|(name, _)| name).into_iter().chain(["resets"]);
    names.flat_map(|name| FAMILIES.map(|family| with_family(name, family)))
}

pub(super) fn diff_elements(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    for (address, before, after) in old.peers.diff(&new.peers) {
        for (set, contains) in ADDRESS_SETS {
            let [before, after] = [before, after].map(|it| it.copied().is_some_and(contains));
            if before != after {
                batch.add_or_remove_address(set, *address, after);
            }
        }
    }
    diff_resets(batch, old, new);
}

pub(super) fn diff_resets(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    batch.diff(&old.resets, &new.resets, |it| {
        (set_for_address("resets", it.destination.ip()), set_key(*it))
    });
}

/// Declares the sets of the connections to reset. Returns the rules that apply `verdict` to them.
pub(super) fn add_resets(table: &mut Table, verdict: &Statement) -> [Rule; 2] {
    FAMILIES.map(|family| {
        table.sets.push(Set::of_addresses("resets", family, &["inet_service", "inet_service"]));
        rule![must_reset(family), verdict.clone()]
    })
}

fn must_reset(family: Family) -> [Statement; 2] {
    let connection = Expr::concat([daddr(family), TCP_DPORT, TCP_SPORT]);
    [connection.is(set("resets", family)), TCP_FLAGS.and(SYN).is(0_u8)]
}

fn reset_verdict(is_roster: bool) -> Statement {
    // The firewall's hook cannot reject.
    if is_roster { Reason::ConnectionReset.reject() } else { Reason::ConnectionReset.drop() }
}

/// Returns the match for destinations that reach this member but are in no roster, so that other
/// members send to them unencrypted.
pub(super) fn match_other_destinations(rules: &Rules, family: Family) -> Statement {
    let subnets = &rules.firewall.uplinks.subnets;
    let known = &rules.pod.addresses;
    let with_broadcast =
        subnets.iter().filter(|subnet| subnet.addr().is_ipv4() && subnet.prefix_len() < 31);
    let unknown = subnets
        .iter()
        .map(IpNet::addr)
        .filter(|address| rules.firewall.is_pod && !known.is_empty() && !known.contains(address));
    let addresses = with_broadcast.map(IpNet::broadcast).chain(unknown);
    let networks: Vec<IpNet> = addresses.map(IpNet::from).chain(NEVER_MEMBERS).collect();
    daddr(family).is(network_list(family, &networks).unwrap_or(Value::List(Vec::new())))
}

/// Adds the sets, and the chains `mark_outbound` and `mark_inbound`, to the table `id`.
pub(super) fn add_chains(table: &mut Table, rules: &Rules, id: TableId) {
    let is_roster = id == TableId::Roster;
    for family in FAMILIES {
        table.sets.extend(ADDRESS_SETS.map(|(name, _)| Set::of_addresses(name, family, &[])));
        table.add_chain(with_family("to_member", family), to_member(rules, family, is_roster));
        table.add_chain(with_family("from_member", family), from_member(rules, family, is_roster));
    }
    let resets = add_resets(table, &reset_verdict(is_roster));
    table.add_chain("mark_outbound", mark_outbound(rules, resets, is_roster));
    table.add_chain("mark_inbound", mark_inbound(rules, is_roster));
}

fn mark_and_return() -> Rule {
    rule![Mark::MEMBER.set(), Return]
}

fn mark_encrypted_flow() -> Rule {
    rule![has_flow_mark(ENCRYPTED_FLOW), mark_and_return()]
}

fn mark_outbound(rules: &Rules, resets: [Rule; 2], is_roster: bool) -> Vec<Rule> {
    let hosts = &rules.pod.hosts;
    let encrypts = rules.pod.step > InboundOnly;
    let to_member = |family| rule![goto(with_family("to_member", family))];
    let mut chain = Vec::new();
    if is_roster {
        chain.extend(rules.mark_unanswered_flows());
    } else {
        chain.extend(hosts.skip_outsiders(Source));
    }
    for family in FAMILIES {
        chain.push(rule![daddr(family).is(set("members", family)), to_member(family)]);
        chain.extend(hosts.network_rule(family, Destination, .., to_member(family)));
    }
    chain.extend(resets);
    for family in FAMILIES {
        if encrypts && let Some(unknown) = hosts.match_unknown_pods(family) {
            chain.push(rule![unknown, mark_and_return()]);
        }
        if is_roster {
            chain.push(rule![daddr(family).is(set("learned", family)), to_member(family)]);
        }
    }
    if encrypts {
        chain.push(mark_encrypted_flow());
        chain.push(rule![has_flow_mark(NEW_OWNER_FLOW), Return]);
        chain.push(rule![is_nd_or_mld(), Return]);
        // Packets to a former member are encrypted instead of dropped. The sender gets no error, as
        // without getvpn, and a pod that outlives its Pod object stays reachable.
        for family in FAMILIES {
            chain.push(rule![daddr(family).is(set("former", family)), mark_and_return()]);
        }
    }
    chain
}

fn mark_inbound(rules: &Rules, is_roster: bool) -> Vec<Rule> {
    let hosts = &rules.pod.hosts;
    let mut chain = hosts.skip_outsiders(Destination);
    for family in FAMILIES {
        let from_member = || rule![goto(with_family("from_member", family))];
        chain.push(rule![saddr(family).is(set("members", family)), from_member()]);
        chain.extend(hosts.network_rule(family, Source, .., from_member()));
        if is_roster {
            chain.push(rule![saddr(family).is(set("learned", family)), from_member()]);
            let is_former = saddr(family).is(set("former", family));
            chain.push(rule![is_former, CT_STATE.has_any([NEW]), jump("from_new_owner")]);
        }
    }
    if rules.pod.step >= Bidirectional {
        let is_not_an_error = CT_STATE.has_any([NEW, ESTABLISHED]);
        chain.push(rule![has_flow_mark(ENCRYPTED_FLOW), is_not_an_error, mark_and_return()]);
    }
    chain
}

/// Returns the rules for packets whose treatment does not depend on a migration. During one, the
/// roster also records `peer`.
fn start_member_chain(rules: &Rules, family: Family, peer: Expr, is_roster: bool) -> Vec<Rule> {
    let mut chain = vec![
        rule![match_other_destinations(rules, family), Return],
        rule![is_nd_or_mld(), Return],
        rule![UDP_DPORT.is(HELLO_PORT), mark_and_return()],
    ];
    if is_roster && rules.pod.step < Bidirectional {
        chain.push(rule![Update.on(with_family("peers", family), peer)]);
    }
    chain
}

fn to_member(rules: &Rules, family: Family, is_roster: bool) -> Vec<Rule> {
    let step = rules.pod.step;
    let hosts = &rules.pod.hosts;
    let mut chain = start_member_chain(rules, family, daddr(family), is_roster);
    // A connection to the address's last owner must not continue unencrypted with this one.
    let reset = || rule![must_reset(family), reset_verdict(is_roster)];
    if step == InboundOnly {
        chain.extend([reset(), rule![Return]]);
    }
    // Nearly all packets match this rule, so it comes first unless peers must be recorded.
    chain.insert(if step >= Bidirectional { 0 } else { chain.len() }, mark_encrypted_flow());
    if is_roster {
        chain.extend(plaintext_limit::mark_responses(rules));
    }
    // Migrations do not wait for a host without a feed, so a member may encrypt by now.
    let keep_plain = || rule![hosts.is_stale.then(|| CT_STATE.is_not(NEW)), Return];
    let sends_plain = || daddr(family).is(set("sends_plain", family));
    chain.extend([rule![sends_plain(), reset()], rule![sends_plain(), keep_plain()]]);
    chain.extend(hosts.network_rule(family, Destination, ..=InboundOnly, keep_plain()));
    // Encryption can start while a packet is between the two tables. Until the next step, the
    // firewall therefore passes open flows that have never been encrypted.
    let pass_open_flow = || rule![CT_STATUS.has_any([CONFIRMED]), Return];
    if is_roster {
        // This rule does not match packets that conntrack considers invalid.
        chain.push(rule![lacks_flow_mark(RELAYED_FLOW), add_flow_mark(ENCRYPTED_FLOW)]);
    } else if step < Bidirectional {
        chain.push(pass_open_flow());
    } else {
        chain.push(rule![daddr(family).is(set("accepts_plain", family)), pass_open_flow()]);
        chain.extend(hosts.network_rule(family, Destination, ..Bidirectional, pass_open_flow()));
    }
    chain.push(mark_and_return());
    chain
}

fn from_member(rules: &Rules, family: Family, is_roster: bool) -> Vec<Rule> {
    let mut chain = start_member_chain(rules, family, saddr(family), is_roster);
    chain.extend(rules.pod.hosts.network_rule(family, Source, ..Bidirectional, rule![Return]));
    if rules.pod.step >= Bidirectional {
        chain.push(rule![saddr(family).is_not(set("accepts_plain", family)), mark_and_return()]);
    }
    chain
}
