//! The nftables firewall, which stops protected traffic from leaving or entering unencrypted even
//! when this process is not running.
//!
//! The process installs the rules before it does anything else. Every update replaces the whole
//! table in one transaction, so there is no gap. The rules remain after the process exits or
//! crashes, until `gm-sidecar cleanup` removes them. The member's own packets are identified by
//! their socket mark, never by port.

mod counters;
mod events;
mod fragments;
mod host_rules;
mod icmp_errors;
mod match_expressions;
mod nat_forwarding;
mod operator_connections;
mod plaintext_sources;
pub(crate) mod raw_sockets;
mod rule_order;
mod ruleset;
mod snat_exemption;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Output, Stdio};

use gm_core::member::traffic_plan::TrafficPlan;
use netlink_packet_netfilter::NetfilterProtoFamily;

use crate::netfilter::is_table_missing;

pub use events::{RulesetChange, RulesetWatcher};
pub use host_rules::UplinkAddresses;
pub use plaintext_sources::{PlaintextSource, PlaintextSourceTracker};
pub use snat_exemption::{has_iptables_legacy_nat, sync_snat_exemption};

pub(crate) use counters::read_packet_counts;
pub(crate) use fragments::{fast_path_mark, fragment_mark, needs_fragment_marking};
pub(crate) use match_expressions::{
    MEMBER_TRAFFIC_MARK, family_keywords, format_selector_match, format_transport_match,
};
pub(crate) use nat_forwarding::snat_traffic_mark;
pub(crate) use operator_connections::OPERATOR_SOURCE_PORTS;
pub(crate) use ruleset::ND_AND_MLD_TYPES;

/// Name prefix of the counters for packets that the access list allows in plaintext.
const BYPASS_COUNTER_PREFIX: &str = "bypass_";
/// Name prefix of the fail-open counters. They count plaintext packets that pass before the member
/// has a policy.
const FAIL_OPEN_COUNTER_PREFIX: &str = "exposed_";

/// Name prefix of the nftables sets and counters for packets with an unmatched source address.
///
/// Such a packet has a protected destination, but the access list does not cover its source. It is
/// therefore sent unencrypted.
const UNMATCHED_SOURCE_NAME_PREFIX: &str = "unmatched_";

/// A member's firewall settings. The nftables rules are generated from these settings and the
/// traffic policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Firewall {
    /// Member name, used in the table name `inet getvpn_<member>`.
    pub member: String,
    /// Protected interfaces. An empty list means all interfaces except loopback and the TUN device.
    pub interfaces: Vec<String>,
    /// Name of our TUN device.
    pub device: String,
    /// `SO_MARK` value of the member's own sockets.
    pub mark: u32,
    /// Local IKE ports, used for registration and unicast rekeys. Empty until an ephemeral port has
    /// been assigned.
    pub ike_ports: Vec<u16>,
    /// Multicast addresses on which rekeys arrive.
    pub rekey_groups: Vec<SocketAddr>,
    /// Address of the Kubernetes operator, which supplies certificates and configuration. The
    /// firewall accepts replies from this address.
    pub operator: Option<SocketAddr>,
    /// Key server ports to which the member may send plaintext, or `None` for no restriction.
    ///
    /// The firewall normally accepts every packet with the member's `SO_MARK` value. Set this field
    /// if another process has `NET_RAW` and could forge the mark. Marked packets then pass only if
    /// they are ESP, or are addressed to these ports or to the operator.
    pub restrict_mark_to_ports: Option<BTreeSet<u16>>,
    /// Whether the host has third-party NAT rules. Packets are then checked both before and after
    /// NAT.
    pub host_has_nat: bool,
    pub uplinks: UplinkAddresses,
}

/// Error reading or changing the firewall rules.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error("firewall rules: the program `nft` was not found; install the nftables package")]
    NftNotFound,
    #[error("firewall rules: cannot run `nft`")]
    Run(#[source] std::io::Error),
    #[error("firewall rules: permission denied; run as root or with the capability CAP_NET_ADMIN")]
    Forbidden,
    /// The kernel or `nft` rejected the rules.
    #[error("cannot read or change the firewall rules: `nft` failed: {0}")]
    Rejected(String),
}

impl Firewall {
    /// Installs the nftables rules for a traffic policy. Atomically replaces the existing rules,
    /// even if an earlier process installed them. On a [`FirewallError`], the old rules stay
    /// active.
    pub fn install(&self, plan: &TrafficPlan) -> Result<(), FirewallError> {
        apply_nft_script(&self.build_ruleset(plan))
    }

