//! The roster's table, which marks packets between members.
//!
//! Routing and firewall rules match [`Mark::MEMBER`] instead of individual addresses. When a pod
//! starts or stops, only set elements change. During a migration, packets that may still be
//! plaintext get no mark.

mod counting;

use std::net::IpAddr;

use crds::feed::FlowDirection::Inbound;
use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_core::ip::Family;
use gm_feed::{HELLO_PORT, LEARNED_MEMBER_TIMEOUT, Peer};
use ipnet::IpNet;

use super::matches::{ESP_PORT, match_address, match_selector};
use super::{Elements, Rules, announcements, masqueraded_connections, peers, plaintext_limit};
use crate::layout::{ENCRYPTED_FLOW, Mark, NEW_OWNER_FLOW, RELAYED_FLOW, TableId};
use crate::nft::End::{Destination, Source};
use crate::nft::SetOperation::Update;
use crate::nft::Statement::{Accept, Return};
use crate::nft::fields::{
    CT_DIRECTION, CT_MARK, CT_STATE, CT_STATUS, DNAT, ESP, IIFNAME, L4PROTO, OIFNAME, ORIGINAL,
    RELATED, TCP_DPORT, TCP_SPORT, UDP_DPORT, UDP_LENGTH, add_flow_mark, has_flow_mark, is_family,
    is_loopback, is_not_first_segment, saddr, set,
};
use crate::nft::{
    Expr, FAMILIES, Hook, Rule, Set, SetElementBatch, Side, Statement, Table, Value,
    family_keywords, goto, raw, with_family,
};
use crate::{Reason, rule};

/// Maximum number of member addresses learned from decrypted packets, per IP version.
const MAX_LEARNED_ADDRESSES: usize = 16_384;
/// The UDP length of a hello, which has no payload. A probe is longer.
const HELLO_LENGTH: u16 = 8;

pub(super) fn diff_elements(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    peers::diff_elements(batch, old, new);
    for (address, before, after) in old.peers.diff(&new.peers) {
        if before.is_some() && !matches!(after, Some(Peer::Member(_))) {
            batch.add_or_remove_address("learned", *address, false);
        }
    }
}

pub(super) fn build(table: &mut Table, rules: &Rules) {
    let firewall = &rules.firewall;
    table.sets.extend(FAMILIES.map(|family| {
        let learned = Set::of_addresses("learned", family, &[]);
        learned.expiring(MAX_LEARNED_ADDRESSES, LEARNED_MEMBER_TIMEOUT)
    }));
    // A member never opens a flow unencrypted, so whatever does that from a former member's address
    // is its new owner. It gets responses before the feed names it.
    let new_owner = [rule![is_not_first_segment(), Return], rule![add_flow_mark(NEW_OWNER_FLOW)]];
    table.add_chain("from_new_owner", new_owner);
    peers::add_chains(table, rules, TableId::Roster);
    table.add_chain("hello", build_hello_rules(rules));
    table.add_chain("remember_flow", build_remembering_rules(rules));
    table.add_chain("decrypted", build_decrypted_rules(rules));
    let outbound = [
        rule![firewall.mark.matches(), Accept],
        rule![is_loopback(Side::Output), Accept],
        rule![goto("mark_outbound")],
    ];
    table.add_base_chain("route", Hook::ROSTER_OUT, outbound);
    let mut inbound = firewall.if_tunneled(Inbound, &goto("decrypted"));
    inbound.extend(rules.pod.hosts.mark_transit_esp());
    inbound.extend([
        rule![UDP_DPORT.is(ESP_PORT), Accept],
        rule![L4PROTO.is(ESP), Accept],
        rules.skip_unprotected(Side::Input),
    ]);
    inbound.extend(plaintext_limit::forget_encrypted_caller(rules));
    inbound.push(rule![goto("mark_inbound")]);
    table.add_base_chain("inbound", Hook::ROSTER_IN, inbound);
    announcements::add_chains(table, rules);
    add_translated_flows_chain(table, rules);
    add_forwarding_chains(table, rules);
    add_relay_chain(table, rules);
    masqueraded_connections::add_chains(table, rules);
    counting::add_chains(table, rules);
}

/// Adds the chain that saves the packets of an encrypted flow to a Service one route lookup.
///
/// The kernel reroutes a packet after DNAT, and again if the chain `route` changes its mark. That
/// chain would set the same mark, and still sees the packet. If DNAT changes only the port, nothing
/// reroutes the packet, and the redirect diverts it.
fn add_translated_flows_chain(table: &mut Table, rules: &Rules) {
    let Some(interface) = rules.firewall.redirect.as_deref() else {
        return;
    };
    if rules.pod.step >= Bidirectional && rules.has(TableId::Services) && !rules.has_dnat {
        let mark = rule![
            CT_STATUS.has_any([DNAT]),
            has_flow_mark(ENCRYPTED_FLOW),
            CT_DIRECTION.is(ORIGINAL),
            OIFNAME.is(interface),
            rules.firewall.mark.is_absent(),
            Mark::MEMBER.set(),
        ];
        table.add_base_chain("translated_flows", Hook::ROSTER_BEFORE_DNAT, [mark]);
    }
}

fn is_from_member(family: Family) -> Statement {
    saddr(family).is(set("members", family))
}

fn learn_sender(family: Family) -> Statement {
    Update.on(with_family("learned", family), saddr(family))
}

