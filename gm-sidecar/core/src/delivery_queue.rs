//! Scheduling of decrypted packets for delivery to the TUN device.
//!
//! A socket is a FIFO, so a small request would wait behind everything that a bulk flow has queued.
//! Decrypting a packet is cheaper than delivering it. Packets of bulk flows are therefore decrypted
//! early and queued here, while other packets bypass the queue. Replay windows still see packets in
//! arrival order, and no flow is reordered.

use std::collections::VecDeque;
use std::ops::Range;

use crate::ip::flow::Flow;
use crate::ip::header::Header;
use crate::ip::protocol;

/// Maximum number of bytes returned by one receive call: the largest datagram or GRO batch.
pub const RECEIVE: usize = 65_536;
/// Number of packets at which a receive buffer counts as full.
pub const MOST_PACKETS: usize = 256;
/// Minimum packet size in bytes for a TCP segment to count as bulk traffic.
const FULL_SEGMENT: usize = 1000;
/// Maximum number of queued receive buffers (6 MB in total). Further datagrams stay in the socket.
const MOST_ROOMS: usize = 48;
/// Number of flow hash buckets. Flows that collide are queued together.
const FLOWS: usize = 1024;

/// Buffer in which datagrams are received back to back and decrypted in place. It holds two full
/// bursts, which are delivered as one coalesced packet.
pub struct Room {
    pub buffer: Box<[u8]>,
    /// Number of bytes of `buffer` in use.
    pub used: usize,
    /// Byte ranges of the inner packets in `buffer`.
    pub inner: Vec<Range<usize>>,
}

impl Room {
    fn new() -> Self {
        Self {
            buffer: vec![0; 2 * RECEIVE].into_boxed_slice(),
            used: 0,
            inner: Vec::with_capacity(2 * MOST_PACKETS),
        }
    }

    /// Returns whether the buffer may lack space for another receive call.
    pub fn is_full(&self) -> bool {
        self.used > RECEIVE || self.inner.len() >= MOST_PACKETS
    }

    fn deliver(&mut self, deliver: impl FnOnce(&[u8], &[Range<usize>])) {
        deliver(&self.buffer, &self.inner);
        self.inner.clear();
        self.used = 0;
    }
}

/// Packets that were decrypted and have not been delivered.
pub struct DeliveryQueue {
    full: VecDeque<Room>,
    last: Room,
    /// Number of queued packets at the start of `current`. Later packets have not been classified
    /// yet.
    waiting: usize,
    /// Whether the queue has overflowed. Decrypting ahead would then only waste CPU cache, so it is
    /// disabled until the socket is drained.
    overrun: bool,
    /// Number of queued buffers delivered so far.
    delivered: u64,
    /// For each flow bucket, the value that `delivered` reaches once the flow's last queued packet
    /// has been delivered.
    gone_after: Box<[u64]>,
    passing: Vec<Range<usize>>,
    free: Vec<Room>,
}

