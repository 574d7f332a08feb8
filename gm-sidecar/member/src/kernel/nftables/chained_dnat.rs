//! Translates a Service's address that the pod's own DNAT has chosen, as in a proxy pod.
//!
//! The kernel applies one DNAT to a connection, so the second translation is done without it. The
//! first packet picks an endpoint, and maps remember it for both directions. Conntrack never sees
//! the endpoint: a response gets the Service's address before it, and its own again after it.
//!
//! The maps are in the table that outlives the membership, like the connections themselves.

#[cfg(test)]
mod tests;

use std::fmt::Write as _;
use std::io;

use gm_core::ip::Family;

use super::Rules;
use super::match_expressions::{FAMILIES, family_keywords};
use super::services::{name_prefix, render_lookup};
use crate::kernel::netfilter::layout::{CHAINED_FLOW, Hook, TableName};
use crate::kernel::netfilter::set_elements::SetElementClient;

const PROTOCOLS: [&str; 2] = ["tcp", "udp"];
/// Draws for each power of two. One succeeds more than half the time at the right power.
const DRAWS_PER_LEVEL: u32 = 6;
/// Maximum number of connections for each IP version, including those closed within five minutes.
const MAX_FLOWS: usize = 262_144;
/// Source ports below the ephemeral range, so that no direct connection has the same ports.
const SOURCE_PORTS: &str = "1024-32767";

/// Renders the maps and chains of the Services table that pick the endpoint.
pub(super) fn render_pick(rules: &Rules) -> String {
    let (mut text, mut draws) = (String::new(), String::new());
    for (kind, levels) in rules.pod.services.capacities() {
        let (name, (condition, key)) = (name_prefix(kind), render_lookup(kind));
        let (ip, version) = family_keywords(kind.0);
        for (map, value) in [("addresses", format!("{ip} daddr")), ("ports", "th dport".to_owned())]
        {
            let _ = writeln!(
                text,
                "map {name}_{map} {{ typeof {key} . numgen random mod 1 : {value}; }}"
            );
        }
        // Both lookups need the same key, although the first changes the packet.
        let tracked = (key.replace(&format!("{ip} daddr"), &format!("ct reply {ip} saddr")))
            .replace("th dport", "ct reply proto-src");
        for seed in (0..(levels + 1) * DRAWS_PER_LEVEL).rev() {
            let key = format!(
                "{tracked} . jhash ct id mod {} seed {}",
                1_u64 << (seed / DRAWS_PER_LEVEL),
                seed + 1
            );
            for protocol in PROTOCOLS {
                let _ = writeln!(
                    draws,
                    "meta nfproto {version} meta l4proto {protocol} {condition}{ip} daddr set {key} map @{name}_addresses \
                     {protocol} dport set {key} map @{name}_ports ct mark set ct mark | {CHAINED_FLOW:#x} accept"
                );
            }
        }
    }
    let _ = writeln!(text, "chain pick_again {{\n{draws}}}");
    for (name, hook) in
        [("forwarded", Hook::CHAINED_PICK_FORWARDED), ("local", Hook::CHAINED_PICK_OUT)]
    {
        let _ = writeln!(
            text,
            "chain pick_{name} {{ {hook}\nct status & (dnat | confirmed) == dnat goto pick_again\n}}"
        );
    }
    text
}

