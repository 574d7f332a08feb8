//! Tracks hosts that send protected traffic in plaintext.
//!
//! The kernel drops such packets and records their source addresses in per-group sets with a
//! timeout. Only dropped packets incur the set lookup, and they are dropped even if the set is
//! full. The sets are read together with the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use gm_core::member::traffic_plan::{Origin, PlanEntry, TrafficPlan, Treatment};
use gm_core::offenders::{Offence, Offender, Offenders};

/// Name prefix of the chains that drop plaintext packets and of the sets that record their sources.
/// The group ID follows the prefix.
const OF_GROUP: &str = "clear_group_";
/// Maximum number of recorded sources per group and IP version.
const MOST: usize = 64;
/// Time after which an idle source expires from the set. Much longer than the polling interval.
const REMEMBERED: Duration = Duration::from_secs(60);

/// A sender of plaintext packets, parsed from an nftables set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClearSource {
    /// ID of the group whose policy requires the packets to be encrypted.
    pub group_id: u32,
    pub source: IpAddr,
    /// Number of packets since the source was added to the set.
    pub packets: u64,
    /// Time since the source's last packet.
    pub silent: Duration,
}

/// Returns the name of the chain that drops a group's plaintext packets.
pub(super) fn chain(group_id: u32) -> String {
    format!("{OF_GROUP}{group_id}")
}

/// Returns the IDs of the groups that require inbound traffic to be encrypted.
fn groups(plan: &TrafficPlan) -> BTreeSet<u32> {
    let of_group = |entry: &PlanEntry| match (entry.origin, entry.treatment) {
        (Origin::Group(group_id), Treatment::Protect { inbound: true, .. }) => Some(group_id),
        _ => None,
    };
    plan.entries.iter().filter_map(of_group).collect()
}

/// Returns the declarations of the sets that record plaintext senders.
pub(super) fn sets(plan: &TrafficPlan) -> String {
    let mut text = String::new();
    for group_id in groups(plan) {
        for family in ["ipv4", "ipv6"] {
            let _ = writeln!(
                text,
                "\tset {}_{family} {{ type {family}_addr; size {MOST}; flags dynamic; timeout {}s; }}",
                chain(group_id),
                REMEMBERED.as_secs()
            );
        }
    }
    text
}

/// Returns the name and rules of each group's drop chain. `drop` is a separate rule, because a
/// failed update of a full set aborts the rest of its rule.
pub(super) fn chains(plan: &TrafficPlan) -> impl Iterator<Item = (String, [String; 3])> {
    groups(plan).into_iter().map(|group_id| {
        let name = chain(group_id);
        let remember = |family: &str, protocol: &str| {
            format!("meta nfproto {family} update @{name}_{family} {{ {protocol} saddr counter }}")
        };
        let rules = [
            remember("ipv4", "ip"),
            remember("ipv6", "ip6"),
            "drop".to_owned(),
        ];
        (name, rules)
    })
}

/// Parses the group ID from the name of a source set.
pub(super) fn group_of(set: &str) -> Option<u32> {
    let (group_id, _) = set.strip_prefix(OF_GROUP)?.split_once('_')?;
    group_id.parse().ok()
}

/// Parses one line of set elements, such as
/// `10.1.0.3 counter packets 2 bytes 168 expires 57s344ms`.
pub(super) fn sources(group_id: u32, line: &str) -> impl Iterator<Item = ClearSource> {
    line.split(['=', '{', '}', ',']).filter_map(move |element| {
        let words: Vec<&str> = element.split_whitespace().collect();
        let after = |word: &str| {
            let mut words = words.iter().skip_while(|other| **other != word);
            words.nth(1).copied()
        };
        let left = after("expires").and_then(time).unwrap_or_default();
        Some(ClearSource {
            group_id,
            source: words.first()?.parse().ok()?,
            packets: after("packets")?.parse().ok()?,
            silent: REMEMBERED.saturating_sub(left),
        })
    })
}

/// Parses an `nft` duration such as `1m` or `57s344ms`.
fn time(text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, behind) = rest.split_at(rest.find(|letter: char| letter.is_alphabetic())?);
        let next = behind.find(|letter: char| letter.is_ascii_digit());
        let (unit, behind) = behind.split_at(next.unwrap_or(behind.len()));
        let milliseconds = match unit {
            "ms" => 1,
            "s" => 1000,
            "m" => 60_000,
            _ => return None,
        };
        let part = number.parse::<u64>().ok()?.checked_mul(milliseconds)?;
        total = total.saturating_add(Duration::from_millis(part));
        rest = behind;
    }
    Some(total)
}

