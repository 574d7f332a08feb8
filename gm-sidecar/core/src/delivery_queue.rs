//! Scheduling of decrypted packets for delivery to the TUN device.
//!
//! The receive socket is a FIFO, so a bulk transfer would delay small packets (head-of-line
//! blocking). Decryption is cheaper than writing to the TUN device. The receiver therefore decrypts
//! bulk packets right away but queues their writes. All remaining packets are written immediately.
//!
//! Replay checks still run in arrival order. Packets within a flow are never reordered.

use std::collections::VecDeque;
use std::ops::Range;

use crate::ip::flow::Flow;
use crate::ip::header::Header;
use crate::ip::protocol;

/// Maximum number of bytes returned by one receive call: the largest datagram or GRO batch.
pub const MAX_RECEIVE_LEN: usize = 65_536;
/// Soft limit on the number of packets in a receive buffer. At this limit, the buffer counts as
/// full. The last socket read can exceed the limit, because one read can return several packets.
pub const MAX_PACKETS_PER_BUFFER: usize = 256;
/// Minimum packet size in bytes for a TCP segment to count as bulk traffic.
const MIN_BULK_PACKET_LEN: usize = 1000;
/// Maximum number of queued receive buffers (6 MB in total). Further datagrams stay in the socket.
const MAX_QUEUED_BUFFERS: usize = 48;
/// Number of flow hash buckets. Flows that collide are queued together.
const FLOW_HASH_BUCKET_COUNT: usize = 1024;

/// A buffer in which received datagrams are decrypted in place. It has room for two maximum-size
/// socket reads (GRO batches), so their packets can be merged into one TUN write.
pub struct ReceiveBuffer {
    pub buffer: Box<[u8]>,
    /// Number of bytes of `buffer` in use.
    pub used: usize,
    /// Byte ranges of the inner packets in `buffer`.
    pub inner: Vec<Range<usize>>,
}

impl ReceiveBuffer {
    fn new() -> Self {
        Self {
            buffer: vec![0; 2 * MAX_RECEIVE_LEN].into_boxed_slice(),
            used: 0,
            inner: Vec::with_capacity(2 * MAX_PACKETS_PER_BUFFER),
        }
    }

    /// Returns whether the buffer is too full for another maximum-size read from the socket.
    pub fn is_full(&self) -> bool {
        self.used > MAX_RECEIVE_LEN || self.inner.len() >= MAX_PACKETS_PER_BUFFER
    }

    fn deliver(&mut self, deliver: impl FnOnce(&[u8], &[Range<usize>])) {
        deliver(&self.buffer, &self.inner);
        self.inner.clear();
        self.used = 0;
    }
}

/// Packets that were decrypted and have not been delivered.
pub struct DeliveryQueue {
    full: VecDeque<ReceiveBuffer>,
    current: ReceiveBuffer,
    /// Index in `self.current.inner` of the first packet that [`Self::enqueue`] has not seen yet.
    /// The packets before it are queued for delivery.
    queued: usize,
    /// Whether the queue has overflowed. If so, packets are delivered without queueing until the
    /// socket is empty. Under overload, queueing would only waste CPU cache.
    overrun: bool,
    /// Total number of buffers that have been dequeued and delivered.
    delivered: u64,
    /// Tracks which flows have queued packets. Indexed by flow hash.
    ///
    /// Buffers are numbered from 1 in delivery order. Each entry identifies the last buffer that
    /// holds a packet of the flow. Once `self.delivered` reaches that number, the flow has no
    /// queued packets.
    drained_after: Box<[u64]>,
    bypassing: Vec<Range<usize>>,
    free: Vec<ReceiveBuffer>,
}

