//! Fair queueing of packets read from the TUN device.
//!
//! The TUN device is a FIFO, so a bulk transfer would delay small packets (head-of-line blocking).
//! This module moves large packets into per-flow queues and serves the queues round-robin. A small
//! packet is sent immediately unless its flow has queued packets.

use std::collections::VecDeque;

use crate::ip::flow::Flow;
use crate::ip::header::Header;
use crate::ip::virtio;

/// Size of a read buffer in bytes: the headers plus the largest GSO packet.
const READ_BUFFER_LEN: usize = virtio::HEADER_LEN + virtio::ETHERNET_HEADER_LEN + 65_536;
/// Minimum size of a bulk packet, in bytes. Bulk packets are queued, because encrypting them
/// immediately would delay other flows.
const MIN_BULK_PACKET_LEN: usize = 16_384;
/// Maximum number of queued packets. Further packets stay in the TUN device.
const MAX_QUEUED_PACKETS: usize = 64;

/// Queue of packets that were read from the TUN device but not yet sent.
#[derive(Default)]
pub struct SendBacklog {
    flows: VecDeque<FlowQueue>,
    count: usize,
    free: Vec<Box<[u8]>>,
}

/// The packets of one flow, in order, with their lengths.
struct FlowQueue {
    flow: u64,
    packets: VecDeque<(Box<[u8]>, usize)>,
}

impl SendBacklog {
    /// Returns whether no packet is queued.
    pub fn is_empty(&self) -> bool {
        self.flows.is_empty()
    }

    /// Returns the buffer to read the next packet into, or `None` if the queue is full.
    pub fn next_read_buffer(&mut self) -> Option<&mut [u8]> {
        if self.count >= MAX_QUEUED_PACKETS {
            return None;
        }
        if self.free.is_empty() {
            self.free.push(vec![0; READ_BUFFER_LEN].into_boxed_slice());
        }
        self.free.last_mut().map(|buffer| &mut **buffer)
    }

    /// Queues the packet that was just read into [`Self::next_read_buffer`]. `length` is the packet
    /// size in bytes.
    ///
    /// A small packet skips the queue if its flow has no queued packets. It is then returned for
    /// immediate sending.
    pub fn enqueue(&mut self, length: usize) -> Option<&mut [u8]> {
        let is_bulk = length >= MIN_BULK_PACKET_LEN;
        let packet = self.free.last()?.get(..length)?;
        if !is_bulk && self.flows.is_empty() {
            return self.free.last_mut()?.get_mut(..length);
        }
        let flow = flow_hash(packet);
        let existing = self.flows.iter_mut().find(|queue| queue.flow == flow);
        if existing.is_none() && !is_bulk {
            return self.free.last_mut()?.get_mut(..length);
        }
        let packet = (self.free.pop()?, length);
        match existing {
            Some(queue) => queue.packets.push_back(packet),
            None => self.flows.push_back(FlowQueue { flow, packets: [packet].into() }),
        }
        self.count += 1;
        None
    }

    /// Dequeues the next packet in round-robin order.
    pub fn pop(&mut self) -> Option<&mut [u8]> {
        let mut first = self.flows.pop_front()?;
        let (packet, length) = first.packets.pop_front()?;
        self.count -= 1;
        if !first.packets.is_empty() {
            if length >= MIN_BULK_PACKET_LEN {
                self.flows.push_back(first);
            } else {
                self.flows.push_front(first);
            }
        }
        self.free.push(packet);
        self.free.last_mut()?.get_mut(..length)
    }

    /// Returns whether [`Self::free_spare_buffers`] would free anything. That method keeps one
    /// unused buffer.
    pub fn has_spare_buffers(&self) -> bool {
        self.free.len() > 1
    }

    /// Frees all but one of the unused buffers.
    pub fn free_spare_buffers(&mut self) {
        self.free.truncate(1);
        self.free.shrink_to_fit();
    }
}

/// Returns the flow hash of a packet that starts with a virtio header, or 0 if the IP header is
/// malformed.
fn flow_hash(read: &[u8]) -> u64 {
    let header = read.get(virtio::packet_offset(read)..).map(Header::parse);
    match header {
        Some(Ok(header)) => Flow::from_header(&header).hash(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Enqueues a UDP packet from `port` whose last byte is `mark`. Returns whether the packet
    /// bypassed the queue.
    fn enqueue_packet(backlog: &mut SendBacklog, port: u8, length: usize, mark: u8) -> bool {
        let buffer = backlog.next_read_buffer().expect("queue is not full");
        let packet = &mut buffer[virtio::HEADER_LEN..length];
        packet[..28].fill(0);
        packet[0] = 0x45;
        packet[9] = 17;
        packet[21] = port;
        let total = u16::try_from(length - virtio::HEADER_LEN).expect("an IPv4 packet");
        packet[2..4].copy_from_slice(&total.to_be_bytes());
        buffer[length - 1] = mark;
        backlog.enqueue(length).is_some()
    }

    fn drain(backlog: &mut SendBacklog) -> Vec<u8> {
        let mut marks = Vec::new();
        while let Some(packet) = backlog.pop() {
            marks.push(*packet.last().expect("a byte"));
        }
        marks
    }

    #[test]
    fn small_packet_overtakes_only_other_flows() {
        let mut backlog = SendBacklog::default();
        assert!(enqueue_packet(&mut backlog, 1, 100, 0), "nothing waits");
        assert!(!enqueue_packet(&mut backlog, 1, 60_000, 1));
        assert!(enqueue_packet(&mut backlog, 2, 100, 0), "another flow");
        assert!(!enqueue_packet(&mut backlog, 1, 100, 2), "the same flow");
        assert_eq!(drain(&mut backlog), [1, 2]);
        assert!(enqueue_packet(&mut backlog, 1, 100, 0), "nothing waits any more");
    }

    #[test]
    fn bulk_flows_are_served_round_robin_in_order() {
        let mut backlog = SendBacklog::default();
        for mark in [10, 11, 12] {
            enqueue_packet(&mut backlog, 1, 60_000, mark);
        }
        for mark in [20, 21] {
            enqueue_packet(&mut backlog, 2, 60_000, mark);
        }
        assert_eq!(drain(&mut backlog), [10, 20, 11, 21, 12]);
    }

    #[test]
    fn queue_is_bounded_and_shrinks() {
        let mut backlog = SendBacklog::default();
        for _ in 0..MAX_QUEUED_PACKETS {
            enqueue_packet(&mut backlog, 1, MIN_BULK_PACKET_LEN, 1);
        }
        assert!(backlog.next_read_buffer().is_none());
        assert_eq!(drain(&mut backlog).len(), MAX_QUEUED_PACKETS);
        assert!(backlog.has_spare_buffers());
        backlog.free_spare_buffers();
        assert!(!backlog.has_spare_buffers() && backlog.next_read_buffer().is_some());
    }
}
