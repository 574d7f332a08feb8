//! Decrypts ESP from the sockets and writes it to the TUN device.
//!
//! Pending datagrams are read into one buffer, decrypted in place and written from that buffer.
//! Consecutive packets of a flow can thus be coalesced whether or not they arrived in one GRO
//! batch.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::feed::FlowDirection;
use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gm_core::DropReason;
use gm_core::delivery_queue::{DeliveryQueue, MAX_PACKETS_PER_BUFFER, ReceiveBuffer};
use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::ip::coalesce::GsoSupport;
use gm_core::ip::header::{Header, IPV4_HEADER_LEN};
use gm_core::ip::{checksum, protocol};
use gm_core::sad::{Inbound, InstalledDataPlane, OuterHeader};
use gm_firewall::nft::TableName;
use tokio::sync::mpsc;

use super::announcements::HeldPackets;
use super::busy_poll::BatchStats;
use super::events::{IkeDatagram, UnknownSpi};
use super::rx_fast_path::{self, FlowRateLimiter, RxFastPath};
use super::shared_state::DatapathState;
use super::sockets::Sockets;
use super::steering::RxSocket;
use super::sys::{self, RecvMeta};
use super::tun_writer::{DeliveryStats, write_packets_to_tun};

/// Number of bytes of non-TCP traffic to collect before writing it to the TUN device. Writing more
/// at once would overflow the application's socket buffer. One full GRO batch already exceeds this
/// threshold.
///
/// TCP traffic is exempt. It is collected until this thread's receive buffer is full.
const TUN_WRITE_THRESHOLD_BYTES: usize = 49_152;
/// Buffer size in bytes for each packet read from the `AF_PACKET` socket (the fast path).
const FAST_PATH_BUFFER_LEN: usize = gm_firewall::rules::FAST_PATH_MAX_PACKET_LEN + 1;
/// Maximum number of batches to read from one socket before moving on to the next socket.
const MAX_BATCHES_PER_SOCKET: usize = 32;
/// Maximum ratio of socket reads to TUN device writes, counted in buffers. Reading ahead keeps
/// packets from piling up in the socket.
const MAX_READ_AHEAD_BUFFERS: usize = 4;
/// Minimum interval between unknown-SPI reports, which spoofed packets can trigger.
const UNKNOWN_SPI_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Prefix that distinguishes IKE messages from ESP packets on the NAT-T port (RFC 3948 §2.2).
const NON_ESP_MARKER: [u8; 4] = [0; 4];

/// The inbound half of a packet queue. It decrypts ESP and writes the result to the TUN device.
pub(super) struct Receiver {
    pub(super) shared: Arc<DatapathState>,
    pub(super) queue: usize,
    pub(super) tun: Arc<OwnedFd>,
    pub(super) offloads: GsoSupport,
    pub(super) sockets: Arc<Sockets>,
    pub(super) unknown_spi: mpsc::Sender<UnknownSpi>,
    pub(super) ike: mpsc::Sender<IkeDatagram>,
    pub(super) fast_path: Arc<RxFastPath>,
}

/// Returns whether the last decrypted packet in the buffer is TCP.
fn is_last_packet_tcp(rx_buffer: &ReceiveBuffer) -> bool {
    let last = rx_buffer.inner.last();
    let last = last.and_then(|range| rx_buffer.buffer.get(range.clone()));
    last.and_then(|packet| Header::parse(packet).ok())
        .is_some_and(|header| header.protocol == protocol::TCP)
}

/// State for processing one batch of received packets.
struct ReceiveBatch<'a> {
    installed: &'a InstalledDataPlane,
    inbound: &'a mut Inbound,
    /// The table that remembers announcements, if the member checks them.
    announced: Option<&'a TableName>,
    held: &'a mut HeldPackets,
    now: Instant,
    /// Number of packets to collect before writing them to the TUN device. A GRO batch is never
    /// split, so the actual count can be higher.
    max_packets: usize,
    /// Number of datagrams received. A GRO batch counts as one.
    arrivals: u32,
    packets: u64,
    bytes: u64,
    last_report: &'a mut Option<Instant>,
    /// Rate limiter for requests to move an ESP flow to the [`RxFastPath`].
    fast_path_limiter: &'a mut FlowRateLimiter,
}

/// Returns the buffer space that a datagram occupies, including padding.
///
/// Even an empty datagram occupies space. The read loop runs until the buffer is full, so a flood
/// of empty datagrams could otherwise keep it running forever. The packets already in the buffer
/// would not be delivered.
fn padded_len(length: usize) -> usize {
    length.max(1).next_multiple_of(8)
}

