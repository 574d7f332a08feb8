//! Encrypts packets from the TUN device and sends them as ESP.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::announcements::Announcer;
use gm_core::backlog::SendBacklog;
use gm_core::ip::virtio;
use gm_core::sad::{GsoLimit, Outbound, OutboundOutcome};
use nix::errno::Errno;

use super::busy_poll::BatchStats;
use super::shared_state::DatapathState;
use super::sockets::Sockets;
use super::transmitter::Transmitter;

/// Maximum number of TUN reads before a flush, so that a steady stream of small packets is not
/// delayed.
const MAX_READS_PER_BATCH: u32 = 64;
/// Maximum number of large packets that the thread reads from the TUN device before it sends one.
///
/// The thread reads faster than it sends on purpose. Packets then wait in the thread's fair queue
/// instead of the kernel's FIFO.
const MAX_TUN_READS_PER_SEND: u32 = 4;
/// Backoff after a failed read. A deleted TUN device always polls as ready, which would cause a
/// busy loop.
const READ_ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// The outbound half of a packet queue. It encrypts packets from the TUN device and sends them.
pub(super) struct Sender {
    pub(super) shared: Arc<DatapathState>,
    pub(super) queue: usize,
    pub(super) tun: Arc<OwnedFd>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) udp_port: u16,
    pub(super) gso_limit: GsoLimit,
    pub(super) multicast_interface: u32,
}

/// Batching mode of [`Sender::send`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SendMode {
    /// Reads only one packet, because traffic is sparse.
    Single,
    Batch,
    /// Like `Batch`, but may keep a few encrypted segments until the next call. See
    /// [`Outbound::flush_uncorked`].
    Cork,
}

/// Mutable state of a [`Sender`]. It moves to a dedicated send thread while the load is high.
pub(super) struct SendState<'a> {
    outbound: Outbound,
    announcer: Announcer,
    wire: Transmitter<'a>,
    pub(super) backlog: SendBacklog,
    /// Whether encrypted segments are waiting for the next call of [`Sender::send`].
    pub(super) is_corked: bool,
}

impl Sender {
    pub(super) fn new_state(&self) -> SendState<'_> {
        SendState {
            outbound: Outbound::new(
                Arc::clone(&self.shared.drops),
                self.sockets.source_port_count(),
            )
            .with_queue(self.queue)
            .with_gso_limit(self.gso_limit),
            announcer: Announcer::default(),
            wire: Transmitter::new(
                &self.shared,
                &self.sockets,
                &self.tun,
                self.udp_port,
                self.multicast_interface,
            ),
            backlog: SendBacklog::default(),
            is_corked: false,
        }
    }

    /// Reads a batch of packets from the TUN device, encrypts them and sends them. Large packets
    /// may stay queued until the next call.
    pub(super) fn send(&self, state: &mut SendState<'_>, mode: SendMode) -> BatchStats {
        let SendState { outbound, announcer, wire, backlog, is_corked } = state;
        let max_reads = if mode == SendMode::Single { 1 } else { MAX_READS_PER_BATCH };
        let installed = self.shared.installed.load();
        outbound.update_peers(&installed, &self.shared.peers.load());
        let now = Instant::now();
        for report in self.shared.take_pmtu_reports(self.queue) {
            outbound.learn_path_mtu(report.destination, report.mtu, now);
        }
        let announcements = self.shared.announcements.load();
        // The ESP waits in its batch, so the announcement leaves first.
        let mut encrypt = |outbound: &mut Outbound, wire: &mut Transmitter<'_>, read: &mut [u8]| {
            let outcome = outbound.process_packet(&installed, now, read, wire);
            if let (Some(sockets), OutboundOutcome::Sealed(_)) = (&announcements.sockets, outcome) {
                let packet = read.get(virtio::packet_offset(read)..).unwrap_or_default();
                announcer.handle_packet(packet, now, |to, bytes| sockets.send(to, bytes));
            }
        };
        let mut reads = 0;
        let mut failed = false;
        loop {
            let mut ahead = 0;
            let mut skipped_backlog = false;
            while !failed
                && reads < max_reads
                && ahead < MAX_TUN_READS_PER_SEND
                && let Some(buffer) = backlog.next_read_buffer()
            {
                match nix::unistd::read(&self.tun, buffer) {
                    Ok(length) => {
                        reads += 1;
                        if let Some(packet) = backlog.enqueue(length) {
                            encrypt(outbound, wire, packet);
                            skipped_backlog = true;
                        } else {
                            ahead += 1;
                        }
                    }
                    Err(Errno::EINTR) => {}
                    // Stop reading, because the TUN queue is empty.
                    Err(Errno::EAGAIN) => break,
                    // Stop reading and back off, because the TUN device is down or being removed.
                    Err(_) => failed = true,
                }
            }
            if skipped_backlog && !backlog.is_empty() {
                // Small packets skip the fair queue and are already encrypted. Send them now, so
                // that they do not wait while the large packets are encrypted.
                outbound.flush(now, wire);
            }
            let Some(packet) = backlog.pop() else { break };
            encrypt(outbound, wire, packet);
            if reads >= max_reads {
                break;
            }
        }
        *is_corked = if mode == SendMode::Cork {
            outbound.flush_uncorked(now, wire)
        } else {
            outbound.flush(now, wire);
            false
        };
        let (packets, bytes) = outbound.take_sent_totals();
        if packets > 0 {
            self.shared.traffic_counters(self.queue).add_sent(packets, bytes);
        }
        if failed {
            std::thread::sleep(READ_ERROR_BACKOFF);
        }
        BatchStats { reads, bytes, more: reads == MAX_READS_PER_BATCH || !backlog.is_empty() }
    }
}
