//! A table of the source addresses of recently dropped packets. It supplements the drop counters,
//! which do not record addresses.
//!
//! The table is bounded and preallocated, so spoofed source addresses cannot exhaust memory.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Instant;

use crate::esp::SenderId;

/// Maximum number of entries per group in the table of dropped-packet sources.
pub const MAX_DROP_SOURCES_PER_GROUP: usize = 50;
/// Maximum total number of entries in the table of dropped-packet sources.
const MAX_DROP_SOURCES: usize = 4 * MAX_DROP_SOURCES_PER_GROUP;

/// The reason why an inbound packet was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InboundDropReason {
    /// The packet's timestamp is too old for the anti-replay time window.
    TooOld,
    /// The packet's timestamp is too far in the future for the anti-replay time window.
    TooNew,
    /// The packet's sequence number is a duplicate or is older than the replay window.
    Replayed,
    /// The packet belongs to a protected flow but arrived unencrypted.
    Plaintext,
}

impl InboundDropReason {
    /// Returns the stable label used in status reports.
    pub const fn label(self) -> &'static str {
        match self {
            Self::TooOld => "too_old",
            Self::TooNew => "too_new",
            Self::Replayed => "replayed",
            Self::Plaintext => "clear",
        }
    }
}

/// Drop statistics for one source address and one drop reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DropSource {
    /// ID of the group that the dropped packets belong to.
    pub group_id: u32,
    pub source: IpAddr,
    /// The Sender-ID of the last dropped packet. `None` for unencrypted packets.
    pub sender_id: Option<SenderId>,
    pub reason: InboundDropReason,
    /// Number of dropped packets.
    pub packets: u64,
    pub last_seen: Instant,
}

impl DropSource {
    /// Returns whether two records have the same group, source address and drop reason. Their
    /// Sender-IDs may differ, because one member has several (one per send queue).
    fn has_same_group_source_and_reason(&self, other: &Self) -> bool {
        (self.group_id, self.source, self.reason) == (other.group_id, other.source, other.reason)
    }

    fn merge(&mut self, other: &Self) {
        self.packets = self.packets.saturating_add(other.packets);
        if other.last_seen >= self.last_seen {
            self.last_seen = other.last_seen;
            self.sender_id = other.sender_id;
        }
    }
}

/// A table of the source addresses of recently dropped packets. It holds at most
/// [`MAX_DROP_SOURCES_PER_GROUP`] entries per group.
#[derive(Clone, Debug)]
pub struct DropSourceTable(Vec<DropSource>);

impl Default for DropSourceTable {
    fn default() -> Self {
        // Preallocate, so that dropping packets never allocates.
        Self(Vec::with_capacity(MAX_DROP_SOURCES))
    }
}

impl DropSourceTable {
    /// Records dropped packets from one source address. If the table is full, evicts the least
    /// recently updated entry.
    pub fn record_drops(&mut self, new: DropSource) {
        if let Some(known) =
            self.0.iter_mut().find(|known| known.has_same_group_source_and_reason(&new))
        {
            known.merge(&new);
            return;
        }
        let of_group = self.0.iter().filter(|entry| entry.group_id == new.group_id);
        let group_is_full = of_group.count() >= MAX_DROP_SOURCES_PER_GROUP;
        if !group_is_full && self.0.len() < MAX_DROP_SOURCES {
            self.0.push(new);
            return;
        }
        let oldest = self
            .0
            .iter_mut()
            .filter(|entry| !group_is_full || entry.group_id == new.group_id)
            .min_by_key(|entry| entry.last_seen);
        if let Some(oldest) = oldest
            && oldest.last_seen <= new.last_seen
        {
            *oldest = new;
        }
    }

    /// Returns all recorded sources of dropped packets, in no particular order.
    pub fn as_slice(&self) -> &[DropSource] {
        &self.0
    }
}