/// Renders the maps and chains that translate the packets after the first.
pub(super) fn render_translation(rules: &Rules) -> String {
    let is_chained = format!("ct mark & {CHAINED_FLOW:#x} != 0");
    let [mut text, mut requests, mut record, mut responses, mut restore] =
        [const { String::new() }; 5];
    for (ip, version) in FAMILIES {
        let options = format!("size {MAX_FLOWS}; flags dynamic,timeout;");
        let address = if ip == "ip" { "ip saddr" } else { "numgen random mod 1" };
        let response = format!("{address} . meta l4proto . th sport . th dport");
        let _ = writeln!(
            text,
            "map endpoint_{version} {{ typeof ct id : {ip} daddr; {options} }}\n\
             map endpoint_port_{version} {{ typeof ct id : th dport; {options} }}\n\
             map service_{version} {{ typeof {response} : {ip} saddr; {options} }}\n\
             map service_port_{version} {{ typeof {response} : th sport; {options} }}"
        );
        for protocol in PROTOCOLS {
            let only = format!("meta nfproto {version} meta l4proto {protocol}");
            let to_endpoint = |address, port| {
                format!(
                    "{only} {ip} {address} set ct id map @endpoint_{version} \
                     {protocol} {port} set ct id map @endpoint_port_{version}"
                )
            };
            let _ = writeln!(requests, "{}", to_endpoint("daddr", "dport"));
            let _ = writeln!(restore, "{}", to_endpoint("saddr", "sport"));
            restore += &render_record(
                &only,
                (ip, version),
                &format!("{ip} saddr"),
                &format!("{protocol} sport"),
                false,
            );
            record += &render_record(
                &only,
                (ip, version),
                &format!("{ip} daddr"),
                &format!("{protocol} dport"),
                true,
            );
            // The port changes first, so the key of the address has the Service's port.
            let source = shorten(&format!("{ip} saddr"));
            let key = format!("{source} . meta l4proto . {protocol} sport . {protocol} dport");
            let _ = writeln!(
                responses,
                "{only} {protocol} sport set {key} map @service_port_{version} \
                 {ip} saddr set {key} map @service_{version}"
            );
        }
    }
    let mut sources = String::new();
    for address in &rules.pod.addresses {
        let (ip, version) = family_keywords(Family::from_address(*address));
        let address = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
        let _ = writeln!(
            sources,
            "{is_chained} meta nfproto {version} meta l4proto {{ tcp, udp }} snat {ip} to {address}:{SOURCE_PORTS} fully-random"
        );
    }
    let later_request =
        format!("{is_chained} ct direction original ct status confirmed goto to_endpoint");
    for (name, hook, rules) in [
        ("to_endpoint", None, requests),
        ("from_endpoint", None, restore),
        ("record_endpoint", None, record),
        ("forwarded_requests", Some(Hook::CHAINED_REQUESTS_FORWARDED), later_request.clone()),
        ("local_requests", Some(Hook::CHAINED_REQUESTS_OUT), later_request),
        ("request_source", Some(Hook::SNAT_CHAINED), sources),
        (
            "sent_requests",
            Some(Hook::RECORD_CHAINED),
            format!("{is_chained} ct direction original goto record_endpoint"),
        ),
        ("responses", Some(Hook::CHAINED_RESPONSES), responses),
        (
            "tracked_responses",
            Some(Hook::CHAINED_RESPONSES_TRACKED),
            format!("{is_chained} ct direction reply goto from_endpoint"),
        ),
    ] {
        let hook = hook.map(|hook| hook.to_string()).unwrap_or_default();
        let _ = writeln!(text, "chain {name} {{ {hook}\n{rules}\n}}");
    }
    text
}

/// Renders the rules that keep a flow in the maps for as long as conntrack keeps it. `address` and
/// `port` are the endpoint's fields in the packet.
fn render_record(
    only: &str,
    (ip, version): (&str, &str),
    address: &str,
    port: &str,
    is_request: bool,
) -> String {
    let response =
        |port| format!("{} . meta l4proto . {port} . ct reply proto-dst", shorten(address));
    let elements = [
        ("endpoint", "ct id".to_owned(), address.to_owned()),
        ("endpoint_port", "ct id".to_owned(), port.to_owned()),
        ("service", response("ct reply proto-src"), format!("ct reply {ip} saddr")),
        ("service_port", response(port), "ct reply proto-src".to_owned()),
    ];
    let mut text = String::new();
    // An update keeps the value, which an earlier connection may have left.
    for (map, key, value) in elements.iter().filter(|_| is_request) {
        let _ = writeln!(
            text,
            "{only} ct status & confirmed == 0 delete @{map}_{version} {{ {key} : {value} }}"
        );
    }
    for (condition, timeout) in [("ct status confirmed ct expiration > 5m", "5d"), ("", "5m")] {
        let updates = elements.iter().map(|(map, key, value)| {
            format!("update @{map}_{version} {{ {key} timeout {timeout} : {value} }} ")
        });
        let _ = writeln!(text, "{only} {condition} {}accept", String::from_iter(updates));
    }
    text
}

/// Hashes an IPv6 address, because `nft` 1.0.6 cannot update a map whose key exceeds 16 bytes.
fn shorten(address: &str) -> String {
    match address.starts_with("ip6") {
        true => format!("jhash {address} mod {} seed 1", u32::MAX),
        false => address.to_owned(),
    }
}

/// Returns whether a connection may still rely on the maps in `table`.
pub(crate) fn has_flows(table: &TableName) -> io::Result<bool> {
    let mut client = SetElementClient::default();
    for (_, version) in FAMILIES {
        match client.list_elements(table, format!("endpoint_{version}")) {
            Ok(elements) if !elements.is_empty() => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}