/// Verifies the checksum of an IPv4 header without options. Only packets that bypass the IP stack
/// need this check.
fn has_valid_checksum(packet: &[u8]) -> bool {
    let header = packet.get(..IPV4_HEADER_LEN).unwrap_or_default();
    checksum::fold(checksum::sum(header)) == u16::MAX
}

/// Mutable state of a [`Receiver`].
pub(super) struct ReceiveState {
    pub(super) queue: DeliveryQueue,
    pub(super) held: HeldPackets,
    inbound: Inbound,
    last_report: Option<Instant>,
    fast_path_limiter: FlowRateLimiter,
    generation: u64,
}

impl Receiver {
    pub(super) fn new_state(&self) -> ReceiveState {
        ReceiveState {
            queue: DeliveryQueue::default(),
            held: HeldPackets::default(),
            inbound: Inbound::for_queue(Arc::clone(&self.shared.windows), self.queue),
            last_report: None,
            fast_path_limiter: FlowRateLimiter::default(),
            generation: 0,
        }
    }

    /// Receives a batch of packets from each readable socket. `ready` is a bitmask of those
    /// sockets. If `is_sparse` is set, reads only one packet per socket.
    pub(super) fn receive(
        &self,
        state: &mut ReceiveState,
        ready: u64,
        is_sparse: bool,
        now: Instant,
    ) -> BatchStats {
        let installed = self.shared.installed.load();
        state.inbound.update_peers(&installed, &self.shared.peers.load());
        if state.generation != installed.generation() {
            state.generation = installed.generation();
            state.inbound.prune_replay_windows(&installed);
        }
        state.inbound.set_accept_multicast_over_unicast(self.shared.copies.load().accepts_copies);
        let announcements = self.shared.announcements.load();
        let mut batch = ReceiveBatch {
            announced: announcements.table.as_ref().filter(|_| !self.shared.is_stopping()),
            held: &mut state.held,
            installed: &installed,
            inbound: &mut state.inbound,
            now,
            max_packets: if is_sparse { 1 } else { MAX_PACKETS_PER_BUFFER },
            arrivals: 0,
            packets: 0,
            bytes: 0,
            last_report: &mut state.last_report,
            fast_path_limiter: &mut state.fast_path_limiter,
        };
        let more = self.receive_batch(&mut batch, ready, &mut state.queue);
        BatchStats { reads: batch.arrivals, bytes: batch.bytes, more }
    }

    /// Reads a limited number of packets from each ready socket. Then writes some of the queued
    /// packets to the TUN device. Returns whether any socket still has data.
    fn receive_batch(
        &self,
        batch: &mut ReceiveBatch<'_>,
        ready: u64,
        queue: &mut DeliveryQueue,
    ) -> bool {
        let mut more = false;
        for (index, source) in self.sockets.sockets_for_receiving().enumerate() {
            // Skip sockets without poll events. A socket with only an error event is still read,
            // because reading clears the error.
            if ready & (1 << index) == 0 || self.shared.is_stopping() {
                continue;
            }
            let mut filled = 0;
            while self.read_socket_into_buffer(batch, queue, source) {
                filled += 1;
                if filled
                    >= if queue.is_empty() {
                        MAX_BATCHES_PER_SOCKET
                    } else {
                        MAX_READ_AHEAD_BUFFERS
                    }
                {
                    more = true;
                    break;
                }
            }
        }
        queue.pop(|buffer, ranges| self.write_to_tun(batch, buffer, ranges));
        if !batch.held.is_empty() {
            let delivered = batch.held.release(batch.announced, &self.tun, batch.now);
            self.count_delivery(batch, delivered);
        }
        if batch.packets > 0 {
            let totals = self.shared.traffic_counters(self.queue);
            totals.add_received(batch.packets, batch.bytes);
        }
        batch.inbound.flush_counters();
        more
    }

    /// Reads from one socket until it is empty or the receive buffer is full. The decrypted packets
    /// are written to the TUN device or queued. Returns `true` if the caller can read again without
    /// polling first.
    fn read_socket_into_buffer(
        &self,
        batch: &mut ReceiveBatch<'_>,
        queue: &mut DeliveryQueue,
        source: RxSocket<'_>,
    ) -> bool {
        let Some(rx_buffer) = queue.next_receive_buffer() else {
            return false;
        };
        let socket = source.socket.as_raw_fd();
        let more = if source.is_fast_path {
            self.receive_from_fast_path(batch, rx_buffer, socket)
        } else {
            self.receive_datagrams(batch, rx_buffer, socket, source)
        };
        let more = more && batch.max_packets > 1;
        queue.enqueue(more, |buffer, ranges| self.write_to_tun(batch, buffer, ranges));
        more
    }