/// Returns the drop records that belong to one group, most recent first. Records with the same
/// source and drop reason are merged.
pub fn recent_drop_sources(group_id: u32, all: &[DropSource]) -> Vec<DropSource> {
    let mut last: Vec<DropSource> = Vec::new();
    for entry in all.iter().filter(|entry| entry.group_id == group_id) {
        match last.iter_mut().find(|known| known.has_same_group_source_and_reason(entry)) {
            Some(known) => known.merge(entry),
            None => last.push(*entry),
        }
    }
    last.sort_by_key(|entry| Reverse(entry.last_seen));
    last.truncate(MAX_DROP_SOURCES_PER_GROUP);
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Returns a record of one replayed packet from `10.0.0.<host>`.
    fn replay_from(host: u8, group_id: u32, last_seen: Instant) -> DropSource {
        DropSource {
            group_id,
            source: [10, 0, 0, host].into(),
            sender_id: Some(SenderId(u32::from(host))),
            reason: InboundDropReason::Replayed,
            packets: 1,
            last_seen,
        }
    }

    /// Returns the host numbers of a group's offenders, most recent first.
    fn hosts(group_id: u32, all: &[DropSource]) -> Vec<u32> {
        recent_drop_sources(group_id, all)
            .iter()
            .filter_map(|entry| entry.sender_id)
            .map(|sender_id| sender_id.0)
            .collect()
    }

    #[test]
    fn evicts_least_recently_seen_source() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut offenders = DropSourceTable::default();
        for host in 1..=60 {
            offenders.record_drops(replay_from(host, 1, at(u64::from(host))));
        }
        let last: Vec<u32> = (11..=60).rev().collect();
        assert_eq!(hosts(1, offenders.as_slice()), last);
        // Host 11 is seen again, so host 12 is evicted instead.
        offenders.record_drops(replay_from(11, 1, at(61)));
        offenders.record_drops(replay_from(62, 1, at(62)));
        let last: Vec<u32> = [62, 11].into_iter().chain((13..=60).rev()).collect();
        assert_eq!(hosts(1, offenders.as_slice()), last);
        let again = recent_drop_sources(1, offenders.as_slice())[1];
        assert_eq!((again.packets, again.last_seen), (2, at(61)));
        // A record that is reported late does not evict newer records.
        offenders.record_drops(replay_from(99, 1, at(2)));
        assert!(!hosts(1, offenders.as_slice()).contains(&99));
    }

    #[test]
    fn flood_does_not_grow_table_or_evict_other_groups() {
        let start = Instant::now();
        let mut offenders = DropSourceTable::default();
        let capacity = offenders.0.capacity();
        offenders.record_drops(replay_from(1, 1, start));
        for packet in 0..100_000u32 {
            offenders.record_drops(DropSource {
                source: packet.to_be_bytes().into(),
                ..replay_from(2, 2, start + Duration::from_micros(packet.into()))
            });
        }
        assert_eq!(hosts(1, offenders.as_slice()), [1]);
        assert_eq!(recent_drop_sources(2, offenders.as_slice()).len(), MAX_DROP_SOURCES_PER_GROUP);
        for group_id in 3..100 {
            for host in 0..=u8::MAX {
                offenders.record_drops(replay_from(host, group_id, start + Duration::from_secs(1)));
            }
        }
        assert_eq!((offenders.0.len(), offenders.0.capacity()), (MAX_DROP_SOURCES, capacity));
    }

    #[test]
    fn merges_records_from_queues_by_source_and_reason() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let of_queue = |sender_id, last_seen| DropSource {
            sender_id: Some(SenderId(sender_id)),
            packets: 3,
            ..replay_from(1, 1, last_seen)
        };
        let old = DropSource { reason: InboundDropReason::TooOld, ..replay_from(1, 1, start) };
        let all = [of_queue(5, later), old, of_queue(4, start)];
        let merged = DropSource { packets: 6, ..of_queue(5, later) };
        assert_eq!(recent_drop_sources(1, &all), [merged, old]);
    }
}
