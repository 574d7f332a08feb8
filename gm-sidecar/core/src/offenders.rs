//! Whose packets were dropped last: for people who look for the sender that a counter does not name.
//!
//! The room is bounded and taken once, so whoever makes up sources gains nothing by it.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Instant;

use crate::esp::SenderId;

/// Sources remembered of one group.
pub const MOST_OF_GROUP: usize = 50;
/// Sources remembered of all groups together.
const MOST: usize = 4 * MOST_OF_GROUP;

/// What was wrong with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Offence {
    /// Its pseudotime lies further back than the time window allows.
    TooOld,
    /// Its pseudotime lies further ahead than the time window allows.
    TooNew,
    /// Its sequence number was seen before, or is older than what the window remembers.
    Replayed,
    /// It came unencrypted, and a group protects it.
    Clear,
}

impl Offence {
    /// The stable word for it in status.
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
    /// Number of the group that they concern.
    pub group_id: u32,
    pub source: IpAddr,
    /// The Sender-ID of the last of them; unencrypted packets have none.
    pub sender_id: Option<SenderId>,
    pub offence: Offence,
    /// How many there were.
    pub packets: u64,
    pub last_seen: Instant,
}

impl Offender {
    /// Whether both are one line for people. The Sender-ID does not matter: a member has one for each of its queues.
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

/// The last of them, at most [`MOST_OF_GROUP`] of each group.
#[derive(Debug)]
pub struct Offenders(Vec<Offender>);

impl Default for Offenders {
    fn default() -> Self {
        // All of it at once: nothing is allocated while packets are dropped.
        Self(Vec::with_capacity(MOST))
    }
}

impl Offenders {
    /// Takes note of dropped packets. Where there is no room, the source that was heard longest ago gives way.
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

    /// All of them, in no order.
    pub fn as_slice(&self) -> &[Offender] {
        &self.0
    }
}

/// The last offenders of a group out of what several lists hold, the latest first.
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

    /// A repeated packet of the host with this number.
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

    /// Last octets of the sources of a group, the latest first.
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
        // Heard again, host 11 stays and 12 is the next to go.
        offenders.add(from(11, 1, at(61)));
        offenders.add(from(62, 1, at(62)));
        let last: Vec<u32> = [62, 11].into_iter().chain((13..=60).rev()).collect();
        assert_eq!(hosts(1, offenders.as_slice()), last);
        let again = last_of_group(1, offenders.as_slice())[1];
        assert_eq!((again.packets, again.last_seen), (2, at(61)));
        // What is told late does not push out what came after it.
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
