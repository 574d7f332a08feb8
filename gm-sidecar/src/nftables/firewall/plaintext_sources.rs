//! Tracks hosts that send protected traffic in plaintext.
//!
//! The kernel drops such packets and records each source address in a per-group nftables set with a
//! timeout. Accepted packets never touch these sets. A full set does not prevent the drop. The
//! member reads the sets when it lists its firewall rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use gm_core::drop_sources::{DropSource, DropSourceTable, InboundDropReason};
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};

/// Name prefix of the nftables chains that drop plaintext packets. The group ID completes the name.
/// The sets of plaintext senders use the same prefix.
const DROP_CHAIN_PREFIX: &str = "clear_group_";
/// Maximum number of recorded sources per group and IP version.
const MAX_PLAINTEXT_SOURCES: usize = 64;
/// Time that nftables remembers a plaintext sender after its last packet. The member polls the
/// firewall much more often than this.
pub(crate) const PLAINTEXT_SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A sender of plaintext packets, parsed from an nftables set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlaintextSource {
    /// ID of the group whose policy requires the packets to be encrypted.
    pub(crate) group_id: u32,
    pub(crate) source: IpAddr,
    /// Number of plaintext packets dropped since nftables started tracking this sender.
    pub(crate) packets: u64,
    /// Time since the source's last packet.
    pub(crate) idle: Duration,
}

/// Returns the name of the chain that drops a group's plaintext packets.
pub(crate) fn chain_name(group_id: u32) -> String {
    format!("{DROP_CHAIN_PREFIX}{group_id}")
}

/// Returns the IDs of the groups that require inbound traffic to be encrypted.
fn groups_requiring_encryption(plan: &TrafficPlan) -> BTreeSet<u32> {
    let enforcing_group = |entry: &KernelPolicyEntry| match (entry.origin, entry.treatment) {
        (RuleOrigin::Group(group_id), FlowAction::Protect { inbound: true, .. }) => Some(group_id),
        _ => None,
    };
    plan.entries.iter().filter_map(enforcing_group).collect()
}

/// Returns the declarations of the sets that record plaintext senders.
pub(super) fn format_set_declarations(plan: &TrafficPlan) -> String {
    let mut text = String::new();
    for group_id in groups_requiring_encryption(plan) {
        for family in ["ipv4", "ipv6"] {
            let _ = writeln!(
                text,
                "\tset {}_{family} {{ type {family}_addr; size {MAX_PLAINTEXT_SOURCES}; flags dynamic; timeout {}s; }}",
                chain_name(group_id),
                PLAINTEXT_SOURCE_TIMEOUT.as_secs()
            );
        }
    }
    text
}

/// Returns each group's drop chain as `(name, rules)`.
///
/// Recording the source address and dropping the packet are separate rules. In a combined rule,
/// nftables would skip the `drop` whenever the address set is full.
pub(super) fn build_drop_chains(plan: &TrafficPlan) -> impl Iterator<Item = (String, [String; 3])> {
    groups_requiring_encryption(plan)
        .into_iter()
        .map(|group_id| {
            let name = chain_name(group_id);
            let record_source = |family: &str, protocol: &str| {
                format!(
                    "meta nfproto {family} update @{name}_{family} {{ {protocol} saddr counter }}"
                )
            };
            let rules = [
                record_source("ipv4", "ip"),
                record_source("ipv6", "ip6"),
                "drop".to_owned(),
            ];
            (name, rules)
        })
}

/// Parses the group ID from an nftables set name such as `clear_group_7_ipv4`.
pub(super) fn parse_group_id(set: &str) -> Option<u32> {
    let (group_id, _) = set.strip_prefix(DROP_CHAIN_PREFIX)?.split_once('_')?;
    group_id.parse().ok()
}

/// Parses one line of set elements, such as
/// `10.1.0.3 counter packets 2 bytes 168 expires 57s344ms`.
pub(super) fn parse_sources(group_id: u32, line: &str) -> impl Iterator<Item = PlaintextSource> {
    line.split(['=', '{', '}', ',']).filter_map(move |element| {
        let words: Vec<&str> = element.split_whitespace().collect();
        let after = |word: &str| {
            let mut words = words.iter().skip_while(|other| **other != word);
            words.nth(1).copied()
        };
        let expires_in = after("expires")
            .and_then(parse_duration)
            .unwrap_or_default();
        Some(PlaintextSource {
            group_id,
            source: words.first()?.parse().ok()?,
            packets: after("packets")?.parse().ok()?,
            idle: PLAINTEXT_SOURCE_TIMEOUT.saturating_sub(expires_in),
        })
    })
}

