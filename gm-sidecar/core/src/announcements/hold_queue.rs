//! Holds decrypted packets that have overtaken their announcement.
//!
//! The queue admits nothing. It hands every packet to the kernel in the end, whose rules decide.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{AnnouncedFlow, LIFETIME, Packet, REPEAT_INTERVAL, RecentFlows};

/// Maximum time that a packet waits. TCP repeats a SYN after one second.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(500);
pub(super) const MAX_HELD_FLOWS: usize = 256;
pub(super) const MAX_HELD_BYTES: usize = 1 << 20;
/// Time for which a UDP flow is not held again after it has waited in vain. The kernel passes an
/// open flow without announcements, so it must not be delayed again and again.
const EXEMPTION: Duration = Duration::from_secs(60);
/// An announcement with less time left could expire before the queue looks it up again.
const MIN_TIME_LEFT: Duration = LIFETIME.saturating_sub(REPEAT_INTERVAL.saturating_mul(3));

struct HeldFlow {
    first: Packet,
    packets: Vec<Vec<u8>>,
    since: Instant,
    next_lookup: Instant,
}

/// The queue of one thread. Its methods take `look_up`, which returns the time for which the kernel
/// still remembers a flow's announcement.
pub struct HoldQueue {
    /// Oldest first.
    held: VecDeque<HeldFlow>,
    held_bytes: usize,
    announced: RecentFlows,
    exempt: RecentFlows,
}

impl Default for HoldQueue {
    fn default() -> Self {
        Self {
            held: VecDeque::new(),
            held_bytes: 0,
            announced: RecentFlows::new(REPEAT_INTERVAL),
            exempt: RecentFlows::new(EXEMPTION),
        }
    }
}

impl HoldQueue {
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns whether the queue has kept a copy of the packet, which must then not be delivered.
    #[inline]
    pub fn hold(
        &mut self,
        bytes: &[u8],
        now: Instant,
        look_up: impl FnOnce(AnnouncedFlow) -> Duration,
    ) -> bool {
        let needs_announcement = |packet: &Packet| {
            if packet.is_udp() {
                let hash = packet.key.hash();
                !self.announced.contains(hash, now) && !self.exempt.contains(hash, now)
            } else {
                packet.syn.is_some()
            }
        };
        let Some(packet) = Packet::parse(bytes).filter(needs_announcement) else {
            return false;
        };
        if let Some(held) = self.held.iter_mut().find(|held| held.first.key == packet.key) {
            held.packets.push(bytes.to_vec());
        } else if look_up(packet.flow) < MIN_TIME_LEFT {
            self.held.push_back(HeldFlow {
                first: packet,
                packets: vec![bytes.to_vec()],
                since: now,
                next_lookup: now,
            });
        } else {
            if packet.is_udp() {
                self.announced.insert(packet.key.hash(), now);
            }
            return false;
        }
        self.held_bytes += bytes.len();
        true
    }

    /// Delivers the flows whose announcement has arrived or is overdue, and the oldest ones of a
    /// full queue. Call this after each batch, and every millisecond until the queue is empty.
    pub fn release(
        &mut self,
        now: Instant,
        mut look_up: impl FnMut(AnnouncedFlow) -> Duration,
        mut deliver: impl FnMut(&[u8]),
    ) {
        let mut flows = self.held.len();
        self.held.retain_mut(|held| {
            let waited = now.saturating_duration_since(held.since);
            let is_full = flows > MAX_HELD_FLOWS || self.held_bytes > MAX_HELD_BYTES;
            let next = if is_full || waited >= MAX_WAIT {
                &mut self.exempt
            } else if now < held.next_lookup {
                return true;
            } else if look_up(held.first.flow) >= MIN_TIME_LEFT {
                &mut self.announced
            } else {
                held.next_lookup = now + waited / 2;
                return true;
            };
            if held.first.is_udp() {
                next.insert(held.first.key.hash(), now);
            }
            for packet in &held.packets {
                self.held_bytes -= packet.len();
                deliver(packet);
            }
            flows -= 1;
            false
        });
    }

    /// Delivers all packets.
    pub fn drain(&mut self, deliver: impl FnMut(&[u8])) {
        let packets = self.held.iter().flat_map(|held| &held.packets);
        packets.map(Vec::as_slice).for_each(deliver);
        self.held.clear();
        self.held_bytes = 0;
    }
}
