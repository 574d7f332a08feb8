//! Firewall rules in the kernel (nftables): what keeps protected traffic from ever leaving or entering unencrypted, whether
//! or not this process lives.
//!
//! The rules are installed before any other action of the process and every change replaces the
//! whole table in one transaction, so there is no moment without them. They stay when the process
//! ends, however it ends; `gm-sidecar cleanup` removes them. Our own packets are told apart by
//! their socket mark, never by a port.

mod clear;
mod counters;
mod events;
mod fragments;
mod icmp_errors;
mod matches;
pub(crate) mod raw_sockets;
mod rule_order;
mod ruleset;
mod translated;
mod translation;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Output, Stdio};

use gm_core::member::traffic_plan::TrafficPlan;
use netlink_packet_netfilter::NetfilterProtoFamily;

use crate::netfilter::lacks_table;

pub use clear::{ClearSource, ClearSources};
pub use events::{Change, RuleEvents};
pub use translation::{has_legacy_nat, keep_addresses};

pub(crate) use fragments::{
    are_marked as fragments_are_marked, diversion_mark, mark as fragment_mark,
};
pub(crate) use matches::{ROSTER_MARK, selector_match, transport_match, words};
pub(crate) use ruleset::LINK_CONTROL;
pub(crate) use translated::mark as translated_mark;

/// Beginning of the names of counters of packets that may be clear.
const BYPASS: &str = "bypass_";
/// Beginning of the names of counters of packets that are clear because a policy is not known and nothing is held back for it.
const EXPOSED: &str = "exposed_";

/// Beginning of the names of what notices packets whose destination a permit covers and whose source none does.
const UNMATCHED: &str = "unmatched_";

/// What the rules need to know besides the policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// Name of the member in the kernel; the table is `inet getvpn_<member>`.
    pub member: String,
    /// Protected interfaces; none for all but the loopback and our device.
    pub interfaces: Vec<String>,
    /// Name of our TUN device.
    pub device: String,
    /// Mark of our own sockets.
    pub mark: u32,
    /// Our ports of registration, where unicast rekeys arrive; none while the kernel has not chosen one.
    pub ike_ports: Vec<u16>,
    /// Multicast addresses on which rekeys arrive.
    pub rekey_groups: Vec<SocketAddr>,
    /// Where certificates and configuration come from; its answers are let in.
    pub operator: Option<SocketAddr>,
    /// Where others may set our mark, too, by NET_RAW: the ports of the key servers. The mark then frees only ESP and what
    /// goes to these ports and to the operator.
    pub confined: Option<BTreeSet<u16>>,
    /// Whether other programs have NAT rules. Packets are then checked on both sides of NAT.
    pub host_translates: bool,
}

/// Why the rules could not be changed or read.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error("firewall rules: the program `nft` was not found; install the nftables package")]
    ProgramMissing,
    #[error("firewall rules: `nft` cannot be run")]
    Run(#[source] std::io::Error),
    #[error(
        "firewall rules: the kernel refused the change for lack of privileges; run as root or with \
         the capability CAP_NET_ADMIN"
    )]
    Forbidden,
    /// The kernel or `nft` refused the rules.
    #[error("firewall rules: `nft` refused: {0}")]
    Refused(String),
}

impl Guard {
    /// Puts the rules for `plan` in force, replacing those of an earlier plan or process in one
    /// transaction.
    /// Errors: [`GuardError`]; the earlier rules are then still in force.
    pub fn install(&self, plan: &TrafficPlan) -> Result<(), GuardError> {
        commit(&self.ruleset(plan))
    }

    /// How many verdicts the rules for `plan` give: what a listing that was never seen before must show, too.
    pub fn verdicts(&self, plan: &TrafficPlan) -> usize {
        verdicts(&self.ruleset(plan))
    }

