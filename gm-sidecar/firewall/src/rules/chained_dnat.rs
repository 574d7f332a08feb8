//! Translates a Service's address that the pod's own DNAT has chosen, as in a proxy pod.
//!
//! The kernel applies one DNAT to a connection, so the second translation is done without it. The
//! first packet picks an endpoint, and maps remember it for both directions. Conntrack never sees
//! the endpoint: a response gets the Service's address before it, and its own again after it.
//!
//! The maps are in the table that outlives the membership, like the connections themselves.

use std::ops::RangeInclusive;

use gm_core::ip::Family;

use super::Rules;
use super::services::{build_lookup, name_prefix};
use crate::layout::CHAINED_FLOW;
use crate::nft::Statement::Accept;
use crate::nft::fields::{
    CONFIRMED, CT_DIRECTION, CT_STATUS, DNAT, L4PROTO, ORIGINAL, REPLY, TCP, UDP, add_flow_mark,
    has_flow_mark, is_family, is_unconfirmed,
};
use crate::nft::{FAMILIES, Hook, Rule, Set, Symbol, Table, Value, family_keywords, goto, raw};
use crate::rule;

const PROTOCOLS: [Symbol; 2] = [TCP, UDP];
/// Draws for each power of two. One succeeds more than half the time at the right power.
const DRAWS_PER_LEVEL: u32 = 6;
/// Maximum number of connections for each IP version, including those closed within five minutes.
const MAX_FLOWS: usize = 262_144;
/// Source ports below the ephemeral range, so that no direct connection has the same ports. They
/// start above the member's own, whose datagrams the firewall keeps from applications.
const SOURCE_PORTS: RangeInclusive<u16> = crds::pod::HELLO_PORT + 1..=32_767;

/// Adds the maps and chains of the Services table that pick the endpoint.
pub(super) fn add_pick(table: &mut Table, rules: &Rules) {
    let mut draws = Vec::new();
    for (kind @ (family, is_node_port), levels) in rules.pod.services.capacities() {
        let name = name_prefix(kind);
        let (condition, key) = build_lookup(kind);
        let (ip, _) = family_keywords(family);
        for (map, value) in [("addresses", format!("{ip} daddr")), ("ports", "th dport".to_owned())]
        {
            let key_type = format!("typeof {key} . numgen random mod 1 : {value}");
            table.sets.push(Set::map(format!("{name}_{map}"), key_type));
        }
        // Both lookups need the same key, although the first changes the packet.
        let address = if is_node_port { String::new() } else { format!("ct reply {ip} saddr . ") };
        for seed in (0..(levels + 1) * DRAWS_PER_LEVEL).rev() {
            let key = format!(
                "{address}meta l4proto . ct reply proto-src . jhash ct id mod {} seed {}",
                1_u64 << (seed / DRAWS_PER_LEVEL),
                seed + 1
            );
            for protocol @ Symbol(header, _) in PROTOCOLS {
                let translate = raw(format!(
                    "{ip} daddr set {key} map @{name}_addresses \
                     {header} dport set {key} map @{name}_ports"
                ));
                let only = [is_family(family), L4PROTO.is(protocol)];
                let mark = add_flow_mark(CHAINED_FLOW);
                draws.push(rule![only, condition.clone(), translate, mark, Accept]);
            }
        }
    }
    table.add_chain("pick_again", draws);
    for (name, hook) in
        [("pick_forwarded", Hook::CHAINED_PICK_FORWARDED), ("pick_local", Hook::CHAINED_PICK_OUT)]
    {
        let is_newly_translated = CT_STATUS.and([DNAT, CONFIRMED]).is(DNAT);
        table.add_base_chain(name, hook, [rule![is_newly_translated, goto("pick_again")]]);
    }
}

fn declare_maps(family: Family) -> [Set; 4] {
    let (ip, version) = family_keywords(family);
    let address = if family == Family::V4 { "ip saddr" } else { "numgen random mod 1" };
    let response = format!("{address} . meta l4proto . th sport . th dport");
    [
        ("endpoint", format!("ct id : {ip} daddr")),
        ("endpoint_port", "ct id : th dport".to_owned()),
        ("service", format!("{response} : {ip} saddr")),
        ("service_port", format!("{response} : th sport")),
    ]
    .map(|(name, types)| Set {
        size: Some(MAX_FLOWS),
        flags: Some("dynamic,timeout"),
        ..Set::map(format!("{name}_{version}"), format!("typeof {types}"))
    })
}