impl Default for DeliveryQueue {
    fn default() -> Self {
        Self {
            full: VecDeque::new(),
            last: Room::new(),
            waiting: 0,
            overrun: false,
            delivered: 0,
            gone_after: vec![0; FLOWS].into_boxed_slice(),
            passing: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl DeliveryQueue {
    /// Returns whether no packet is queued.
    pub fn is_empty(&self) -> bool {
        self.waiting == 0 && self.full.is_empty()
    }

    /// Returns the buffer to receive the next packets into. After an overflow, returns `None` until
    /// the queue has drained.
    pub fn room(&mut self) -> Option<&mut Room> {
        self.overrun |= self.full.len() >= MOST_ROOMS;
        (!self.overrun || self.is_empty()).then_some(&mut self.last)
    }

    /// Queues the bulk packets that were added to [`Self::receive_buffer`] and delivers the rest
    /// immediately. `more` indicates that the socket may hold more datagrams.
    pub fn take(&mut self, more: bool, deliver: impl FnOnce(&[u8], &[Range<usize>])) {
        if self.is_empty() && (!more || self.overrun) {
            self.overrun &= more;
            return self.last.deliver(deliver);
        }
        let gone_after = self.delivered + self.full.len() as u64 + 1;
        let Room { buffer, inner, .. } = &mut self.last;
        let passes = |place: &mut Range<usize>| {
            let Some(Ok(header)) = buffer.get(place.clone()).map(Header::parse) else {
                return true;
            };
            if header.protocol != protocol::TCP {
                return true;
            }
            let flow = &mut self.gone_after[Flow::of(&header).hash() as usize % FLOWS];
            let waits = place.len() >= FULL_SEGMENT || *flow > self.delivered;
            if waits {
                *flow = gone_after;
            }
            !waits
        };
        self.passing.clear();
        self.passing
            .extend(inner.extract_if(self.waiting.., passes));
        deliver(buffer, &self.passing);
        self.waiting = inner.len();
        if self.waiting == 0 {
            self.last.used = 0;
        } else if self.last.is_full() {
            let next = self.free.pop().unwrap_or_else(Room::new);
            self.full.push_back(std::mem::replace(&mut self.last, next));
            self.waiting = 0;
        }
    }

    /// Delivers the oldest buffer of queued packets.
    pub fn pop(&mut self, deliver: impl FnOnce(&[u8], &[Range<usize>])) {
        if let Some(mut room) = self.full.pop_front() {
            room.deliver(deliver);
            self.free.push(room);
        } else if self.waiting > 0 {
            self.last.deliver(deliver);
            self.waiting = 0;
        } else {
            return;
        }
        self.delivered += 1;
    }

    /// Returns whether unused buffers are allocated.
    pub fn is_large(&self) -> bool {
        !self.free.is_empty()
    }

    /// Frees the unused buffers.
    pub fn shrink(&mut self) {
        self.free = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NONE: [u16; 0] = [];

    /// Enqueues a TCP segment from `port` with `mark` as its IP ID. Returns the marks of the
    /// packets that were delivered immediately.
    fn arrive(queue: &mut DeliveryQueue, port: u8, length: u16, mark: u16, more: bool) -> Vec<u16> {
        let room = queue.room().expect("queue is not full");
        let place = room.used..room.used + usize::from(length);
        let packet = &mut room.buffer[place.clone()];
        packet[..40].fill(0);
        (packet[0], packet[9], packet[21]) = (0x45, protocol::TCP, port);
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet[4..6].copy_from_slice(&mark.to_be_bytes());
        room.used = place.end;
        room.inner.push(place);
        let mut marks = Vec::new();
        queue.take(more, note(&mut marks));
        marks
    }

    fn note(marks: &mut Vec<u16>) -> impl FnOnce(&[u8], &[Range<usize>]) {
        |buffer, places| {
            let mark = |it: &Range<usize>| {
                u16::from_be_bytes([buffer[it.start + 4], buffer[it.start + 5]])
            };
            marks.extend(places.iter().map(mark));
        }
    }

    fn rest(queue: &mut DeliveryQueue) -> Vec<u16> {
        let mut marks = Vec::new();
        while !queue.is_empty() {
            queue.pop(note(&mut marks));
        }
        marks
    }

    #[test]
    fn a_short_packet_passes_those_of_streams_and_none_of_its_own_flow() {
        let mut queue = DeliveryQueue::default();
        assert_eq!(
            arrive(&mut queue, 1, 1400, 1, false),
            [1],
            "nothing else is there"
        );
        assert_eq!(arrive(&mut queue, 1, 1400, 2, true), NONE);
        assert_eq!(arrive(&mut queue, 2, 100, 3, false), [3], "another flow");
        assert_eq!(arrive(&mut queue, 1, 100, 4, false), NONE, "the same flow");
        assert_eq!(rest(&mut queue), [2, 4]);
        assert_eq!(
            arrive(&mut queue, 1, 100, 5, true),
            [5],
            "nothing waits any more"
        );
    }

    #[test]
    fn what_waits_is_bounded_and_its_memory_is_given_back() {
        let mut queue = DeliveryQueue::default();
        for _ in 0..2 * MOST_ROOMS {
            arrive(&mut queue, 1, 60_000, 0, true);
        }
        assert!(queue.room().is_none());
        assert_eq!(rest(&mut queue).len(), 2 * MOST_ROOMS);
        assert_eq!(
            arrive(&mut queue, 1, 60_000, 1, true),
            [1],
            "the socket is still full"
        );
        assert_eq!(arrive(&mut queue, 1, 60_000, 2, false), [2]);
        assert!(arrive(&mut queue, 1, 60_000, 3, true).is_empty());
        assert!(queue.is_large());
        queue.shrink();
        assert!(!queue.is_large());
    }

    proptest! {
        #[test]
        fn every_packet_is_delivered_once_and_in_the_order_of_its_flow(
            steps in prop::collection::vec((0..3u8, prop::sample::select(&[60, 1400, 60_000][..]), any::<bool>(), 0..4u8), 0..90),
        ) {
            let (mut queue, mut marks) = (DeliveryQueue::default(), Vec::new());
            for (mark, &(port, length, more, turn)) in (0..).zip(&steps) {
                marks.extend(arrive(&mut queue, port, length, mark, more));
                if turn == 0 {
                    queue.pop(note(&mut marks));
                }
            }
            marks.extend(rest(&mut queue));
            let mut sent: Vec<u16> = (0..).take(steps.len()).collect();
            for all in [&mut sent, &mut marks] {
                all.sort_by_key(|mark| steps[usize::from(*mark)].0);
            }
            prop_assert_eq!(marks, sent);
        }
    }
}
