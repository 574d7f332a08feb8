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
use std::net::SocketAddr;

use crds::services::ServiceProtocol;
use gm_core::ip::Family;
use gm_feed::{DnatEntry, ServiceFrontend};
use ipnet::IpNet;

use super::{Elements, Rules};
use crate::nft::fields::{
    L4PROTO, SCTP, TCP, TH_DPORT, UDP, UDP_SPORT, daddr, is_family, saddr, set,
};
use crate::nft::{
    ElementField, ElementValue, End, Expr, FAMILIES, Hook, Rule, Set, SetElementBatch, Statement,
    Table, Value, family_keywords, jump, raw, set_for_address, with_family,
};
use crate::{Reason, rule};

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
pub struct ServiceRules {
    /// Capacity of the load-balancing rules for each kind of Service address. A value of `n` allows
    /// up to `2^n` endpoints per Service.
    capacity_log2: BTreeMap<ServiceFrontendKind, u32>,
    /// The cluster's Service CIDRs, if the feed lists every Service in them.
    pub networks: BTreeSet<IpNet>,
}

impl ServiceRules {
    /// Grows the load-balancing rules to fit `endpoints`. They never shrink.
    pub fn reserve(&mut self, target: ServiceFrontend, endpoints: &[SocketAddr]) {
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

pub(super) fn build(table: &mut Table, rules: &Rules) {
    table.add_chain("no_endpoints", [rule![Reason::NoEndpoints.reject()]]);
    for family in FAMILIES {
        table.sets.push(Set::of_addresses("udp_services", family, &["inet_service"]));
        table.sets.push(Set::of_addresses("nodes", family, &[]));
        // A datagram from a Service's address must not create a conntrack entry. The pod's requests
        // would count as its replies, and leave untranslated and unencrypted.
        let is_stray = Expr::concat([saddr(family), UDP_SPORT]).is(set("udp_services", family));
        let drop = rule![is_stray, Reason::StrayResponse.drop()];
        table.add_base_chain(
            &with_family("stray_responses", family),
            Hook::SERVICES_FORWARDED,
            [drop],
        );
    }
    let mut lookups = Vec::new();
    for (kind, levels) in rules.pod.services.capacities() {
        if rules.pod.hosts.is_host() {
            add_tries_for_any_nft(table, kind, levels);
        } else {
            add_tries(table, kind, levels);
        }
        let (condition, key) = build_lookup(kind);
        let kind = name_prefix(kind);
        for level in 0..=levels {
            let try_level = |level| rule![jump(format!("{kind}_try_{level}"))];
            let mut chain = vec![try_level(level)];
            if level >= 2 {
                chain.resize(MAX_ENDPOINT_SELECTION_ATTEMPTS, try_level(level));
                chain.push(try_level(level - 1));
            }
            chain.push(rule![Reason::UntranslatedService.drop()]);
            table.add_chain(format!("{kind}_pick_{level}"), chain);
        }
        lookups.push(rule![condition, raw(format!("{key} vmap @{kind}_targets"))]);
    }
    if let Some(only_from_inside) = rules.only_from_inside() {
        let outsiders = rules.pod.hosts.skip_outsiders(End::Source);
        let chain = [vec![only_from_inside], outsiders, lookups.clone()].concat();
        table.add_base_chain("forwarded", Hook::SERVICES_FORWARDED, chain);
    }
    table.add_base_chain("translate", Hook::SERVICES_OUT, lookups);
}

fn translate(family: Family, target: &str) -> Rule {
    let dnat = raw(format!("dnat {} to {target}", family_keywords(family).0));
    rule![is_family(family), L4PROTO.is(Value::list([TCP, UDP, SCTP])), dnat]
}

/// Adds the maps, and for each level a chain that draws one index.
fn add_tries(table: &mut Table, kind: ServiceFrontendKind, levels: u32) {
    let (family, _) = kind;
    let (_, key) = build_lookup(kind);
    let kind = name_prefix(kind);
    let endpoint = Expr::concat([daddr(family), TH_DPORT]);
    table.sets.extend([
        Set::map(format!("{kind}_targets"), format!("typeof {key} : verdict")),
        Set::map(
            format!("{kind}_endpoints"),
            format!("typeof {key} . numgen random mod 1 : {endpoint}"),
        ),
    ]);
    for level in 0..=levels {
        let target = format!("{key} . numgen random mod {} map @{kind}_endpoints", 1_u64 << level);
        table.add_chain(format!("{kind}_try_{level}"), [translate(family, &target)]);
    }
}

/// Works like [`add_tries`] for hosts, which bring their own `nft`.
///
/// Before 1.0.3, a key can contain neither `numgen` nor a constant, and a value cannot be a
/// concatenation as well. So each index has a chain, which computes the index from the mark, and
/// addresses and ports have a map each.
fn add_tries_for_any_nft(table: &mut Table, kind: ServiceFrontendKind, levels: u32) {
    let (family, is_node_port) = kind;
    let address = format!("{}_addr", family_keywords(family).1);
    let (_, key) = build_lookup(kind);
    let port = "inet_proto . inet_service";
    let key_type = if is_node_port { port.to_owned() } else { format!("{address} . {port}") };
    let kind = name_prefix(kind);
    table.sets.extend([
        Set::map(format!("{kind}_targets"), format!("type {key_type} : verdict")),
        Set::map(format!("{kind}_addresses"), format!("type {key_type} . mark : {address}")),
        Set::map(format!("{kind}_ports"), format!("type {key_type} . mark : inet_service")),
    ]);
    for index in 0..1_u64 << levels {
        let key = format!("{key} . (meta mark & 0 | {index})");
        let target = format!("{key} map @{kind}_addresses : {key} map @{kind}_ports");
        table.add_chain(format!("{kind}_slot_{index}"), [translate(family, &target)]);
    }
    for level in 0..=levels {
        let count = 1_u64 << level;
        let slots: Vec<_> =
            (0..count).map(|slot| format!("{slot} : goto {kind}_slot_{slot}")).collect();
        let draw = raw(format!("numgen random mod {count} vmap {{ {} }}", slots.join(", ")));
        table.add_chain(format!("{kind}_try_{level}"), [rule![draw]]);
    }
}

/// Returns the condition and the key with which a rule looks up this kind of frontend.
pub(super) fn build_lookup(
    (family, is_node_port): ServiceFrontendKind,
) -> (Option<Statement>, Expr) {
    if is_node_port {
        (Some(daddr(family).is(set("nodes", family))), Expr::concat([L4PROTO, TH_DPORT]))
    } else {
        (None, Expr::concat([daddr(family), L4PROTO, TH_DPORT]))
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
    let before = before.unwrap_or_default();
    let after = after.unwrap_or_default();
    for (index, number) in (0..before.len().max(after.len())).zip(0..) {
        let old = before.get(index);
        let new = after.get(index);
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