/// Adds the maps and chains that translate the packets after the first.
pub(super) fn add_translation(table: &mut Table, rules: &Rules) {
    let [mut requests, mut record, mut responses, mut restore] = [const { Vec::new() }; 4];
    for family in FAMILIES {
        table.sets.extend(declare_maps(family));
        let (ip, version) = family_keywords(family);
        for protocol @ Symbol(header, _) in PROTOCOLS {
            let only = rule![is_family(family), L4PROTO.is(protocol)];
            let to_endpoint = |address, port| {
                raw(format!(
                    "{ip} {address} set ct id map @endpoint_{version} \
                     {header} {port} set ct id map @endpoint_port_{version}"
                ))
            };
            requests.push(rule![only.clone(), to_endpoint("daddr", "dport")]);
            restore.push(rule![only.clone(), to_endpoint("saddr", "sport")]);
            restore.extend(build_record_rules(&only, family, header, false));
            record.extend(build_record_rules(&only, family, header, true));
            // The port changes first, so the key of the address has the Service's port.
            let source = shorten(family, "saddr");
            let key = format!("{source} . meta l4proto . {header} sport . {header} dport");
            let to_service = raw(format!(
                "{header} sport set {key} map @service_port_{version} \
                 {ip} saddr set {key} map @service_{version}"
            ));
            responses.push(rule![only, to_service]);
        }
    }
    let is_chained = || has_flow_mark(CHAINED_FLOW);
    let mut sources = Vec::new();
    for address in &rules.pod.addresses {
        let family = Family::from_address(*address);
        let (ip, _) = family_keywords(family);
        let address = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
        let (first, last) = SOURCE_PORTS.into_inner();
        let snat = raw(format!("snat {ip} to {address}:{first}-{last} fully-random"));
        sources.push(rule![
            is_chained(),
            is_family(family),
            L4PROTO.is(Value::list(PROTOCOLS)),
            snat
        ]);
    }
    table.add_chain("to_endpoint", requests);
    table.add_chain("from_endpoint", restore);
    table.add_chain("record_endpoint", record);
    let is_request = || [is_chained(), CT_DIRECTION.is(ORIGINAL)];
    let later_request =
        || [rule![is_request(), CT_STATUS.has_any([CONFIRMED]), goto("to_endpoint")]];
    let sent = rule![is_request(), goto("record_endpoint")];
    let tracked = rule![is_chained(), CT_DIRECTION.is(REPLY), goto("from_endpoint")];
    table.add_base_chain("forwarded_requests", Hook::CHAINED_REQUESTS_FORWARDED, later_request());
    table.add_base_chain("local_requests", Hook::CHAINED_REQUESTS_OUT, later_request());
    table.add_base_chain("request_source", Hook::SNAT_CHAINED, sources);
    table.add_base_chain("sent_requests", Hook::RECORD_CHAINED, [sent]);
    table.add_base_chain("responses", Hook::CHAINED_RESPONSES, responses);
    table.add_base_chain("tracked_responses", Hook::CHAINED_RESPONSES_TRACKED, [tracked]);
}

/// Builds the rules that keep a flow in the maps for as long as conntrack keeps it. `header` is
/// `tcp` or `udp`.
fn build_record_rules(only: &Rule, family: Family, header: &str, is_request: bool) -> Vec<Rule> {
    let (ip, version) = family_keywords(family);
    // The endpoint's fields in the packet.
    let (address, port) = if is_request { ("daddr", "dport") } else { ("saddr", "sport") };
    let port = format!("{header} {port}");
    let response =
        |port| format!("{} . meta l4proto . {port} . ct reply proto-dst", shorten(family, address));
    let elements = [
        ("endpoint", "ct id".to_owned(), format!("{ip} {address}")),
        ("endpoint_port", "ct id".to_owned(), port.clone()),
        ("service", response("ct reply proto-src"), format!("ct reply {ip} saddr")),
        ("service_port", response(&port), "ct reply proto-src".to_owned()),
    ];
    let mut rules = Vec::new();
    if is_request {
        // An update keeps the value, which an earlier connection may have left.
        for (map, key, value) in &elements {
            let delete = raw(format!("delete @{map}_{version} {{ {key} : {value} }}"));
            rules.push(rule![only.clone(), is_unconfirmed(), delete]);
        }
    }
    let is_long_lived = rule![CT_STATUS.has_any([CONFIRMED]), raw("ct expiration > 5m")];
    for (conditions, timeout) in [(is_long_lived, "5d"), (Rule::default(), "5m")] {
        let updates = elements.iter().map(|(map, key, value)| {
            raw(format!("update @{map}_{version} {{ {key} timeout {timeout} : {value} }}"))
        });
        rules.push(rule![only.clone(), conditions, updates, Accept]);
    }
    rules
}

/// Hashes an IPv6 address, because `nft` 1.0.6 cannot update a map whose key exceeds 16 bytes.
fn shorten(family: Family, field: &str) -> String {
    match family {
        Family::V4 => format!("ip {field}"),
        Family::V6 => format!("jhash ip6 {field} mod {} seed 1", u32::MAX),
    }
}