    /// Returns the number of nftables verdicts (such as `accept` or `drop`) in the rules for
    /// `plan`.
    ///
    /// The member normally detects rule changes by comparing `nft list` output with an earlier
    /// listing. If it has no earlier listing, it compares this number with the number of verdicts
    /// in the kernel.
    pub fn verdict_count(&self, plan: &TrafficPlan) -> usize {
        count_verdicts(&self.build_ruleset(plan))
    }

    /// Validates the nftables rules for a traffic policy with a dry run (`nft -c`).
    pub fn validate_ruleset(&self, plan: &TrafficPlan) -> Result<(), FirewallError> {
        run_nft(&["-c", "-f", "-"], &self.build_ruleset(plan)).map(drop)
    }

    /// Reads the installed rules from the kernel. Returns `None` if the table does not exist.
    pub fn read_installed_table(&self) -> Result<Option<TableSnapshot>, FirewallError> {
        match run_nft_list(&["table", "inet", &table_name(&self.member)]) {
            Ok(listing) => Ok(Some(TableSnapshot::parse(&listing))),
            Err(FirewallError::Rejected(message)) if message.contains("No such file") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns each counter's packet count since the rules were last replaced, or an empty map if
    /// the table does not exist. This is a cheap netlink query.
    pub fn counters(&self) -> std::io::Result<BTreeMap<String, u64>> {
        read_packet_counts(&table_name(&self.member))
    }

    /// Returns whether this member's table exists and has a drop rule, regardless of which process
    /// installed it.
    pub fn is_active(&self) -> Result<bool, FirewallError> {
        let snapshot = self.read_installed_table()?;
        Ok(snapshot.is_some_and(|found| found.rules.split_whitespace().any(|word| word == "drop")))
    }

    /// Removes the rules of `member`; does nothing when there are none.
    pub fn remove(member: &str) -> Result<(), FirewallError> {
        remove_table(TableFamily::Inet, &table_name(member))?;
        raw_sockets::remove_egress_filters(member)?;
        snat_exemption::remove_snat_exemption(member)
    }
}

/// Parsed `nft list` output for the member's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSnapshot {
    /// The `nft list` output with counter values removed. Comparing this text detects rule changes.
    pub rules: String,
    /// Number of nftables verdicts (such as `accept` or `drop`) in the installed rules.
    /// [`Firewall::verdict_count`] returns the expected number.
    pub verdict_count: usize,
    /// Packet count per counter since the rules were last replaced. [`is_drop_counter`] identifies
    /// the drop counters.
    pub counters: BTreeMap<String, u64>,
    /// Sample `(source, destination)` addresses of packets with an unmatched source.
    ///
    /// These packets had a protected destination, but the access list does not cover their source.
    /// They were therefore sent unencrypted. See [`is_unmatched_source_counter`].
    pub unmatched: Vec<(IpAddr, IpAddr)>,
    /// Hosts that recently sent protected traffic in plaintext.
    pub plaintext_sources: Vec<PlaintextSource>,
}

impl TableSnapshot {
    /// Parses the output of `nft list table`.
    pub(crate) fn parse(listing: &str) -> Self {
        let mut snapshot = Self::default();
        let mut counter = None;
        let mut set_group_id = None;
        let mut in_elements = false;
        for line in listing.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            in_elements |= words.starts_with(&["elements", "="]);
            if in_elements {
                match set_group_id {
                    Some(group_id) => snapshot
                        .plaintext_sources
                        .extend(plaintext_sources::parse_sources(group_id, line)),
                    None => snapshot.unmatched.extend(parse_address_pairs(line)),
                }
                in_elements = !line.ends_with('}');
                continue;
            }
            match (words.as_slice(), &counter) {
                (["packets", packets, ..], Some(name)) => {
                    let packets = packets.parse().unwrap_or(0);
                    snapshot.counters.insert(String::clone(name), packets);
                    counter = None;
                }
                (words, _) => {
                    counter = match words {
                        ["counter", name, "{"] => Some((*name).to_owned()),
                        _ => None,
                    };
                    if let ["set", name, "{"] = words {
                        set_group_id = plaintext_sources::parse_group_id(name);
                    }
                    // Strip the element count that `nft` 1.1.4 and later print after a set's size.
                    let line = match words {
                        ["size", ..] => line.split('#').next().unwrap_or(line).trim_end(),
                        _ => line,
                    };
                    snapshot.rules.push_str(line);
                    snapshot.rules.push('\n');
                }
            }
        }
        snapshot.verdict_count = count_verdicts(&snapshot.rules);
        snapshot
    }
}

/// Parses the address pairs in one line of a set's elements.
fn parse_address_pairs(line: &str) -> impl Iterator<Item = (IpAddr, IpAddr)> + '_ {
    line.split(['=', '{', '}', ',']).filter_map(|element| {
        let (source, destination) = element.split_once(" . ")?;
        Some((
            source.trim().parse().ok()?,
            destination.trim().parse().ok()?,
        ))
    })
}