impl Default for DeliveryQueue {
    fn default() -> Self {
        Self {
            full: VecDeque::new(),
            current: ReceiveBuffer::new(),
            queued: 0,
            overrun: false,
            delivered: 0,
            drained_after: vec![0; FLOW_HASH_BUCKET_COUNT].into_boxed_slice(),
            bypassing: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl DeliveryQueue {
    /// Returns whether no packet is queued.
    pub fn is_empty(&self) -> bool {
        self.queued == 0 && self.full.is_empty()
    }

    /// Returns the buffer for the next socket read. After a queue overflow, returns `None` until
    /// all queued packets have been delivered.
    pub fn next_receive_buffer(&mut self) -> Option<&mut ReceiveBuffer> {
        self.overrun |= self.full.len() >= MAX_QUEUED_BUFFERS;
        (!self.overrun || self.is_empty()).then_some(&mut self.current)
    }

    /// Classifies the packets that were just read into [`Self::next_receive_buffer`]. Queues bulk
    /// traffic and delivers the rest immediately. Set `socket_has_more` if the socket may hold more
    /// datagrams.
    pub fn enqueue(&mut self, socket_has_more: bool, deliver: impl FnOnce(&[u8], &[Range<usize>])) {
        if self.is_empty() && (!socket_has_more || self.overrun) {
            self.overrun &= socket_has_more;
            return self.current.deliver(deliver);
        }
        let drained_after = self.delivered + self.full.len() as u64 + 1;
        let ReceiveBuffer { buffer, inner, .. } = &mut self.current;
        let bypasses_queue = |range: &mut Range<usize>| {
            let Some(Ok(header)) = buffer.get(range.clone()).map(Header::parse) else {
                return true;
            };
            if header.protocol != protocol::TCP {
                return true;
            }
            let flow = &mut self.drained_after
                [Flow::from_header(&header).hash() as usize % FLOW_HASH_BUCKET_COUNT];
            let must_queue = range.len() >= MIN_BULK_PACKET_LEN || *flow > self.delivered;
            if must_queue {
                *flow = drained_after;
            }
            !must_queue
        };
        self.bypassing.clear();
        self.bypassing.extend(inner.extract_if(self.queued.., bypasses_queue));
        deliver(buffer, &self.bypassing);
        self.queued = inner.len();
        if self.queued == 0 {
            self.current.used = 0;
        } else if self.current.is_full() {
            let next = self.free.pop().unwrap_or_else(ReceiveBuffer::new);
            self.full.push_back(std::mem::replace(&mut self.current, next));
            self.queued = 0;
        }
    }

    /// Delivers the oldest buffer of queued packets.
    pub fn pop(&mut self, deliver: impl FnOnce(&[u8], &[Range<usize>])) {
        if let Some(mut batch) = self.full.pop_front() {
            batch.deliver(deliver);
            self.free.push(batch);
        } else if self.queued > 0 {
            self.current.deliver(deliver);
            self.queued = 0;
        } else {
            return;
        }
        self.delivered += 1;
    }

    /// Returns whether unused buffers are allocated.
    pub fn has_spare_buffers(&self) -> bool {
        !self.free.is_empty()
    }

    /// Frees the unused buffers.
    pub fn free_spare_buffers(&mut self) {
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
    fn enqueue_packet(
        queue: &mut DeliveryQueue,
        port: u8,
        length: u16,
        mark: u16,
        more: bool,
    ) -> Vec<u16> {
        let batch = queue.next_receive_buffer().expect("queue is not full");
        let range = batch.used..batch.used + usize::from(length);
        let packet = &mut batch.buffer[range.clone()];
        packet[..40].fill(0);
        (packet[0], packet[9], packet[21]) = (0x45, protocol::TCP, port);
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet[4..6].copy_from_slice(&mark.to_be_bytes());
        batch.used = range.end;
        batch.inner.push(range);
        let mut marks = Vec::new();
        queue.enqueue(more, record_marks(&mut marks));
        marks
    }

    fn record_marks(marks: &mut Vec<u16>) -> impl FnOnce(&[u8], &[Range<usize>]) {
        |buffer, ranges| {
            let mark = |it: &Range<usize>| {
                u16::from_be_bytes([buffer[it.start + 4], buffer[it.start + 5]])
            };
            marks.extend(ranges.iter().map(mark));
        }
    }

    fn drain(queue: &mut DeliveryQueue) -> Vec<u16> {
        let mut marks = Vec::new();
        while !queue.is_empty() {
            queue.pop(record_marks(&mut marks));
        }
        marks
    }

    #[test]
    fn small_packet_overtakes_only_other_flows() {
        let mut queue = DeliveryQueue::default();
        assert_eq!(enqueue_packet(&mut queue, 1, 1400, 1, false), [1], "nothing else is there");
        assert_eq!(enqueue_packet(&mut queue, 1, 1400, 2, true), NONE);
        assert_eq!(enqueue_packet(&mut queue, 2, 100, 3, false), [3], "another flow");
        assert_eq!(enqueue_packet(&mut queue, 1, 100, 4, false), NONE, "the same flow");
        assert_eq!(drain(&mut queue), [2, 4]);
        assert_eq!(enqueue_packet(&mut queue, 1, 100, 5, true), [5], "nothing waits any more");
    }

    #[test]
    fn queue_is_bounded_and_shrinks() {
        let mut queue = DeliveryQueue::default();
        for _ in 0..2 * MAX_QUEUED_BUFFERS {
            enqueue_packet(&mut queue, 1, 60_000, 0, true);
        }
        assert!(queue.next_receive_buffer().is_none());
        assert_eq!(drain(&mut queue).len(), 2 * MAX_QUEUED_BUFFERS);
        assert_eq!(enqueue_packet(&mut queue, 1, 60_000, 1, true), [1], "the socket is still full");
        assert_eq!(enqueue_packet(&mut queue, 1, 60_000, 2, false), [2]);
        assert!(enqueue_packet(&mut queue, 1, 60_000, 3, true).is_empty());
        assert!(queue.has_spare_buffers());
        queue.free_spare_buffers();
        assert!(!queue.has_spare_buffers());
    }

    proptest! {
        #[test]
        fn every_packet_is_delivered_once_and_in_the_order_of_its_flow(
            steps in prop::collection::vec((0..3u8, prop::sample::select(&[60, 1400, 60_000][..]), any::<bool>(), 0..4u8), 0..90),
        ) {
            let (mut queue, mut marks) = (DeliveryQueue::default(), Vec::new());
            for (mark, &(port, length, more, turn)) in (0..).zip(&steps) {
                marks.extend(enqueue_packet(&mut queue, port, length, mark, more));
                if turn == 0 {
                    queue.pop(record_marks(&mut marks));
                }
            }
            marks.extend(drain(&mut queue));
            let mut sent: Vec<u16> = (0..).take(steps.len()).collect();
            for all in [&mut sent, &mut marks] {
                all.sort_by_key(|mark| steps[usize::from(*mark)].0);
            }
            prop_assert_eq!(marks, sent);
        }
    }
}
