//! Which decrypted packet goes to the TUN next.
//!
//! A socket hands packets over in the order in which they came, so that a question would wait behind all that a stream has queued
//! there. To decrypt a packet costs less than to deliver it. Those of streams are therefore decrypted ahead of time and wait here,
//! and others pass them. Replay windows see all packets in their order, and so does each flow.

use std::collections::VecDeque;
use std::ops::Range;

use crate::ip::flow::Flow;
use crate::ip::header::Header;
use crate::ip::protocol;

/// Octets of one receive: the largest datagram, or as many as the kernel joins.
pub const RECEIVE: usize = 65_536;
/// Packets in a room from which it is full.
pub const MOST_PACKETS: usize = 256;
/// A TCP segment of so many octets is part of a stream.
const FULL_SEGMENT: usize = 1000;
/// Rooms that wait at most, with 6 MB; more stays in the socket.
const MOST_ROOMS: usize = 48;
/// Flows that are told apart. One that is taken for another waits with it.
const FLOWS: usize = 1024;

/// Where datagrams are received side by side and decrypted. Two full bursts find room, and are delivered as one packet.
pub struct Room {
    pub buffer: Box<[u8]>,
    /// Octets of `buffer` that are taken.
    pub used: usize,
    /// Places of inner packets in `buffer`.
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

    /// Whether the next receive may not fit.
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
    /// How many packets of `last` wait; those behind them are new.
    waiting: usize,
    /// More came than may wait. Until the socket is empty again nobody would gain from decrypting ahead, which costs the cache.
    overrun: bool,
    /// Rooms that have waited and were delivered.
    delivered: u64,
    /// For each flow, how many that are when its last packet has gone.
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
    /// Whether no packet waits.
    pub fn is_empty(&self) -> bool {
        self.waiting == 0 && self.full.is_empty()
    }

    /// Where the next packets are to be added; `None` once as many wait as may, until they have gone.
    pub fn room(&mut self) -> Option<&mut Room> {
        self.overrun |= self.full.len() >= MOST_ROOMS;
        (!self.overrun || self.is_empty()).then_some(&mut self.last)
    }

    /// Takes the packets that were added to [`Self::room`], and delivers those that need not wait. `more` says whether the socket
    /// may have others.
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

    /// Delivers the packets that have waited longest.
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

    /// Whether it holds more memory than one room.
    pub fn is_large(&self) -> bool {
        !self.free.is_empty()
    }

    /// Gives back the memory that nothing waits in.
    pub fn shrink(&mut self) {
        self.free = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NONE: [u16; 0] = [];

    /// Adds a TCP segment from this port, known by its mark; the marks of those that are delivered at once.
    fn arrive(queue: &mut DeliveryQueue, port: u8, length: u16, mark: u16, more: bool) -> Vec<u16> {
        let room = queue.room().expect("room");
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