/// Counts the `accept`, `drop`, `return` and `jump` statements in an `nft` script or listing. Every
/// generated rule has exactly one, except for rules that only collect statistics.
fn count_verdicts(rules: &str) -> usize {
    rules
        .split_whitespace()
        .filter(|word| matches!(*word, "accept" | "drop" | "return" | "jump"))
        .count()
}

/// Returns whether `counter` tracks dropped packets.
pub fn is_drop_counter(counter: &str) -> bool {
    !is_bypass_counter(counter)
        && !is_fail_open_counter(counter)
        && !is_unmatched_source_counter(counter)
}

/// Returns whether `counter` tracks plaintext packets allowed by the access list.
pub fn is_bypass_counter(counter: &str) -> bool {
    counter.starts_with(BYPASS_COUNTER_PREFIX)
}

/// Returns whether `counter` tracks packets with an unmatched source address. Such a packet is not
/// encrypted, although its destination matches a permit rule. A common cause is source NAT upstream
/// of this member.
pub fn is_unmatched_source_counter(counter: &str) -> bool {
    counter.starts_with(UNMATCHED_SOURCE_NAME_PREFIX)
}

/// Returns whether the firewall also records source addresses for this counter.
pub fn has_source_address_tracking(counter: &str) -> bool {
    is_unmatched_source_counter(counter) || counter == "clear_inbound"
}

/// Returns whether `counter` tracks fail-open traffic: plaintext packets that passed before the
/// member had a policy.
pub fn is_fail_open_counter(counter: &str) -> bool {
    counter.starts_with(FAIL_OPEN_COUNTER_PREFIX)
}

fn table_name(member: &str) -> String {
    format!("getvpn_{member}")
}

/// The nftables families that the member's tables use.
#[derive(Clone, Copy)]
pub(crate) enum TableFamily {
    Inet,
    Netdev,
}

/// Removes a table, if there is one.
pub(crate) fn remove_table(family: TableFamily, name: &str) -> Result<(), FirewallError> {
    if !has_table(family, name) {
        return Ok(());
    }
    let family_name = match family {
        TableFamily::Inet => "inet",
        TableFamily::Netdev => "netdev",
    };
    apply_nft_script(&format_delete_table_script(family_name, name))
}

/// Returns whether the nftables table exists. Also returns `true` if the query fails with an
/// unexpected error.
pub(crate) fn has_table(family: TableFamily, name: &str) -> bool {
    let family = match family {
        TableFamily::Inet => NetfilterProtoFamily::Inet,
        TableFamily::Netdev => NetfilterProtoFamily::NetDev,
    };
    !is_table_missing(family, name)
}

/// Returns `nft` commands that delete a table. The commands declare the table first, so they
/// succeed even if it does not exist. They can run alone or precede a new definition of the table.
pub(crate) fn format_delete_table_script(family: &str, table: &str) -> String {
    format!("table {family} {table}\ndelete table {family} {table}\n")
}

/// Applies an `nft` script atomically.
pub(crate) fn apply_nft_script(transaction: &str) -> Result<(), FirewallError> {
    run_nft(&["-f", "-"], transaction).map(drop)
}

/// Runs `nft list` and returns its output.
pub(crate) fn run_nft_list(arguments: &[&str]) -> Result<String, FirewallError> {
    let output = run_nft(&[&["list"], arguments].concat(), "")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) fn run_nft(arguments: &[&str], input: &str) -> Result<Output, FirewallError> {
    let spawn = |program: &str| {
        Command::new(program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    };
    // Fall back to `/usr/sbin`, which is not on every user's `PATH`.
    let mut child = match spawn("nft") {
        Err(error) if error.kind() == ErrorKind::NotFound => spawn("/usr/sbin/nft"),
        other => other,
    }
    .map_err(|error| match error.kind() {
        ErrorKind::NotFound => FirewallError::NftNotFound,
        _ => FirewallError::Run(error),
    })?;
    // Ignore a broken pipe: if `nft` exits before reading all input, its stderr gives the reason.
    if let Some(mut pipe) = child.stdin.take()
        && let Err(error) = pipe.write_all(input.as_bytes())
        && error.kind() != ErrorKind::BrokenPipe
    {
        return Err(FirewallError::Run(error));
    }
    let output = child.wait_with_output().map_err(FirewallError::Run)?;
    if output.status.success() {
        return Ok(output);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    if message.contains("Operation not permitted") {
        return Err(FirewallError::Forbidden);
    }
    let first_line = message.lines().next().unwrap_or("no reason given");
    Err(FirewallError::Rejected(first_line.to_owned()))
}

#[cfg(test)]
mod tests;
