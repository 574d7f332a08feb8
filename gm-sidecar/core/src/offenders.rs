//! Records the sources of recently dropped packets, which the drop counters do not identify.
//!
//! The table is bounded and preallocated, so spoofed source addresses cannot exhaust memory.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Instant;

use crate::esp::SenderId;

/// Maximum number of sources recorded per group.
pub const MOST_OF_GROUP: usize = 50;
/// Maximum number of sources recorded across all groups.
const MOST: usize = 4 * MOST_OF_GROUP;

/// The reason that an offender's packet was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Offence {
    /// The packet's pseudotime is before the time window.
    TooOld,
    /// The packet's pseudotime is after the time window.
    TooNew,
    /// The packet's sequence number is a duplicate or is older than the replay window.
    Replayed,
    /// The packet belongs to a protected flow but arrived unencrypted.
    Clear,
}

impl Offence {
    /// Returns the stable label used in status reports.
    pub const fn label(self) -> &'static str {
        match self {
            Self::TooOld => "too_old",
            Self::TooNew => "too_new",
            Self::Replayed => "replayed",
            Self::Clear => "clear",
        }
    }
}

/// A source of packets that were dropped for one reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offender {
    /// ID of the group that the dropped packets belong to.
    pub group_id: u32,
    pub source: IpAddr,
    /// The Sender-ID of the last dropped packet. `None` for unencrypted packets.
    pub sender_id: Option<SenderId>,
    pub offence: Offence,
    /// Number of dropped packets.
    pub packets: u64,
    pub last_seen: Instant,
}

impl Offender {
    /// Returns whether both records have the same group, source and offence. The Sender-ID is
    /// ignored, because a member has one per queue.
    fn is(&self, other: &Self) -> bool {
        (self.group_id, self.source, self.offence) == (other.group_id, other.source, other.offence)
    }

    fn join(&mut self, other: &Self) {
        self.packets = self.packets.saturating_add(other.packets);
        if other.last_seen >= self.last_seen {
            self.last_seen = other.last_seen;
            self.sender_id = other.sender_id;
        }
    }
}

/// The most recent offenders, at most [`MAX_OFFENDERS_PER_GROUP`] per group.
#[derive(Debug)]
pub struct Offenders(Vec<Offender>);

impl Default for Offenders {
    fn default() -> Self {
        // Preallocate, so that dropping packets never allocates.
        Self(Vec::with_capacity(MOST))
    }
}

impl Offenders {
    /// Records dropped packets. If the table is full, replaces the least recently seen source.
    pub fn add(&mut self, new: Offender) {
        if let Some(known) = self.0.iter_mut().find(|known| known.is(&new)) {
            known.join(&new);
            return;
        }
        let of_group = self.0.iter().filter(|one| one.group_id == new.group_id);
        let group_is_full = of_group.count() >= MOST_OF_GROUP;
        if !group_is_full && self.0.len() < MOST {
            self.0.push(new);
            return;
        }
        let oldest = self
            .0
            .iter_mut()
            .filter(|one| !group_is_full || one.group_id == new.group_id)
            .min_by_key(|one| one.last_seen);
        if let Some(oldest) = oldest
            && oldest.last_seen <= new.last_seen
        {
            *oldest = new;
        }
    }

    /// Returns all offenders in no particular order.
    pub fn as_slice(&self) -> &[Offender] {
        &self.0
    }
}

/// Returns a group's offenders from `all`, most recent first. Merges duplicate records from
/// different tables.
pub fn last_of_group(group_id: u32, all: &[Offender]) -> Vec<Offender> {
    let mut last: Vec<Offender> = Vec::new();
    for one in all.iter().filter(|one| one.group_id == group_id) {
        match last.iter_mut().find(|known| known.is(one)) {
            Some(known) => known.join(one),
            None => last.push(*one),
        }
    }
    last.sort_by_key(|one| Reverse(one.last_seen));
    last.truncate(MOST_OF_GROUP);
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Returns a record of one replayed packet from `10.0.0.<host>`.
    fn from(host: u8, group_id: u32, last_seen: Instant) -> Offender {
        Offender {
            group_id,
            source: [10, 0, 0, host].into(),
            sender_id: Some(SenderId(u32::from(host))),
            offence: Offence::Replayed,
            packets: 1,
            last_seen,
        }
    }

    /// Returns the host numbers of a group's offenders, most recent first.
    fn hosts(group_id: u32, all: &[Offender]) -> Vec<u32> {
        last_of_group(group_id, all)
            .iter()
            .filter_map(|one| one.sender_id)
            .map(|sender_id| sender_id.0)
            .collect()
    }

    #[test]
    fn the_source_heard_longest_ago_gives_way() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut offenders = Offenders::default();
        for host in 1..=60 {
            offenders.add(from(host, 1, at(u64::from(host))));
        }
        let last: Vec<u32> = (11..=60).rev().collect();
        assert_eq!(hosts(1, offenders.as_slice()), last);
        // Host 11 is seen again, so host 12 is evicted instead.
        offenders.add(from(11, 1, at(61)));
        offenders.add(from(62, 1, at(62)));
        let last: Vec<u32> = [62, 11].into_iter().chain((13..=60).rev()).collect();
        assert_eq!(hosts(1, offenders.as_slice()), last);
        let again = last_of_group(1, offenders.as_slice())[1];
        assert_eq!((again.packets, again.last_seen), (2, at(61)));
        // A record that is reported late does not evict newer records.
        offenders.add(from(99, 1, at(2)));
        assert!(!hosts(1, offenders.as_slice()).contains(&99));
    }

    #[test]
    fn a_flood_takes_no_more_room_and_leaves_other_groups_alone() {
        let start = Instant::now();
        let mut offenders = Offenders::default();
        let room = offenders.0.capacity();
        offenders.add(from(1, 1, start));
        for packet in 0..100_000u32 {
            offenders.add(Offender {
                source: packet.to_be_bytes().into(),
                ..from(2, 2, start + Duration::from_micros(packet.into()))
            });
        }
        assert_eq!(hosts(1, offenders.as_slice()), [1]);
        assert_eq!(last_of_group(2, offenders.as_slice()).len(), MOST_OF_GROUP);
        for group_id in 3..100 {
            for host in 0..=u8::MAX {
                offenders.add(from(host, group_id, start + Duration::from_secs(1)));
            }
        }
        assert_eq!((offenders.0.len(), offenders.0.capacity()), (MOST, room));
    }

    #[test]
    fn what_several_queues_heard_of_one_source_is_one_line_for_each_reason() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let of_queue = |sender_id, last_seen| Offender {
            sender_id: Some(SenderId(sender_id)),
            packets: 3,
            ..from(1, 1, last_seen)
        };
        let old = Offender {
            offence: Offence::TooOld,
            ..from(1, 1, start)
        };
        let all = [of_queue(5, later), old, of_queue(4, start)];
        let joined = Offender {
            packets: 6,
            ..of_queue(5, later)
        };
        assert_eq!(last_of_group(1, &all), [joined, old]);
    }
}
