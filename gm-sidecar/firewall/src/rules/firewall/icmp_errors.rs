//! Stops ICMP errors from leaking decrypted data.
//!
//! An ICMP error quotes several hundred bytes of the undeliverable packet, which might have arrived
//! encrypted. The access list does not always encrypt the ICMP error itself. Its rules might cover
//! only other protocols, or not cover the gateway's own address. The firewall therefore applies the
//! policy to the quoted packet.

use gm_core::ip::Family;
use gm_core::ip::flow::address_to_u128;
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, TrafficPlan};
use gm_core::spd::Selector;

use super::Firewall;
use super::rule_order::{Direction, access_list_in_match_order};
use crate::layout::Mark;
use crate::nft::Statement::Return;
use crate::nft::fields::{ICMP_CODE, ICMP_TYPE, ICMPV6_TYPE, OIFNAME, is_family, saddr};
use crate::nft::{Expr, Hook, Layer, Rule, Statement, Symbol, Table, Value, jump};
use crate::{Reason, rule};

/// Name of the chain that checks the packet quoted in an ICMP error.
pub(super) const QUOTED_PACKET_CHAIN: &str = "quoted";

const UNREACHABLE: Symbol = Symbol("destination-unreachable", 3);
const PACKET_TOO_BIG: Symbol = Symbol("packet-too-big", 2);

/// Bit offsets of the original packet's fields inside an ICMP error. They count from the start of
/// the 8-byte ICMP header.
///
/// The port offsets assume no IP options or extension headers. If there are any, the rules compare
/// the wrong bytes.
struct QuotedPacketOffsets {
    address_bits: usize,
    source: usize,
    destination: usize,
    protocol: usize,
    source_port: usize,
    destination_port: usize,
}

/// Field offsets for a quoted IPv4 packet (RFC 791 §3.1).
const IPV4_OFFSETS: QuotedPacketOffsets = QuotedPacketOffsets {
    address_bits: 32,
    source: 160,
    destination: 192,
    protocol: 136,
    source_port: 224,
    destination_port: 240,
};

/// Field offsets for a quoted IPv6 packet (RFC 8200 §3).
const IPV6_OFFSETS: QuotedPacketOffsets = QuotedPacketOffsets {
    address_bits: 128,
    source: 128,
    destination: 256,
    protocol: 112,
    source_port: 384,
    destination_port: 400,
};

/// Matches ICMP errors (RFC 792) or ICMPv6 errors (RFC 4443 §3).
fn match_errors() -> [Statement; 2] {
    let ipv4 = [UNREACHABLE, Symbol("time-exceeded", 11), Symbol("parameter-problem", 12)];
    let ipv6 = [
        Symbol("destination-unreachable", 1),
        PACKET_TOO_BIG,
        Symbol("time-exceeded", 3),
        Symbol("parameter-problem", 4),
    ];
    [ICMP_TYPE.is(Value::list(ipv4)), ICMPV6_TYPE.is(Value::list(ipv6))]
}

/// Matches the errors that path MTU discovery needs.
pub(super) fn match_mtu_errors() -> [Rule; 2] {
    [
        rule![ICMP_TYPE.is(UNREACHABLE), ICMP_CODE.is(Symbol("frag-needed", 4))],
        rule![ICMPV6_TYPE.is(PACKET_TOO_BIG)],
    ]
}

/// Builds the nftables rules that jump to `QUOTED_PACKET_CHAIN` for ICMP errors. The list is empty
/// if the policy encrypts no outbound traffic.
pub(super) fn build_icmp_error_jump_rules(plan: &TrafficPlan) -> Vec<Rule> {
    if !plan.outbound_rules().any(|(encrypted, _)| encrypted) {
        return Vec::new();
    }
    match_errors().map(|is_error| rule![is_error, jump(QUOTED_PACKET_CHAIN)]).into()
}

/// Builds nftables rules that drop an outgoing plaintext ICMP error if it quotes a protected
/// packet.
///
/// The quoted packet was inbound, so it is matched against the inbound selectors. Flows that this
/// member itself sends as plaintext are exempt.
pub(super) fn build_quoted_packet_rules(plan: &TrafficPlan) -> Vec<Rule> {
    let rule = |(selector, entry): &(Selector, &KernelPolicyEntry)| {
        let verdict = match entry.treatment {
            FlowAction::Protect { outbound: true, .. } => Reason::ClearOutbound.drop(),
            FlowAction::Protect { .. } | FlowAction::Plaintext => Return,
        };
        rule![match_quoted_packet(selector), verdict]
    };
    access_list_in_match_order(plan, Direction::Inbound).iter().map(rule).collect()
}

/// Adds the chains that give a gateway's own errors about protected packets a source address that
/// the policy covers. They are then encrypted, instead of being dropped for the packet they quote.
pub(super) fn add_source_chains(table: &mut Table, firewall: &Firewall, plan: &TrafficPlan) {
    let mut rules = Vec::new();
    let mut length = 0;
    for (selector, entry) in access_list_in_match_order(plan, Direction::Inbound) {
        let encrypts = matches!(entry.treatment, FlowAction::Protect { outbound: true, .. });
        let mut own = firewall.uplinks.lan_addresses.iter();
        let quoted = match_quoted_packet(&selector);
        match own.find(|address| encrypts && selector.destination.contains(**address)) {
            Some(address) => {
                rules.push(rule![quoted, saddr(selector.family()).set(*address), Return]);
                length = rules.len();
            }
            None => rules.push(rule![quoted, Return]),
        }
    }
    rules.truncate(length);
    if rules.is_empty() {
        return;
    }
    table.add_chain("error_source", rules);
    let jumps = match_errors()
        .map(|is_error| rule![is_error, firewall.is_protected(OIFNAME), jump("error_source")]);
    table.add_base_chain("own_errors", Hook::ICMP_ERROR_SOURCE, jumps);
}

/// Returns the conditions for ICMP errors whose quoted packet matches `selector`.
fn match_quoted_packet(selector: &Selector) -> Rule {
    let offsets = match selector.family() {
        Family::V4 => IPV4_OFFSETS,
        Family::V6 => IPV6_OFFSETS,
    };
    let field =
        |offset, bits| Expr::Header { name: None, layer: Layer::Transport(None), offset, bits };
    let mut conditions = vec![is_family(selector.family())];
    // A rule for traffic between member pods has no addresses to match. Instead, packets addressed
    // to a member carry `Mark::MEMBER`. An ICMP error is addressed to the sender of the
    // packet that it quotes. If the error has the mark, the quoted packet therefore came from a
    // member.
    let between_members = selector.is_between_members();
    conditions.extend(between_members.then(|| Mark::MEMBER.matches()));
    for (offset, range) in
        [(offsets.source, &selector.source), (offsets.destination, &selector.destination)]
    {
        if !range.matches_all_addresses() && !between_members {
            let [first, last] = [range.start(), range.end()].map(address_to_u128).map(Value::Hex);
            conditions.push(field(offset, offsets.address_bits).is(Value::range(first, last)));
        }
    }
    conditions.extend(selector.protocol.map(|protocol| field(offsets.protocol, 8).is(protocol)));
    for (offset, ports) in [
        (offsets.source_port, &selector.source_ports),
        (offsets.destination_port, &selector.destination_ports),
    ] {
        if *ports != ANY_PORT {
            conditions.push(field(offset, 16).is(ports));
        }
    }
    Rule(conditions)
}
