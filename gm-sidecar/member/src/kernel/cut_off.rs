//! Detects that a pod's own routing rules or firewall cut it off from other members.
//!
//! Only evidence in the pod counts. Probes to peers could not tell these causes from a dead peer,
//! and would make healthy pods unready.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gm_feed::Peer;
use gm_firewall::layout::{FIREWALL_CHECK_TABLE, TABLE_PREFIX};
use gm_firewall::nft::fields::{IIFNAME, UDP_DPORT};
use gm_firewall::nft::{Hook, Rule, Table, TableName, count};
use gm_firewall::rules::ESP_PORT;
use gm_firewall::{Firewall, Ruleset, rule};
use netlink_sys::Socket;

use crate::kernel::netfilter::has_legacy_table;
use crate::kernel::netfilter::messages::{list_chains, list_tables, read_packet_counts};
use crate::kernel::netfilter::nft::{FirewallError, replace_table, run_nft_list};
use crate::kernel::network::RoutingManager;

/// Number of checks in which packets are dropped, with none passing, before the pod is cut off.
const MIN_FAILED_CHECKS: u32 = 2;
/// Number of checks without packets after which earlier drops are forgotten. An unready pod may get
/// no packets that could show its recovery.
const MAX_QUIET_CHECKS: u32 = 60;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CutOff {
    pub(crate) cause: String,
    /// A member that the pod cannot reach, if that is known.
    pub(crate) peer: Option<IpAddr>,
}

/// Returns the routing rule that keeps packets to a member away from the TUN device.
pub(super) fn check_routes(network: &RoutingManager, desired: &Ruleset) -> Option<CutOff> {
    let firewall = &desired.rules.firewall;
    let own = || firewall.uplinks.subnets.iter().map(|it| it.addr());
    let rules = network.overriding_rules().iter();
    let mut rules = rules.filter(|rule| own().any(|it| rule.source.contains(&it)));
    rules.find_map(|rule| {
        let (peer, _) = desired.elements.peers.iter().find(|(address, peer)| {
            matches!(peer, Peer::Member(_))
                && rule.destination.contains(address)
                && own().all(|it| it != *address)
        })?;
        Some(CutOff {
            cause: format!(
                "the pod's own routing rule {} keeps packets to {} away from {}; give it a preference above {}",
                rule.preference,
                rule.destination,
                firewall.device,
                network.last_rule_preference()
            ),
            peer: Some(*peer),
        })
    })
}

/// A part of a packet's path on which the pod's own firewall can drop it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    EspOut,
    EspIn,
    DecryptedIn,
}

impl Stage {
    const ALL: [Self; 3] = [Self::EspOut, Self::EspIn, Self::DecryptedIn];

    /// Returns the conditions for the stage's packets, and the hooks at its start and end.
    fn definition(self, firewall: &Firewall) -> (Rule, [Hook; 2]) {
        let device = firewall.device.as_str();
        let is_esp = UDP_DPORT.is(ESP_PORT);
        let inbound = [Hook::FIRST_IN, Hook::LAST_IN];
        match self {
            Self::EspOut => {
                (rule![firewall.mark.matches(), is_esp], [Hook::FIRST_OUT, Hook::LAST_OUT])
            }
            Self::EspIn => (rule![IIFNAME.is_not(device), is_esp], inbound),
            Self::DecryptedIn => (rule![IIFNAME.is(device)], inbound),
        }
    }

    fn counter_names(self) -> [String; 2] {
        ["entered", "passed"].map(|end| format!("{self:?}_{end}"))
    }
}

#[derive(Default)]
struct StageHistory {
    counts: [u64; 2],
    failed_checks: u32,
    quiet_checks: u32,
}

impl StageHistory {
    /// Takes the packet counts at the start and the end of the stage.
    fn record(&mut self, counts: [u64; 2]) {
        let [entered, passed] = std::mem::replace(&mut self.counts, counts);
        let has_packets = counts[0] != entered;
        self.quiet_checks = if has_packets { 0 } else { self.quiet_checks.saturating_add(1) };
        if counts[1] != passed || self.quiet_checks > MAX_QUIET_CHECKS {
            self.failed_checks = 0;
        } else if has_packets {
            self.failed_checks += 1;
        }
    }
}