/// Parses an `nft` duration such as `1m` or `57s344ms`.
fn parse_duration(text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|letter: char| letter.is_alphabetic())?);
        let next = tail.find(|letter: char| letter.is_ascii_digit());
        let (unit, tail) = tail.split_at(next.unwrap_or(tail.len()));
        let milliseconds = match unit {
            "ms" => 1,
            "s" => 1000,
            "m" => 60_000,
            _ => return None,
        };
        let part = number.parse::<u64>().ok()?.checked_mul(milliseconds)?;
        total = total.saturating_add(Duration::from_millis(part));
        rest = tail;
    }
    Some(total)
}

/// Most recent plaintext senders, retained after they expire from the kernel's sets.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlaintextSourceTracker {
    recent: DropSourceTable,
    /// Packet counts from the previous read of the nftables sets, keyed by group ID and source
    /// address.
    last_counts: BTreeMap<(u32, IpAddr), u64>,
    updated_at: Option<Instant>,
}

impl PlaintextSourceTracker {
    /// Updates the list of plaintext senders from the current contents of the nftables sets.
    pub(crate) fn update(&mut self, now: Instant, sources: &[PlaintextSource]) {
        let mut before = std::mem::take(&mut self.last_counts);
        // The number of new packets is a sender's current count minus its previous count. This
        // method runs only after new drops, so the previous counts can be old. Discard them if the
        // nftables set elements might have expired, because expiry resets the kernel's counts.
        let last = self.updated_at.replace(now);
        if last.is_some_and(|last| now.saturating_duration_since(last) > PLAINTEXT_SOURCE_TIMEOUT) {
            before.clear();
        }
        for seen in sources {
            let key = (seen.group_id, seen.source);
            self.last_counts.insert(key, seen.packets);
            // Ignore the previous count if the kernel's count has decreased. The set element must
            // have expired and been added again, so all of its packets are new.
            let known = before.get(&key).filter(|known| **known <= seen.packets);
            let packets = seen.packets - known.copied().unwrap_or(0);
            if packets > 0 {
                self.recent.record_drops(DropSource {
                    group_id: seen.group_id,
                    source: seen.source,
                    sender_id: None,
                    reason: InboundDropReason::Plaintext,
                    packets,
                    last_seen: now.checked_sub(seen.idle).unwrap_or(now),
                });
            }
        }
    }

    /// Returns the most recent plaintext senders of all groups.
    pub(crate) fn recent_senders(&self) -> &[DropSource] {
        self.recent.as_slice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(packets: u64, idle: u64) -> PlaintextSource {
        PlaintextSource {
            group_id: 7,
            source: [10, 1, 0, 3].into(),
            packets,
            idle: Duration::from_secs(idle),
        }
    }

    #[test]
    fn parses_elements_from_all_nft_versions() {
        for line in [
            "elements = { 10.1.0.3 counter packets 2 bytes 168 expires 57s344ms,",
            "             10.1.0.3 timeout 1m expires 57s344ms counter packets 2 bytes 168 }",
            "             10.1.0.3 expires 57s344ms : counter packets 2 bytes 168 }",
        ] {
            let idle = Duration::from_millis(2656);
            let expected = PlaintextSource {
                idle,
                ..source(2, 0)
            };
            assert_eq!(
                parse_sources(7, line).collect::<Vec<_>>(),
                [expected],
                "{line}"
            );
        }
        assert_eq!(parse_duration("1m3s"), Some(Duration::from_secs(63)));
        assert_eq!(parse_duration("never"), None);
        assert_eq!(parse_group_id(&format!("{}_ipv4", chain_name(7))), Some(7));
        assert_eq!(parse_group_id("unmatched_ipv4"), None);
    }

    #[test]
    fn count_restarts_after_entry_expires() {
        let now = Instant::now();
        let mut known = PlaintextSourceTracker::default();
        known.update(now, &[source(2, 0)]);
        known.update(now + 2 * PLAINTEXT_SOURCE_TIMEOUT, &[source(3, 0)]);
        assert_eq!(known.recent_senders()[0].packets, 5);
    }

    #[test]
    fn repeated_updates_count_each_packet_once() {
        let now = Instant::now() + Duration::from_secs(60);
        let mut known = PlaintextSourceTracker::default();
        let mut update = |sources: &[PlaintextSource]| {
            known.update(now, sources);
            let last = known.recent_senders().first().expect("a source");
            (last.packets, now.saturating_duration_since(last.last_seen))
        };
        let seconds = Duration::from_secs;
        assert_eq!(update(&[source(2, 3)]), (2, seconds(3)));
        assert_eq!(update(&[source(2, 8)]), (2, seconds(3)), "nothing new");
        assert_eq!(update(&[source(5, 1)]), (5, seconds(1)));
        // The count drops because the kernel's entry expired.
        assert_eq!(update(&[source(1, 0)]), (6, seconds(0)));
        assert_eq!(update(&[]), (6, seconds(0)));
        assert_eq!(update(&[source(1, 0)]), (7, seconds(0)));
    }
}