    fn write_to_tun(&self, batch: &mut ReceiveBatch<'_>, buffer: &[u8], ranges: &[Range<usize>]) {
        let delivered = write_packets_to_tun(&self.tun, self.offloads, buffer, ranges);
        self.count_delivery(batch, delivered);
    }

    fn count_delivery(&self, batch: &mut ReceiveBatch<'_>, delivered: DeliveryStats) {
        batch.packets += delivered.packets;
        batch.bytes += delivered.bytes;
        if delivered.rejected > 0 {
            let reason = DropReason::TunWriteFailed;
            let mut dropped = reason.packet(FlowDirection::Inbound, None, 0, batch.now);
            dropped.packets = delivered.rejected;
            self.shared.drops.add(reason, dropped);
        }
    }

    /// Receives fast path packets with one `recvmmsg` call. Returns `false` if the socket is empty.
    fn receive_from_fast_path(
        &self,
        batch: &mut ReceiveBatch<'_>,
        rx_buffer: &mut ReceiveBuffer,
        socket: RawFd,
    ) -> bool {
        let mut lengths = [0; sys::MAX_RECV_BATCH];
        let free = rx_buffer.buffer.get_mut(rx_buffer.used..).unwrap_or_default();
        let max_packets =
            lengths.len().min(batch.max_packets).min(free.len() / FAST_PATH_BUFFER_LEN);
        let lengths = lengths.get_mut(..max_packets).unwrap_or_default();
        let Ok(received) = sys::receive_batch(socket, free, FAST_PATH_BUFFER_LEN, lengths) else {
            return false;
        };
        for &length in received {
            batch.arrivals = batch.arrivals.saturating_add(1);
            let start = rx_buffer.used;
            rx_buffer.used += FAST_PATH_BUFFER_LEN;
            self.handle_raw_ipv4(batch, start..start + length, rx_buffer, true);
        }
        received.len() == max_packets
    }

    fn receive_datagrams(
        &self,
        batch: &mut ReceiveBatch<'_>,
        rx_buffer: &mut ReceiveBuffer,
        socket: RawFd,
        source: RxSocket<'_>,
    ) -> bool {
        let used = rx_buffer.used;
        let packets = rx_buffer.inner.len();
        while !rx_buffer.is_full()
            && (rx_buffer.used - used <= TUN_WRITE_THRESHOLD_BYTES || is_last_packet_tcp(rx_buffer))
            && rx_buffer.inner.len() - packets < batch.max_packets
        {
            let Some(free) = rx_buffer.buffer.get_mut(rx_buffer.used..) else {
                break;
            };
            match sys::receive(socket, free) {
                Ok(received) => {
                    batch.arrivals = batch.arrivals.saturating_add(1);
                    self.handle_datagram(batch, source, &received, rx_buffer.used, rx_buffer);
                    rx_buffer.used += padded_len(received.length);
                }
                // Stop reading on any error. The socket is either empty or reported an error for an
                // earlier packet. The failed read has cleared that error.
                Err(_) => return false,
            }
        }
        true
    }

    /// Decrypts the packets of the datagram or GRO batch at buffer offset `start`.
    fn handle_datagram(
        &self,
        batch: &mut ReceiveBatch<'_>,
        source: RxSocket<'_>,
        received: &RecvMeta,
        start: usize,
        rx_buffer: &mut ReceiveBuffer,
    ) {
        if received.truncated {
            let peer = Some(received.source.ip());
            self.count_drop(DropReason::ReceiveTruncated, peer, received.length, batch.now);
            return;
        }
        let end = start + received.length;
        if source.encapsulation == Encapsulation::Raw && source.family == Family::V4 {
            self.handle_raw_ipv4(batch, start..end, rx_buffer, false);
            return;
        }
        let outer = OuterHeader {
            source: received.source.ip(),
            destination: received.destination,
            traffic_class: received.traffic_class,
            encapsulation: source.encapsulation,
        };
        let accepted = rx_buffer.inner.len();
        let mut offset = start;
        while offset < end {
            let next = (offset + received.segment_size).min(end);
            let from = Some(received.source);
            if let Some(range) =
                self.handle_packet(batch, &outer, from, offset..next, &mut rx_buffer.buffer)
            {
                rx_buffer.inner.push(range);
            }
            offset = next;
        }
        if rx_buffer.inner.len() > accepted {
            self.shared.heard.record(outer.source);
        }
    }

