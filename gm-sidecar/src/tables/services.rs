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
use std::net::{IpAddr, SocketAddr};

use crds::feed::{FeedState, SubscriptionSettings};
use gm_core::feed::{DnatChange, DnatTable, ReplicaChanges, ServiceFrontend};
use gm_core::ip::Family;
use ipnet::IpNet;

use super::stale_conntrack;
use crate::firewall::{
    FirewallError, TableFamily, apply_nft_script, family_keywords, format_delete_table_script,
    has_table, remove_table,
};
use crate::netfilter::set_elements::{
    ElementField, ElementValue, SetElementBatch, SetElementClient,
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
#[derive(Clone, Default, PartialEq)]
struct ServiceRuleParams {
    /// Capacity of the load-balancing rules for each kind of Service address. A value of `n` allows
    /// up to `2^n` endpoints per Service.
    capacity_log2: BTreeMap<ServiceFrontendKind, u32>,
    service_networks: BTreeSet<IpNet>,
}

/// A member's nftables table for Service DNAT.
pub(super) struct ServiceTable {
    name: String,
    mark: u32,
    translations: DnatTable,
    nodes: BTreeSet<IpAddr>,
    passthrough: BTreeSet<IpAddr>,
    rules: ServiceRuleParams,
    /// Whether the kernel's table matches this struct.
    is_current: bool,
}

pub(super) fn table_name(member: &str) -> String {
    format!("getvpn_{member}_services")
}

impl ServiceTable {
    /// Creates an empty table. `mark` is the member's socket mark, and `seed` is a per-pod value
    /// for session affinity.
    pub(super) fn new(member: &str, mark: u32, seed: String) -> Self {
        Self {
            name: table_name(member),
            mark,
            translations: DnatTable::new(seed),
            nodes: BTreeSet::new(),
            passthrough: BTreeSet::new(),
            rules: ServiceRuleParams::default(),
            is_current: false,
        }
    }

    /// Marks the table as outdated if another process has removed it.
    pub(super) fn invalidate_if_missing(&mut self) {
        self.is_current &=
            self.rules == ServiceRuleParams::default() || has_table(TableFamily::Inet, &self.name);
    }

    /// Writes Service changes to nftables. Returns whether any Service address or port was added.
    /// After an error, the next call rewrites the whole table.
    pub(super) fn update(
        &mut self,
        writer: &mut SetElementClient,
        sources: &[&FeedState],
        settings: &SubscriptionSettings,
        changes: &ReplicaChanges,
    ) -> Result<bool, FirewallError> {
        let mut batch = SetElementBatch::default();
        let before = self.rules.clone();
        if changes.everything || changes.addresses {
            self.update_address_sets(sources, &mut batch);
        }
        let changed = self
            .translations
            .sync_service_ports(sources, settings, changes);
        for DnatChange {
            target,
            before,
            after,
            ..
        } in &changed
        {
            if let Some(endpoints) = after {
                let known = self
                    .rules
                    .capacity_log2
                    .entry(frontend_kind(*target))
                    .or_insert(MIN_ENDPOINT_CAPACITY_LOG2);
                *known = endpoint_capacity_log2(endpoints).max(*known);
            }
            replace_endpoints(&mut batch, *target, before.as_deref(), after.as_deref());
        }
        let keeps_rules = std::mem::take(&mut self.is_current) && self.rules == before;
        let is_empty = self.rules == ServiceRuleParams::default();
        if !keeps_rules || (!is_empty && writer.commit(&self.name, &batch).is_err()) {
            self.install()?;
        }
        self.is_current = true;
        stale_conntrack::delete_stale_entries(&changed, &self.nodes);
        Ok(changed.iter().any(|it| it.before.is_none()))
    }

    /// Returns the TCP endpoints of a Service address, or `None` if the pod does not apply DNAT to
    /// that address.
    pub(super) fn tcp_endpoints(&self, address: SocketAddr) -> Option<&[SocketAddr]> {
        self.translations.tcp_endpoints(address, &self.nodes)
    }

    fn update_address_sets(&mut self, sources: &[&FeedState], batch: &mut SetElementBatch) {
        let nodes = sources.iter().flat_map(|it| &it.nodes).copied().collect();
        let complete = || sources.iter().filter(|it| !it.service_networks.is_empty());
        // Collect the IPs of Services that have no group member among their endpoints. The pod
        // leaves DNAT for these Services to the node.
        let passed = complete().take(1).flat_map(|it| &it.passed).copied();
        let passed = passed.filter(|address| complete().all(|it| it.passed.contains(address)));
        for (set, old, new) in [
            ("nodes", &mut self.nodes, nodes),
            (
                "passed",
                &mut self.passthrough,
                passed.collect::<BTreeSet<_>>(),
            ),
        ] {
            for address in old.symmetric_difference(&new) {
                batch.add_or_remove_address(set, *address, new.contains(address));
            }
            *old = new;
        }
        let networks = complete().flat_map(|it| &it.service_networks);
        self.rules.service_networks = networks.copied().collect();
    }

    /// Replaces the whole table in one transaction.
    fn install(&self) -> Result<(), FirewallError> {
        if self.rules == ServiceRuleParams::default() {
            return remove_table(TableFamily::Inet, &self.name);
        }
        let mut batch = SetElementBatch::default();
        for (set, addresses) in [("nodes", &self.nodes), ("passed", &self.passthrough)] {
            for address in addresses {
                batch.add_or_remove_address(set, *address, true);
            }
        }
        for (target, endpoints) in self.translations.iter() {
            replace_endpoints(&mut batch, target, None, Some(endpoints));
        }
        let (name, rules) = (&self.name, self.rules.render(self.mark));
        let (reset, elements) = (
            format_delete_table_script("inet", name),
            batch.into_nft_commands(name),
        );
        apply_nft_script(&format!(
            "{reset}table inet {name} {{\n{rules}}}\n{elements}"
        ))
    }
}

impl ServiceRuleParams {
    fn render(&self, mark: u32) -> String {
        let mut text = String::new();
        for (_, version) in [Family::V4, Family::V6].map(family_keywords) {
            let _ = writeln!(text, "set nodes_{version} {{ type {version}_addr; }}");
            let _ = writeln!(text, "set passed_{version} {{ type {version}_addr; }}");
        }
        text.push_str("chain refuse { meta l4proto tcp reject with tcp reset; reject; }\n");
        let mut lookups = String::new();
        for (&(family, is_node_port), &levels) in &self.capacity_log2 {
            let ((ip, version), kind) = (
                family_keywords(family),
                nftables_name_prefix((family, is_node_port)),
            );
            let (condition, key) = match is_node_port {
                true => (format!("{ip} daddr @nodes_{version} "), String::new()),
                false => (String::new(), format!("{ip} daddr . ")),
            };
            let key = format!("{key}meta l4proto . th dport");
            let _ = writeln!(
                text,
                "map {kind}_targets {{ typeof {key} : verdict; }}\n\
                 map {kind}_endpoints {{ typeof {key} . numgen random mod 1 : {ip} daddr . th dport; }}"
            );
            for level in 0..=levels {
                let attempt = format!("jump {kind}_try_{level}; ");
                let attempts = attempt.repeat(if level < 2 {
                    0
                } else {
                    MAX_ENDPOINT_SELECTION_ATTEMPTS
                });
                let last = if level < 2 { level } else { level - 1 };
                let _ = writeln!(
                    text,
                    "chain {kind}_try_{level} {{ meta nfproto {version} meta l4proto {{ tcp, udp, sctp }} \
                     dnat {ip} to {key} . numgen random mod {} map @{kind}_endpoints; }}\n\
                     chain {kind}_pick_{level} {{ {attempts}jump {kind}_try_{last}; drop; }}",
                    1_u64 << level
                );
            }
            let _ = writeln!(lookups, "{condition}{key} vmap @{kind}_targets");
        }
        let mut unknown = String::new();
        // NAT enables conntrack, which slows down every packet. Omit the NAT chain if it would have
        // no Service lookup rules.
        //
        // The chain runs after a service mesh's redirect rules, which have priority -100.
        if !lookups.is_empty() {
            let _ = writeln!(
                text,
                "chain translate {{ type nat hook output priority -99; policy accept;\n{lookups}}}"
            );
            unknown.push_str("ct state established accept\n");
        }
        for network in &self.service_networks {
            let (ip, version) = family_keywords(Family::from_address(network.addr()));
            let _ = writeln!(
                unknown,
                "{ip} daddr {network} {ip} daddr != @passed_{version} meta mark != {mark:#x} counter drop"
            );
        }
        // The node can learn of a new Service before this pod does. It would then forward the pod's
        // packets to that Service unencrypted. To prevent this, drop packets to unknown Service
        // IPs.
        if !self.service_networks.is_empty() {
            let _ = writeln!(
                text,
                "chain unknown {{ type filter hook output priority -95; policy accept;\n{unknown}}}"
            );
        }
        text
    }
}

fn frontend_kind(target: ServiceFrontend) -> ServiceFrontendKind {
    (target.family, target.address.is_none())
}

/// Returns the prefix for nftables map and chain names, such as `service_ipv4`.
fn nftables_name_prefix(kind: ServiceFrontendKind) -> &'static str {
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
    target: ServiceFrontend,
    before: Option<&[SocketAddr]>,
    after: Option<&[SocketAddr]>,
) {
    let kind = nftables_name_prefix(frontend_kind(target));
    let number = target.protocol.number();
    let key = |index: Option<u32>| {
        let address = target.address.map(ElementField::Address).into_iter();
        let rest = [
            ElementField::Protocol(number),
            ElementField::Port(target.port),
        ];
        address
            .chain(rest)
            .chain(index.map(ElementField::Index))
            .collect()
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
                None => "refuse".to_owned(),
            };
            batch.add(
                format!("{kind}_targets"),
                key(None),
                ElementValue::Goto(chain),
            );
        }
    }
    let endpoint_map = || [kind, "_endpoints"].concat();
    let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
    for (index, number) in (0..before.len().max(after.len())).zip(0..) {
        let (old, new) = (before.get(index), after.get(index));
        if old == new {
            continue;
        }
        if old.is_some() {
            batch.delete(endpoint_map(), key(Some(number)));
        }
        if let Some(new) = new {
            let value = ElementValue::Fields(vec![
                ElementField::Address(new.ip()),
                ElementField::Port(new.port()),
            ]);
            batch.add(endpoint_map(), key(Some(number)), value);
        }
    }
}
