//! Applies Service DNAT inside the pod, before encryption. The node cannot apply DNAT to encrypted
//! packets (ADR 8).
//!
//! A verdict map selects a chain by address, protocol and port. The chain draws a random index and
//! looks up the endpoint in a second map. An endpoint change therefore updates only map elements
//! and leaves the rules unchanged.
//!
//! Endpoint counts are rounded up to a power of two, with one chain per power. For example, a
//! Service with five endpoints uses `pick_3`. That chain draws an index from 0 to 7, and retries if
//! there is no such endpoint. After [`MAX_ENDPOINT_SELECTION_ATTEMPTS`] misses, it draws from 0
//! to 3.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;

use crds::services::ServiceProtocol;
use gm_core::feed::{DnatEntry, ServiceFrontend};
use gm_core::ip::Family;
use ipnet::IpNet;

use super::drops::Reason;
use super::match_expressions::{FAMILIES, family_keywords};
use super::{Elements, Rules};
use crate::kernel::netfilter::layout::Hook;
use crate::kernel::netfilter::set_elements::{
    ElementField, ElementValue, SetElementBatch, set_for_address,
};

/// Maximum number of attempts to pick a random Service endpoint by rejection sampling.
///
/// If all attempts fail, a fallback picks from a subset of the endpoints. Each attempt succeeds
/// more than half the time, so the fallback skews load balancing by less than 0.1%.
const MAX_ENDPOINT_SELECTION_ATTEMPTS: usize = 10;

/// Minimum capacity of the load-balancing rules: `2^4` (16) endpoints per Service. This lets most
/// Services scale up without a rule change.
const MIN_ENDPOINT_CAPACITY_LOG2: u32 = 4;

/// Kind of Service address: `(IP version, is_node_port)`. Each kind has its own nftables maps and
/// chains.
type ServiceFrontendKind = (Family, bool);

/// Inputs from which the Service table's rules are generated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceRules {
    /// Capacity of the load-balancing rules for each kind of Service address. A value of `n` allows
    /// up to `2^n` endpoints per Service.
    capacity_log2: BTreeMap<ServiceFrontendKind, u32>,
    /// The cluster's Service CIDRs, if the feed lists every Service in them.
    pub(crate) networks: BTreeSet<IpNet>,
}

impl ServiceRules {
    /// Grows the load-balancing rules to fit `endpoints`. They never shrink.
    pub(crate) fn reserve(&mut self, target: ServiceFrontend, endpoints: &[SocketAddr]) {
        let capacity = self.capacity_log2.entry(frontend_kind(target));
        let capacity = capacity.or_insert(MIN_ENDPOINT_CAPACITY_LOG2);
        *capacity = endpoint_capacity_log2(endpoints).max(*capacity);
    }

    pub(super) fn has_frontends(&self) -> bool {
        !self.capacity_log2.is_empty()
    }

    pub(super) fn kinds(&self) -> impl Iterator<Item = ServiceFrontendKind> {
        self.capacity_log2.keys().copied()
    }

    pub(super) fn capacities(&self) -> impl Iterator<Item = (ServiceFrontendKind, u32)> {
        self.capacity_log2.iter().map(|(kind, levels)| (*kind, *levels))
    }
}

pub(super) fn diff_elements(
    batch: &mut SetElementBatch,
    rules: &Rules,
    old: &Elements,
    new: &Elements,
) {
    batch.diff_addresses("nodes", &old.nodes, &new.nodes);
    for (target, before, after) in old.frontends.diff(&new.frontends) {
        let guarded = [before, after].map(|it| it.is_some_and(|it| is_guarded(target, it)));
        if let Some(address) = target.address
            && target.protocol == ServiceProtocol::Udp
            && guarded[0] != guarded[1]
        {
            let key = vec![ElementField::Address(address), ElementField::Port(target.port)];
            batch.add_or_remove(set_for_address("udp_services", address), key, guarded[1]);
        }
        let [before, after] = [before, after].map(|it| it.map(|it| it.slots.as_slice()));
        replace_endpoints(batch, rules, *target, before, after);
    }
}

