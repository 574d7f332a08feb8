//! The send thread of a queue, which encrypts packets from the TUN device and sends them as ESP.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::backlog::SendBacklog;
use gm_core::sad::Outbound;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags};

use super::busy_poll::BusyPoll;
use super::shared_state::{DatapathState, ThreadRole};
use super::sockets::Sockets;
use super::transmitter::Transmitter;

/// Maximum number of TUN reads before a flush, so that a steady stream of small packets is not
/// delayed.
const MAX_READS_PER_BATCH: u32 = 64;
/// Number of large packets to read from the TUN device before one of them is sent. Reading ahead
/// keeps packets from piling up in the TUN queue.
const MAX_READ_AHEAD_PACKETS: u32 = 4;
/// Backoff after a failed read. A deleted TUN device always polls as ready, which would cause a
/// busy loop.
const READ_ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// State of a send thread.
pub(super) struct Sender {
    pub(super) shared: Arc<DatapathState>,
    pub(super) queue: usize,
    pub(super) tun: Arc<OwnedFd>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) udp_port: u16,
    pub(super) multicast_interface: u32,
}

impl Sender {
    /// Sends packets until the data path is stopped.
    pub(super) fn run(&self) {
        let mut wire = Transmitter::new(
            &self.shared,
            &self.sockets,
            &self.tun,
            self.udp_port,
            self.multicast_interface,
        );
        let drops = Arc::clone(&self.shared.drops);
        let mut outbound =
            Outbound::new(drops, self.sockets.source_port_count()).with_queue(self.queue);
        let mut backlog = SendBacklog::default();
        let mut busy_poll = BusyPoll::new();
        let mut sources = [
            PollFd::new(self.tun.as_fd(), PollFlags::POLLIN),
            PollFd::new(
                self.shared.wake_fd(self.queue, ThreadRole::Out).as_fd(),
                PollFlags::POLLIN,
            ),
        ];
        self.shared.wait_until_active();
        while !self.shared.is_stopping() {
            // Treat an interrupted poll as a spurious wakeup.
            if busy_poll.wait(&mut sources, backlog.has_spare_buffers()) == Ok(false) {
                backlog.free_spare_buffers();
                continue;
            }
            if sources[1].any() == Some(true) {
                self.shared.handle_wake(self.queue, ThreadRole::Out);
            }
            let max_reads = if busy_poll.is_traffic_sparse() {
                1
            } else {
                MAX_READS_PER_BATCH
            };
            let (mut reads, bytes) =
                self.send_batch(max_reads, &mut outbound, &mut wire, &mut backlog);
            busy_poll.record_read(reads, bytes);
            while (reads == MAX_READS_PER_BATCH || !backlog.is_empty())
                && !self.shared.is_stopping()
            {
                (reads, _) =
                    self.send_batch(MAX_READS_PER_BATCH, &mut outbound, &mut wire, &mut backlog);
            }
        }
    }

    /// Reads up to `max_reads` packets from the TUN device, then encrypts and sends them. Large
    /// packets may remain in `backlog` for the next call. Returns the number of packets read and
    /// the number of bytes sent.
    fn send_batch(
        &self,
        max_reads: u32,
        outbound: &mut Outbound,
        wire: &mut Transmitter<'_>,
        backlog: &mut SendBacklog,
    ) -> (u32, u64) {
        let installed = self.shared.installed.load();
        let now = Instant::now();
        for report in self.shared.take_pmtu_reports(self.queue) {
            outbound.learn_path_mtu(report.destination, report.mtu, now);
        }
        let mut reads = 0;
        let mut failed = false;
        loop {
            let (mut ahead, mut skipped_backlog) = (0, false);
            while !failed
                && reads < max_reads
                && ahead < MAX_READ_AHEAD_PACKETS
                && let Some(buffer) = backlog.next_read_buffer()
            {
                match nix::unistd::read(&self.tun, buffer) {
                    Ok(length) => {
                        reads += 1;
                        if let Some(packet) = backlog.enqueue(length) {
                            outbound.process_packet(&installed, now, packet, wire);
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
                // Send the packets that bypassed the backlog now. Otherwise they would wait while
                // the queued bulk traffic is encrypted.
                outbound.flush(now, wire);
            }
            let Some(packet) = backlog.pop() else { break };
            outbound.process_packet(&installed, now, packet, wire);
            if reads >= max_reads {
                break;
            }
        }
        outbound.flush(now, wire);
        let (packets, bytes) = outbound.take_sent_totals();
        if packets > 0 {
            self.shared
                .traffic_counters(self.queue)
                .add_sent(packets, bytes);
        }
        if failed {
            std::thread::sleep(READ_ERROR_BACKOFF);
        }
        (reads, bytes)
    }
}