/// Counts packets before and after the pod's own firewall. A pod without one gets no counters.
#[derive(Default)]
pub(super) struct FirewallCheck {
    stages: BTreeMap<Stage, StageHistory>,
    /// The pod's own rules at the time when they were found to drop packets.
    dropping_rules: Option<String>,
}

impl FirewallCheck {
    /// Reads the counters. Call this at a fixed interval.
    pub(super) fn run(
        &mut self,
        socket: &Socket,
        firewall: &Firewall,
    ) -> Result<Option<CutOff>, FirewallError> {
        let chains = list_chains(socket).map_err(FirewallError::Netlink)?;
        let mut filters = chains.iter().filter(|it| it.hook("filter").is_some());
        if !filters.any(|it| it.table().is_some_and(is_foreign)) && !has_legacy_table("filter") {
            *self = Self::default();
            return Ok(None);
        }
        let counts =
            read_packet_counts(socket, FIREWALL_CHECK_TABLE).map_err(FirewallError::Netlink)?;
        if counts.is_empty() {
            *self = Self::default();
            replace_table(&TableName::inet(FIREWALL_CHECK_TABLE), &build_table(firewall))?;
            return Ok(None);
        }
        for stage in Stage::ALL {
            let count = |name| counts.get(&name).copied().unwrap_or(0);
            let history = self.stages.entry(stage).or_default();
            history.record(stage.counter_names().map(count));
        }
        let mut stages = self.stages.iter();
        let Some((&stage, _)) = stages.find(|(_, it)| it.failed_checks >= MIN_FAILED_CHECKS) else {
            self.dropping_rules = None;
            return Ok(None);
        };
        let rules = list_foreign_rules(socket)?;
        let cause = describe(stage, &rules, &firewall.device);
        if cause.is_none() || *self.dropping_rules.get_or_insert_with(|| rules.clone()) != rules {
            self.dropping_rules = None;
            self.stages.entry(stage).or_default().failed_checks = 0;
            return Ok(None);
        }
        Ok(cause.map(|cause| CutOff { cause, peer: None }))
    }
}

/// Returns `None` if the firewall would have dropped the packets without encryption too.
fn describe(stage: Stage, rules: &str, device: &str) -> Option<String> {
    let names_interface = |line: &str| line.contains("iif") && !line.contains("\"lo\"");
    let what = match stage {
        Stage::EspOut => "outgoing encrypted packets; allow UDP port 4500".to_owned(),
        Stage::EspIn => "incoming encrypted packets; allow UDP port 4500".to_owned(),
        Stage::DecryptedIn if rules.lines().any(names_interface) && !rules.contains(device) => {
            format!("decrypted packets; its rules for the pod's interface must also match {device}")
        }
        Stage::DecryptedIn => return None,
    };
    Some(format!("the pod's own firewall drops {what}"))
}

fn is_foreign(table: &str) -> bool {
    !table.starts_with(TABLE_PREFIX.trim_end_matches('_'))
}

/// Lists the nftables rules of other programs, without the values of their counters.
fn list_foreign_rules(socket: &Socket) -> Result<String, FirewallError> {
    let mut rules = String::new();
    for table in list_tables(socket).map_err(FirewallError::Netlink)? {
        // Another program has chosen the name, which must not become a command.
        let is_word = |name: &&str| {
            name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-./".contains(letter))
        };
        let name = table.table().filter(|name| is_foreign(name)).filter(is_word);
        let (Some(family), Some(name)) = (table.family(), name) else {
            continue;
        };
        let listing = match run_nft_list(&format!("table {family} {name}")) {
            // A later version of `nft` has written this table.
            Err(FirewallError::Crashed(_)) => continue,
            result => result?,
        };
        for line in listing.lines() {
            let mut words = line.split_whitespace();
            while let Some(word) = words.next() {
                match word {
                    "packets" | "bytes" | "expires" => _ = words.next(),
                    _ => rules.extend([word, " "]),
                }
            }
            rules.push('\n');
        }
    }
    Ok(rules)
}

fn build_table(firewall: &Firewall) -> Table {
    let mut table = Table::default();
    for stage in Stage::ALL {
        let (packets, hooks) = stage.definition(firewall);
        for (name, hook) in stage.counter_names().into_iter().zip(hooks) {
            table.add_base_chain(&name, hook, [rule![packets.clone(), count(&name)]]);
            table.counters.insert(name);
        }
    }
    table
}

#[cfg(test)]
mod tests;