/// Returns false if translation can leave a packet unchanged, as for the external IP of a
/// `hostNetwork` endpoint.
pub(super) fn is_guarded(target: &ServiceFrontend, entry: &DnatEntry) -> bool {
    let own = target.address.map(|it| (it, target.port).into());
    own.is_none_or(|it| !entry.slots.contains(&it))
}

pub(super) fn render(rules: &Rules) -> String {
    let mut text = format!("chain no_endpoints {{ {}; }}\n", Reason::NoEndpoints.reject());
    let mut lookups = String::new();
    for (ip, version) in FAMILIES {
        // A datagram from a Service's address must not create a conntrack entry. The pod's requests
        // would count as its replies, and leave untranslated and unencrypted.
        let _ = writeln!(
            text,
            "set udp_services_{version} {{ type {version}_addr . inet_service; }}\n\
             chain stray_responses_{version} {{ {} {ip} saddr . udp sport @udp_services_{version} {}; }}",
            Hook::SERVICES_FORWARDED,
            Reason::StrayResponse.drop()
        );
        let _ = writeln!(text, "set nodes_{version} {{ type {version}_addr; }}");
    }
    for (kind, levels) in rules.pod.services.capacities() {
        let (condition, key) = render_lookup(kind);
        text += &match rules.pod.hosts.is_host() {
            true => render_tries_for_any_nft(kind, levels),
            false => render_tries(kind, levels),
        };
        let kind = name_prefix(kind);
        for level in 0..=levels {
            let attempt = format!("jump {kind}_try_{level}; ");
            let attempts =
                attempt.repeat(if level < 2 { 0 } else { MAX_ENDPOINT_SELECTION_ATTEMPTS });
            let last = if level < 2 { level } else { level - 1 };
            let _ = writeln!(
                text,
                "chain {kind}_pick_{level} {{ {attempts}jump {kind}_try_{last}; {}; }}",
                Reason::UntranslatedService.drop()
            );
        }
        let _ = writeln!(lookups, "{condition}{key} vmap @{kind}_targets");
    }
    if let Some(only_from_inside) = rules.only_from_inside() {
        let hook = Hook::SERVICES_FORWARDED;
        let _ = writeln!(
            text,
            "chain forwarded {{ {hook}\n{only_from_inside}\n{}{lookups}}}",
            rules.pod.hosts.skip_outsiders("saddr")
        );
    }
    format!("{text}chain translate {{ {}\n{lookups}}}\n", Hook::SERVICES_OUT)
}

/// Renders the maps, and for each level a chain that draws one index.
fn render_tries(kind: ServiceFrontendKind, levels: u32) -> String {
    let (ip, version) = family_keywords(kind.0);
    let (_, key) = render_lookup(kind);
    let kind = name_prefix(kind);
    let mut text = format!(
        "map {kind}_targets {{ typeof {key} : verdict; }}\n\
         map {kind}_endpoints {{ typeof {key} . numgen random mod 1 : {ip} daddr . th dport; }}\n"
    );
    for level in 0..=levels {
        let _ = writeln!(
            text,
            "chain {kind}_try_{level} {{ meta nfproto {version} meta l4proto {{ tcp, udp, sctp }} \
             dnat {ip} to {key} . numgen random mod {} map @{kind}_endpoints; }}",
            1_u64 << level
        );
    }
    text
}

/// Works like [`render_tries`] for hosts, which bring their own `nft`.
///
/// Before 1.0.3, a key can contain neither `numgen` nor a constant, and a value cannot be a
/// concatenation as well. So each index has a chain, which computes the index from the mark, and
/// addresses and ports have a map each.
fn render_tries_for_any_nft(kind: ServiceFrontendKind, levels: u32) -> String {
    let (ip, version) = family_keywords(kind.0);
    let (_, key) = render_lookup(kind);
    let key_type = match kind {
        (_, true) => "inet_proto . inet_service".to_owned(),
        (_, false) => format!("{version}_addr . inet_proto . inet_service"),
    };
    let kind = name_prefix(kind);
    let mut text = format!(
        "map {kind}_targets {{ type {key_type} : verdict; }}\n\
         map {kind}_addresses {{ type {key_type} . mark : {version}_addr; }}\n\
         map {kind}_ports {{ type {key_type} . mark : inet_service; }}\n"
    );
    for index in 0..1_u64 << levels {
        let key = format!("{key} . (meta mark & 0 | {index})");
        let _ = writeln!(
            text,
            "chain {kind}_slot_{index} {{ meta nfproto {version} meta l4proto {{ tcp, udp, sctp }} \
             dnat {ip} to {key} map @{kind}_addresses : {key} map @{kind}_ports; }}"
        );
    }
    for level in 0..=levels {
        let slots = (0..1_u64 << level).map(|index| format!("{index} : goto {kind}_slot_{index}"));
        let _ = writeln!(
            text,
            "chain {kind}_try_{level} {{ numgen random mod {} vmap {{ {} }}; }}",
            1_u64 << level,
            Vec::from_iter(slots).join(", ")
        );
    }
    text
}

