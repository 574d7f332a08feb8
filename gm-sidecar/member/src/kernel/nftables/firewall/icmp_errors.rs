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

use super::host_rules::UplinkAddresses;
use super::rule_order::{Direction, access_list_in_match_order};
use crate::kernel::netfilter::layout::{Hook, Mark};
use crate::kernel::nftables::drops::Reason;
use crate::kernel::nftables::match_expressions::{family_keywords, format_interval, format_ports};

/// Name of the chain that checks the packet quoted in an ICMP error.
pub(super) const QUOTED_PACKET_CHAIN: &str = "quoted";

/// Match expressions for ICMP and ICMPv6 errors (RFC 792, RFC 4443 §3).
const ICMP_ERROR_MATCHES: [&str; 2] = [
    "icmp type { destination-unreachable, time-exceeded, parameter-problem }",
    "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem }",
];

/// Bit offsets of the original packet's fields inside an ICMP error. They count from the start of
/// the 8-byte ICMP header.
///
/// The port offsets assume no IP options or extension headers. If there are any, the rules compare
/// the wrong bytes.
struct QuotedPacketOffsets {
    address_bits: u32,
    source: u32,
    destination: u32,
    protocol: u32,
    source_port: u32,
    destination_port: u32,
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

/// Builds the nftables rules that jump to `QUOTED_PACKET_CHAIN` for ICMP errors. The list is empty
/// if the policy encrypts no outbound traffic.
pub(super) fn build_icmp_error_jump_rules(plan: &TrafficPlan) -> Vec<String> {
    if !plan.outbound_rules().any(|(encrypted, _)| encrypted) {
        return Vec::new();
    }
    ICMP_ERROR_MATCHES.map(|errors| format!("{errors} jump {QUOTED_PACKET_CHAIN}")).to_vec()
}

/// Builds nftables rules that drop an outgoing plaintext ICMP error if it quotes a protected
/// packet.
///
/// The quoted packet was inbound, so it is matched against the inbound selectors. Flows that this
/// member itself sends as plaintext are exempt.
pub(super) fn build_quoted_packet_rules(plan: &TrafficPlan) -> Vec<String> {
    let rule = |(selector, entry): &(Selector, &KernelPolicyEntry)| {
        let verdict = match entry.treatment {
            FlowAction::Protect { outbound: true, .. } => Reason::ClearOutbound.drop(),
            FlowAction::Protect { .. } | FlowAction::Plaintext => "return".to_owned(),
        };
        format!("{} {verdict}", format_quoted_packet_match(selector))
    };
    access_list_in_match_order(plan, Direction::Inbound).iter().map(rule).collect()
}

/// Builds the chains that give a gateway's own errors about protected packets a source address that
/// the policy covers. They are then encrypted, instead of being dropped for the packet they quote.
///
/// `protected` matches the protected interfaces.
pub(super) fn build_source_chains(
    plan: &TrafficPlan,
    protected: &str,
    uplinks: &UplinkAddresses,
) -> Vec<(&'static str, Vec<String>)> {
    let (mut rules, mut length) = (Vec::new(), 0);
    for (selector, entry) in access_list_in_match_order(plan, Direction::Inbound) {
        let encrypts = matches!(entry.treatment, FlowAction::Protect { outbound: true, .. });
        let mut own = uplinks.lan_addresses.iter();
        let quoted = format_quoted_packet_match(&selector);
        match own.find(|it| encrypts && selector.destination.contains(**it)) {
            Some(address) => {
                let (ip, _) = family_keywords(selector.family());
                rules.push(format!("{quoted} {ip} saddr set {address} return"));
                length = rules.len();
            }
            None => rules.push(format!("{quoted} return")),
        }
    }
    rules.truncate(length);
    if rules.is_empty() {
        return Vec::new();
    }
    let jumps = ICMP_ERROR_MATCHES.map(|it| format!("{it} oifname {protected} jump error_source"));
    let hook = [Hook::ICMP_ERROR_SOURCE.to_string()].into_iter().chain(jumps);
    vec![("error_source", rules), ("own_errors", hook.collect())]
}

/// Returns a match expression for ICMP errors whose quoted packet matches `selector`.
fn format_quoted_packet_match(selector: &Selector) -> String {
    let (version, offsets) = match selector.family() {
        Family::V4 => ("ipv4", IPV4_OFFSETS),
        Family::V6 => ("ipv6", IPV6_OFFSETS),
    };
    let mut parts = vec![format!("meta nfproto {version}")];
    // A rule for traffic between member pods has no addresses to match. Instead, packets addressed
    // to a member carry `Mark::MEMBER`. An ICMP error is addressed to the sender of the
    // packet that it quotes. If the error has the mark, the quoted packet therefore came from a
    // member.
    let between_members = selector.is_between_members();
    parts.extend(between_members.then(|| Mark::MEMBER.to_string()));
    for (offset, range) in
        [(offsets.source, &selector.source), (offsets.destination, &selector.destination)]
    {
        if !range.matches_all_addresses() && !between_members {
            let [first, last] = [range.start(), range.end()]
                .map(|address| format!("{:#x}", address_to_u128(address)));
            let interval = format_interval(first, last);
            parts.push(format!("@th,{offset},{} {interval}", offsets.address_bits));
        }
    }
    if let Some(protocol) = selector.protocol {
        parts.push(format!("@th,{},8 {protocol}", offsets.protocol));
    }
    for (offset, ports) in [
        (offsets.source_port, &selector.source_ports),
        (offsets.destination_port, &selector.destination_ports),
    ] {
        if *ports != ANY_PORT {
            parts.push(format!("@th,{offset},16 {}", format_ports(ports)));
        }
    }
    parts.join(" ")
}