    /// Asks the kernel whether it would accept the rules for `plan`, changing nothing.
    pub fn check(&self, plan: &TrafficPlan) -> Result<(), GuardError> {
        nft(&["-c", "-f", "-"], &self.ruleset(plan)).map(drop)
    }

    /// What is in force in the kernel; `None` when the table is gone.
    pub fn inspect(&self) -> Result<Option<Inspection>, GuardError> {
        match list(&["table", "inet", &table(&self.member)]) {
            Ok(listing) => Ok(Some(Inspection::parse(&listing))),
            Err(GuardError::Refused(message)) if message.contains("No such file") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Packets counted by each counter since the rules were last replaced; none when the table is gone. It costs next to
    /// nothing.
    pub fn counters(&self) -> std::io::Result<BTreeMap<String, u64>> {
        counters::read(&table(&self.member))
    }

    /// Whether the kernel holds rules of this member that drop something, whoever made them.
    pub fn is_in_force(&self) -> Result<bool, GuardError> {
        let inspection = self.inspect()?;
        Ok(inspection
            .is_some_and(|found| found.rules.split_whitespace().any(|word| word == "drop")))
    }

    /// Removes the rules of `member`; does nothing when there are none.
    pub fn remove(member: &str) -> Result<(), GuardError> {
        remove_table(TableFamily::Inet, &table(member))?;
        raw_sockets::remove(member)?;
        translation::remove(member)
    }
}

/// The rules in force, as the kernel lists them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// The listing without the counters' values: two equal ones are the same rules.
    pub rules: String,
    /// Verdicts that the rules give, as [`Guard::verdicts`] counts them.
    pub verdicts: usize,
    /// Packets counted by each counter since the rules were last replaced; [`is_drop`] tells which were dropped.
    pub counters: BTreeMap<String, u64>,
    /// Source and destination of some packets that [`is_unmatched`] counts.
    pub unmatched: Vec<(IpAddr, IpAddr)>,
    /// Who lately sent unencrypted what a group protects.
    pub clear: Vec<ClearSource>,
}

impl Inspection {
    /// Reads what `nft` lists.
    pub(crate) fn parse(listing: &str) -> Self {
        let mut inspection = Self::default();
        let mut counter = None;
        let mut clear_of = None;
        let mut elements = false;
        for line in listing.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            elements |= words.starts_with(&["elements", "="]);
            if elements {
                match clear_of {
                    Some(group_id) => inspection.clear.extend(clear::sources(group_id, line)),
                    None => inspection.unmatched.extend(pairs(line)),
                }
                elements = !line.ends_with('}');
                continue;
            }
            match (words.as_slice(), &counter) {
                (["packets", packets, ..], Some(name)) => {
                    let packets = packets.parse().unwrap_or(0);
                    inspection.counters.insert(String::clone(name), packets);
                    counter = None;
                }
                (words, _) => {
                    counter = match words {
                        ["counter", name, "{"] => Some((*name).to_owned()),
                        _ => None,
                    };
                    if let ["set", name, "{"] = words {
                        clear_of = clear::group_of(name);
                    }
                    // Behind the size of a set, `nft` 1.1.4 and later write how many elements it has.
                    let line = match words {
                        ["size", ..] => line.split('#').next().unwrap_or(line).trim_end(),
                        _ => line,
                    };
                    inspection.rules.push_str(line);
                    inspection.rules.push('\n');
                }
            }
        }
        inspection.verdicts = verdicts(&inspection.rules);
        inspection
    }
}

/// The pairs of addresses in a line of a set's elements.
fn pairs(line: &str) -> impl Iterator<Item = (IpAddr, IpAddr)> + '_ {
    line.split(['=', '{', '}', ',']).filter_map(|element| {
        let (source, destination) = element.split_once(" . ")?;
        Some((
            source.trim().parse().ok()?,
            destination.trim().parse().ok()?,
        ))
    })
}

