//! ICMP errors, which quote the packet that they are about.
//!
//! A host or a gateway that cannot deliver a packet answers with the beginning of it: some hundred octets of what came to it
//! encrypted. No permit may cover that answer, since permits can name a protocol, and a gateway answers by an address of its
//! own. It is judged by the packet that it quotes, so that it does not leave unencrypted.

use gm_core::ip::Family;
use gm_core::ip::flow::number;
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::{PlanEntry, TrafficPlan, Treatment};
use gm_core::spd::Selector;

use super::matches::ROSTER_MARK;
use super::rule_order::{Way, in_order};

/// Name of the chain that judges quoted packets.
pub(super) const CHAIN: &str = "quoted";

/// The errors of both versions (RFC 792, RFC 4443 §3).
const ERRORS: [&str; 2] = [
    "icmp type { destination-unreachable, time-exceeded, parameter-problem }",
    "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem }",
];

/// Where things are in an error, in bits from its begin: its own header has eight octets. A quoted packet with options or
/// extension headers has its ports elsewhere, and is taken for one with other ports.
struct Places {
    address_bits: u32,
    source: u32,
    destination: u32,
    protocol: u32,
    source_port: u32,
    destination_port: u32,
}

/// Quoted IPv4 (RFC 791 §3.1).
const V4: Places = Places {
    address_bits: 32,
    source: 160,
    destination: 192,
    protocol: 136,
    source_port: 224,
    destination_port: 240,
};

/// Quoted IPv6 (RFC 8200 §3).
const V6: Places = Places {
    address_bits: 128,
    source: 128,
    destination: 256,
    protocol: 112,
    source_port: 384,
    destination_port: 400,
};

/// Leads errors to the chain; nothing where no flow is encrypted.
pub(super) fn jumps(plan: &TrafficPlan) -> Vec<String> {
    if !plan.outbound().any(|(encrypted, _)| encrypted) {
        return Vec::new();
    }
    ERRORS
        .map(|errors| format!("{errors} jump {CHAIN}"))
        .to_vec()
}

/// The rules of the chain. What is quoted came this way, encrypted if we would send it so.
pub(super) fn rules(plan: &TrafficPlan) -> Vec<String> {
    let rule = |(selector, entry): &(Selector, &PlanEntry)| {
        let verdict = match entry.treatment {
            Treatment::Protect { outbound: true, .. } => "counter name clear_outbound drop",
            Treatment::Protect { .. } | Treatment::Clear => "return",
        };
        format!("{} {verdict}", quotes(selector))
    };
    in_order(plan, Way::Inbound).iter().map(rule).collect()
}

/// What fits errors that quote a packet of `selector`.
fn quotes(selector: &Selector) -> String {
    let (version, places) = match selector.family() {
        Family::V4 => ("ipv4", V4),
        Family::V6 => ("ipv6", V6),
    };
    let mut parts = vec![format!("meta nfproto {version}")];
    // An error goes to the source of the packet that it quotes.
    let between_members = selector.is_between_members();
    parts.extend(between_members.then(|| format!("meta mark {ROSTER_MARK:#x}")));
    for (place, range) in [
        (places.source, &selector.source),
        (places.destination, &selector.destination),
    ] {
        if !range.is_any() && !between_members {
            parts.push(format!(
                "@th,{place},{} {:#x}-{:#x}",
                places.address_bits,
                number(range.start()),
                number(range.end())
            ));
        }
    }
    if let Some(protocol) = selector.protocol {
        parts.push(format!("@th,{},8 {protocol}", places.protocol));
    }
    for (place, ports) in [
        (places.source_port, &selector.source_ports),
        (places.destination_port, &selector.destination_ports),
    ] {
        if *ports != ANY_PORT {
            parts.push(format!("@th,{place},16 {}-{}", ports.start(), ports.end()));
        }
    }
    parts.join(" ")
}