    /// Decrypts a raw ESP packet that includes its IPv4 header. If it is authentic, requests that
    /// later packets of its flow arrive on the faster `AF_PACKET` socket.
    fn handle_raw_ipv4(
        &self,
        batch: &mut ReceiveBatch<'_>,
        range: Range<usize>,
        rx_buffer: &mut ReceiveBuffer,
        is_fast_path: bool,
    ) {
        let packet = rx_buffer.buffer.get(range.clone()).unwrap_or_default();
        let header = Header::parse(packet).ok();
        let Some(header) = header.filter(|_| !is_fast_path || has_valid_checksum(packet)) else {
            self.count_drop(DropReason::EspMalformed, None, packet.len(), batch.now);
            return;
        };
        let outer = OuterHeader {
            source: header.source,
            destination: header.destination,
            traffic_class: header.traffic_class,
            encapsulation: Encapsulation::Raw,
        };
        let flow = (!is_fast_path && packet.len() < FAST_PATH_BUFFER_LEN)
            .then(|| rx_fast_path::parse_flow(packet, &header))
            .flatten();
        // Use the IP total length to exclude any link-layer padding.
        let esp = range.start + header.header_length..range.start + header.total_length;
        let Some(inner) = self.handle_packet(batch, &outer, None, esp, &mut rx_buffer.buffer)
        else {
            return;
        };
        rx_buffer.inner.push(inner);
        self.shared.heard.record(outer.source);
        if let Some(flow) = flow
            && batch.fast_path_limiter.try_acquire(flow, batch.now)
        {
            self.fast_path.add_flow(flow, batch.now);
        }
    }

    /// Decrypts one packet in place. Returns the buffer range of the inner packet if it is
    /// accepted.
    fn handle_packet(
        &self,
        batch: &mut ReceiveBatch<'_>,
        outer: &OuterHeader,
        from: Option<SocketAddr>,
        range: Range<usize>,
        buffer: &mut [u8],
    ) -> Option<Range<usize>> {
        let start = range.start;
        let packet = buffer.get_mut(range)?;
        if outer.encapsulation == Encapsulation::Udp {
            if let Some(message) = packet.strip_prefix(&NON_ESP_MARKER) {
                if let Some(source) = from {
                    self.forward_ike(outer, source, message, batch.now);
                }
                return None;
            }
            // Ignore NAT keepalives (RFC 3948 §2.3).
            if packet == [0xff] {
                return None;
            }
        }
        match batch.inbound.process_packet(batch.installed, batch.now, outer, packet) {
            Ok(inner) => {
                let is_held = batch.announced.is_some_and(|table| {
                    let decrypted = packet.get(inner.clone()).unwrap_or_default();
                    batch.held.hold(table, decrypted, batch.now)
                });
                (!is_held).then(|| start + inner.start..start + inner.end)
            }
            Err(rejection) => {
                if let Some(offender) = rejection.offender {
                    self.shared.record_replayed_packet_sender(self.queue, offender);
                }
                self.count_drop(rejection.reason, Some(outer.source), packet.len(), batch.now);
                if let (DropReason::UnknownSpi, Some(spi)) = (rejection.reason, rejection.spi) {
                    let due = batch
                        .last_report
                        .is_none_or(|last| batch.now - last >= UNKNOWN_SPI_REPORT_INTERVAL);
                    if due {
                        *batch.last_report = Some(batch.now);
                        let event = UnknownSpi {
                            spi,
                            source: outer.source,
                            destination: outer.destination,
                        };
                        // Drop the unknown-SPI event if the channel is full or closed. A later
                        // packet can trigger a new event after one second.
                        let _ = self.unknown_spi.try_send(event);
                    }
                }
                None
            }
        }
    }

    fn count_drop(&self, reason: DropReason, peer: Option<IpAddr>, length: usize, now: Instant) {
        let packet = reason.packet(FlowDirection::Inbound, peer, length, now);
        self.shared.drops.add(reason, packet);
    }

    fn forward_ike(&self, outer: &OuterHeader, source: SocketAddr, message: &[u8], now: Instant) {
        let datagram = IkeDatagram {
            source,
            destination: SocketAddr::new(outer.destination, NAT_TRAVERSAL_PORT),
            message: message.to_vec(),
        };
        if self.ike.try_send(datagram).is_err() {
            self.count_drop(DropReason::IkeDatagram, Some(source.ip()), message.len(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_len_is_nonzero_and_aligned() {
        assert_eq!([0, 1, 8, 9].map(padded_len), [8, 8, 8, 16]);
    }
}