/// Verdicts in rules as we write them and as the kernel lists them; each of our rules has one, but for those that only
/// take note of a packet.
fn verdicts(rules: &str) -> usize {
    rules
        .split_whitespace()
        .filter(|word| matches!(*word, "accept" | "drop" | "return" | "jump"))
        .count()
}

/// Whether a counter of this name counts dropped packets.
pub fn is_drop(counter: &str) -> bool {
    !is_bypass(counter) && !is_exposure(counter) && !is_unmatched(counter)
}

/// Whether a counter of this name counts packets that went unencrypted by an entry of the access list.
pub fn is_bypass(counter: &str) -> bool {
    counter.starts_with(BYPASS)
}

/// Whether a counter of this name counts packets that are not encrypted though a permit covers their destination, for none covers their source:
/// often those of hosts whose addresses are translated before they come to us.
pub fn is_unmatched(counter: &str) -> bool {
    counter.starts_with(UNMATCHED)
}

/// Whether the rules remember more of what a counter of this name counts: whose packets they were.
pub fn is_remembered(counter: &str) -> bool {
    is_unmatched(counter) || counter == "clear_inbound"
}

/// Whether a counter of this name counts packets that were clear because no policy was known.
pub fn is_exposure(counter: &str) -> bool {
    counter.starts_with(EXPOSED)
}

fn table(member: &str) -> String {
    format!("getvpn_{member}")
}

/// Families of nftables in which we have tables.
#[derive(Clone, Copy)]
pub(crate) enum TableFamily {
    Inet,
    Netdev,
}

/// Removes a table, if there is one.
pub(crate) fn remove_table(family: TableFamily, name: &str) -> Result<(), GuardError> {
    if !has_table(family, name) {
        return Ok(());
    }
    let word = match family {
        TableFamily::Inet => "inet",
        TableFamily::Netdev => "netdev",
    };
    commit(&without(word, name))
}

/// Returns `false` if the kernel says that there is no such table.
pub(crate) fn has_table(family: TableFamily, name: &str) -> bool {
    let family = match family {
        TableFamily::Inet => NetfilterProtoFamily::Inet,
        TableFamily::Netdev => NetfilterProtoFamily::NetDev,
    };
    !lacks_table(family, name)
}

/// The beginning of a transaction that removes a table or makes it anew. Declaring it first makes the deletion succeed whether or not
/// it existed.
pub(crate) fn without(family: &str, table: &str) -> String {
    format!("table {family} {table}\ndelete table {family} {table}\n")
}

/// Carries out all of a transaction, or nothing of it.
pub(crate) fn commit(transaction: &str) -> Result<(), GuardError> {
    nft(&["-f", "-"], transaction).map(drop)
}

/// What `nft list` answers.
pub(crate) fn list(what: &[&str]) -> Result<String, GuardError> {
    let output = nft(&[&["list"], what].concat(), "")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) fn nft(arguments: &[&str], input: &str) -> Result<Output, GuardError> {
    let spawn = |program: &str| {
        Command::new(program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    };
    // The folder of system programs is not on every user's search path.
    let mut child = match spawn("nft") {
        Err(error) if error.kind() == ErrorKind::NotFound => spawn("/usr/sbin/nft"),
        other => other,
    }
    .map_err(|error| match error.kind() {
        ErrorKind::NotFound => GuardError::ProgramMissing,
        _ => GuardError::Run(error),
    })?;
    // A program that ends before reading everything says why on its error output.
    if let Some(mut pipe) = child.stdin.take()
        && let Err(error) = pipe.write_all(input.as_bytes())
        && error.kind() != ErrorKind::BrokenPipe
    {
        return Err(GuardError::Run(error));
    }
    let output = child.wait_with_output().map_err(GuardError::Run)?;
    if output.status.success() {
        return Ok(output);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    if message.contains("Operation not permitted") {
        return Err(GuardError::Forbidden);
    }
    let first_line = message.lines().next().unwrap_or("no reason given");
    Err(GuardError::Refused(first_line.to_owned()))
}

#[cfg(test)]
mod tests;