/// Returns the condition and the key with which a rule looks up this kind of frontend.
pub(super) fn render_lookup((family, is_node_port): ServiceFrontendKind) -> (String, String) {
    let ((ip, version), port) = (family_keywords(family), "meta l4proto . th dport");
    match is_node_port {
        true => (format!("{ip} daddr @nodes_{version} "), port.to_owned()),
        false => (String::new(), format!("{ip} daddr . {port}")),
    }
}

pub(super) fn frontend_key(target: ServiceFrontend) -> Vec<ElementField> {
    let address = target.address.map(ElementField::Address).into_iter();
    let protocol = ElementField::Protocol(target.protocol.number());
    address.chain([protocol, ElementField::Port(target.port)]).collect()
}

pub(super) fn frontend_kind(target: ServiceFrontend) -> ServiceFrontendKind {
    (target.family, target.address.is_none())
}

/// Returns the prefix for nftables map and chain names, such as `service_ipv4`.
pub(super) fn name_prefix(kind: ServiceFrontendKind) -> &'static str {
    match kind {
        (Family::V4, false) => "service_ipv4",
        (Family::V6, false) => "service_ipv6",
        (Family::V4, true) => "node_ipv4",
        (Family::V6, true) => "node_ipv6",
    }
}

fn endpoint_capacity_log2(endpoints: &[SocketAddr]) -> u32 {
    endpoints.len().next_power_of_two().ilog2()
}

/// Replaces the endpoints of a Service port. The nftables map changes are queued in `batch`.
fn replace_endpoints(
    batch: &mut SetElementBatch,
    rules: &Rules,
    target: ServiceFrontend,
    before: Option<&[SocketAddr]>,
    after: Option<&[SocketAddr]>,
) {
    let kind = name_prefix(frontend_kind(target));
    let key = |index: Option<u32>| {
        let mut key = frontend_key(target);
        key.extend(index.map(ElementField::Index));
        key
    };
    let level = |endpoints: &[SocketAddr]| {
        (!endpoints.is_empty()).then(|| endpoint_capacity_log2(endpoints))
    };
    if before.map(level) != after.map(level) {
        if before.is_some() {
            batch.delete(format!("{kind}_targets"), key(None));
        }
        if let Some(endpoints) = after {
            let chain = match level(endpoints) {
                Some(level) => format!("{kind}_pick_{level}"),
                None => "no_endpoints".to_owned(),
            };
            batch.add(format!("{kind}_targets"), key(None), ElementValue::Goto(chain));
        }
    }
    // Each map, and which of an endpoint's address and port it has.
    let maps = [("endpoints", 0..2), ("addresses", 0..1), ("ports", 1..2)];
    let maps = match rules.has_dnat {
        _ if rules.pod.hosts.is_host() => &maps[1..],
        true => &maps[..],
        false => &maps[..1],
    };
    let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
    for (index, number) in (0..before.len().max(after.len())).zip(0..) {
        let (old, new) = (before.get(index), after.get(index));
        if old == new {
            continue;
        }
        for (map, fields) in maps {
            let map = || [kind, map].join("_");
            if old.is_some() {
                batch.delete(map(), key(Some(number)));
            }
            if let Some(new) = new {
                let value = [ElementField::Address(new.ip()), ElementField::Port(new.port())];
                let value = ElementValue::Fields(value[fields.clone()].to_vec());
                batch.add(map(), key(Some(number)), value);
            }
        }
    }
}