/// Builds the rules that learn members from hellos, and pass the probes of members.
fn build_hello_rules(rules: &Rules) -> Vec<Rule> {
    let is_probe = || UDP_LENGTH.is_not(HELLO_LENGTH);
    // Mark incoming probes, because the NetworkPolicy rules exempt only marked probes.
    let mark_and_accept = || rule![Mark::MEMBER.set(), Accept];
    let mut chain = Vec::new();
    for family in FAMILIES {
        let accept_probe = rule![is_probe(), mark_and_accept()];
        chain.extend(rules.pod.hosts.network_rule(family, Source, .., accept_probe));
        chain.extend([
            rule![is_probe(), is_from_member(family), mark_and_accept()],
            rule![is_from_member(family), Reason::Hello.drop()],
            rule![UDP_LENGTH.is(HELLO_LENGTH), learn_sender(family)],
        ]);
    }
    chain.push(rule![Reason::Hello.drop()]);
    chain
}

/// Builds the rules that mark the flow of a decrypted packet, so that it stays encrypted.
fn build_remembering_rules(rules: &Rules) -> Vec<Rule> {
    let mut chain = vec![
        rule![has_flow_mark(ENCRYPTED_FLOW | RELAYED_FLOW), Accept],
        // An ICMP error shares the conntrack entry of the flow that it quotes, which may be with
        // another host.
        rule![CT_STATE.has_any([RELATED]), Accept],
    ];
    if rules.pod.step > InboundOnly {
        for family in FAMILIES {
            chain.push(rule![peers::match_other_destinations(rules, family), Accept]);
            let encrypts = saddr(family).is_not(set("sends_plain", family));
            chain.push(rule![encrypts, add_flow_mark(ENCRYPTED_FLOW)]);
        }
    }
    chain
}

/// Builds the rules that learn members and encrypted flows from decrypted packets.
fn build_decrypted_rules(rules: &Rules) -> Vec<Rule> {
    let hosts = &rules.pod.hosts;
    let remember = || rule![goto("remember_flow")];
    let mut chain = vec![rule![UDP_DPORT.is(HELLO_PORT), goto("hello")]];
    chain.extend(rules.check_announcements());
    chain.extend(plaintext_limit::remember_encrypted_caller(rules));
    for family in FAMILIES {
        chain.push(rule![is_from_member(family), remember()]);
        chain.extend(hosts.network_rule(family, Source, ..=InboundOnly, rule![Accept]));
        chain.extend(hosts.network_rule(family, Source, .., remember()));
    }
    // The member writes these packets itself, to wake up the connections that it resets.
    for family in FAMILIES {
        let connection = Expr::concat([saddr(family), TCP_SPORT, TCP_DPORT]);
        chain.push(rule![connection.is(set("resets", family)), Accept]);
    }
    // Do not learn from packets that match a subnet-based policy rule. They may come from an
    // ordinary host behind a gateway.
    for selector in rules.plan.protected_selectors() {
        if !selector.is_between_members() {
            chain.push(rule![match_selector(selector), Accept]);
        }
    }
    chain.extend(FAMILIES.map(|family| rule![learn_sender(family)]));
    chain.push(remember());
    chain
}

/// Adds the chain for packets that leave on the interface that they came from, as in a proxy pod
/// that translates addresses.
fn add_relay_chain(table: &mut Table, rules: &Rules) {
    let Some(interface) = rules.firewall.redirect.as_deref() else {
        return;
    };
    let relayed = CT_MARK.and(Value::hex(!ENCRYPTED_FLOW)).or(Value::hex(RELAYED_FLOW));
    let chain = [
        rule![OIFNAME.is_not(interface), Accept],
        rule![IIFNAME.is_not(Value::list([interface, &rules.firewall.device])), Accept],
        rule![CT_MARK.set(relayed)],
        rule![goto("mark_outbound")],
    ];
    table.add_base_chain("relayed", Hook::ROSTER_RELAYED, chain);
}

/// Adds the chains that treat the packets of containers or VMs inside the pod like its own.
///
/// Other members know only the pod's address. The pod's own masquerade rule may name its interface
/// and so miss the TUN device, so these chains translate the source too.
fn add_forwarding_chains(table: &mut Table, rules: &Rules) {
    let Some(only_from_inside) = rules.only_from_inside() else {
        return;
    };
    let hosts = &rules.pod.hosts;
    let addresses = || rules.firewall.uplinks.subnets.iter().map(IpNet::addr);
    let mut forwarded = vec![only_from_inside];
    forwarded.extend(addresses().map(|own| rule![match_address(Destination, own), Accept]));
    if hosts.is_gateway() {
        forwarded.push(rule![has_flow_mark(ENCRYPTED_FLOW), goto("mark_outbound")]);
        forwarded.extend(hosts.skip_outsiders(Source));
    }
    forwarded.push(rule![goto("mark_outbound")]);
    table.add_base_chain("forwarded", Hook::ROSTER_FORWARDED, forwarded);
    // Members know the networks behind a gateway, so their packets keep their source.
    if hosts.is_gateway() {
        return;
    }
    let mut translate = vec![rule![OIFNAME.is_not(&*rules.firewall.device), Accept]];
    translate.extend(addresses().map(|own| rule![match_address(Source, own), Accept]));
    for address in addresses() {
        let family = Family::from_address(address);
        let snat = raw(format!("snat {} to {address}", family_keywords(family).0));
        translate.push(rule![is_family(family), Mark::MEMBER.matches(), snat]);
    }
    // A connection that is masqueraded on the TUN device loses its NAT when encryption stops. The
    // pod's own rules therefore come first only if they have addresses to choose from.
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = addresses()
        .filter(
            |address| !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()),
        )
        .partition(IpAddr::is_ipv4);
    let has_choice = ipv4.len() > 1 || ipv6.len() > 1;
    let hook = if has_choice { Hook::SNAT_FORWARDED } else { Hook::SNAT_TO_ONLY_ADDRESS };
    table.add_base_chain("forwarded_source", hook, translate);
}