/// Most recent plaintext senders, retained after they expire from the kernel's sets.
#[derive(Debug, Default)]
pub struct ClearSources {
    last: Offenders,
    /// Kernel packet count per group and source at the last update.
    counted: BTreeMap<(u32, IpAddr), u64>,
    looked: Option<Instant>,
}

impl ClearSources {
    /// Updates the records from the current contents of the kernel's sets.
    pub fn note(&mut self, now: Instant, sources: &[ClearSource]) {
        let mut before = std::mem::take(&mut self.counted);
        // The sets are read only after new packets, so the previously counted entries may have
        // expired since.
        let last = self.looked.replace(now);
        if last.is_some_and(|last| now.saturating_duration_since(last) > REMEMBERED) {
            before.clear();
        }
        for seen in sources {
            let key = (seen.group_id, seen.source);
            self.counted.insert(key, seen.packets);
            // A lower count means that the entry expired and was re-added, so all of its packets
            // are new.
            let known = before.get(&key).filter(|known| **known <= seen.packets);
            let packets = seen.packets - known.copied().unwrap_or(0);
            if packets > 0 {
                self.last.add(Offender {
                    group_id: seen.group_id,
                    source: seen.source,
                    sender_id: None,
                    offence: Offence::Clear,
                    packets,
                    last_seen: now.checked_sub(seen.silent).unwrap_or(now),
                });
            }
        }
    }

    /// Returns the most recent plaintext senders of all groups.
    pub fn last(&self) -> &[Offender] {
        self.last.as_slice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(packets: u64, silent: u64) -> ClearSource {
        ClearSource {
            group_id: 7,
            source: [10, 1, 0, 3].into(),
            packets,
            silent: Duration::from_secs(silent),
        }
    }

    #[test]
    fn elements_are_read_as_every_version_of_nft_writes_them() {
        for line in [
            "elements = { 10.1.0.3 counter packets 2 bytes 168 expires 57s344ms,",
            "             10.1.0.3 timeout 1m expires 57s344ms counter packets 2 bytes 168 }",
            "             10.1.0.3 expires 57s344ms : counter packets 2 bytes 168 }",
        ] {
            let silent = Duration::from_millis(2656);
            let expected = ClearSource {
                silent,
                ..source(2, 0)
            };
            assert_eq!(sources(7, line).collect::<Vec<_>>(), [expected], "{line}");
        }
        assert_eq!(time("1m3s"), Some(Duration::from_secs(63)));
        assert_eq!(time("never"), None);
        assert_eq!(group_of(&format!("{}_ipv4", chain(7))), Some(7));
        assert_eq!(group_of("unmatched_ipv4"), None);
    }

    #[test]
    fn what_the_kernel_forgot_between_two_looks_is_counted_from_the_beginning() {
        let now = Instant::now();
        let mut known = ClearSources::default();
        known.note(now, &[source(2, 0)]);
        known.note(now + 2 * REMEMBERED, &[source(3, 0)]);
        assert_eq!(known.last()[0].packets, 5);
    }

    #[test]
    fn packets_are_counted_once_however_often_the_kernel_tells_them() {
        let now = Instant::now() + Duration::from_secs(60);
        let mut known = ClearSources::default();
        let mut look = |sources: &[ClearSource]| {
            known.note(now, sources);
            let last = known.last().first().expect("a source");
            (last.packets, now.saturating_duration_since(last.last_seen))
        };
        let seconds = Duration::from_secs;
        assert_eq!(look(&[source(2, 3)]), (2, seconds(3)));
        assert_eq!(look(&[source(2, 8)]), (2, seconds(3)), "nothing new");
        assert_eq!(look(&[source(5, 1)]), (5, seconds(1)));
        // The count drops because the kernel's entry expired.
        assert_eq!(look(&[source(1, 0)]), (6, seconds(0)));
        assert_eq!(look(&[]), (6, seconds(0)));
        assert_eq!(look(&[source(1, 0)]), (7, seconds(0)));
    }
}
