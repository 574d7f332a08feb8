//! The send thread of a queue, which encrypts packets from the TUN device and sends them as ESP.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::backlog::Backlog;
use gm_core::sad::Outbound;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags};

use super::busy_poll::BusyPoll;
use super::shared::{Shared, Side};
use super::sockets::Sockets;
use super::wire::Wire;

/// Maximum number of TUN reads before a flush, so that a steady stream of small packets is not
/// delayed.
const BATCH: u32 = 64;
/// Number of large packets to read before sending one. Reading ahead outpaces new arrivals, so the
/// TUN queue drains quickly.
const AHEAD: u32 = 4;
/// Backoff after a failed read. A deleted TUN device always polls as ready, which would cause a
/// busy loop.
const PAUSE: Duration = Duration::from_millis(100);

/// State of a send thread.
pub(super) struct Sender {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: usize,
    pub(super) tun: Arc<OwnedFd>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) udp_port: u16,
    pub(super) multicast_interface: u32,
}

impl Sender {
    /// Sends packets until the data path is stopped.
    pub(super) fn run(&self) {
        let mut wire = Wire::new(
            &self.shared,
            &self.sockets,
            &self.tun,
            self.udp_port,
            self.multicast_interface,
        );
        let drops = Arc::clone(&self.shared.drops);
        let mut outbound = Outbound::new(drops, self.sockets.spreads()).on_queue(self.queue);
        let mut backlog = Backlog::default();
        let mut busy_poll = BusyPoll::new();
        let mut sources = [
            PollFd::new(self.tun.as_fd(), PollFlags::POLLIN),
            PollFd::new(
                self.shared.wake(self.queue, Side::Out).as_fd(),
                PollFlags::POLLIN,
            ),
        ];
        self.shared.wait_for_beginning();
        while !self.shared.stopping() {
            // Treat an interrupted poll as a spurious wakeup.
            if busy_poll.wait(&mut sources, backlog.is_large()) == Ok(false) {
                backlog.shrink();
                continue;
            }
            if sources[1].any() == Some(true) {
                self.shared.handle_wake(self.queue, Side::Out);
            }
            let most = if busy_poll.one_by_one() { 1 } else { BATCH };
            let (mut reads, octets) = self.batch(most, &mut outbound, &mut wire, &mut backlog);
            busy_poll.brought(reads, octets);
            while (reads == BATCH || !backlog.is_empty()) && !self.shared.stopping() {
                (reads, _) = self.batch(BATCH, &mut outbound, &mut wire, &mut backlog);
            }
        }
    }

    /// Reads from the TUN device until it is empty, at most `max_reads` times, and sends the
    /// packets. Large packets may remain in `backlog`. Returns the number of successful reads and
    /// the bytes sent.
    fn batch(
        &self,
        most: u32,
        outbound: &mut Outbound,
        wire: &mut Wire<'_>,
        backlog: &mut Backlog,
    ) -> (u32, u64) {
        let installed = self.shared.installed.load();
        let now = Instant::now();
        for report in self.shared.path_reports(self.queue) {
            outbound.learn_path(report.destination, report.octets, now);
        }
        let mut reads = 0;
        let mut failed = false;
        loop {
            let (mut ahead, mut passed) = (0, false);
            while !failed
                && reads < most
                && ahead < AHEAD
                && let Some(room) = backlog.room()
            {
                match nix::unistd::read(&self.tun, room) {
                    Ok(length) => {
                        reads += 1;
                        if let Some(packet) = backlog.take(length) {
                            outbound.handle(&installed, now, packet, wire);
                            passed = true;
                        } else {
                            ahead += 1;
                        }
                    }
                    Err(Errno::EINTR) => {}
                    // The TUN queue is empty.
                    Err(Errno::EAGAIN) => break,
                    // The device is down or going away; wait for a change.
                    Err(_) => failed = true,
                }
            }
            if passed && !backlog.is_empty() {
                // Flush now, so that packets that skipped the backlog do not wait for a bulk flow's
                // burst.
                outbound.flush(now, wire);
            }
            let Some(packet) = backlog.pop() else { break };
            outbound.handle(&installed, now, packet, wire);
            if reads >= most {
                break;
            }
        }
        outbound.flush(now, wire);
        let (packets, octets) = outbound.take_totals();
        if packets > 0 {
            self.shared.totals(self.queue).add_sent(packets, octets);
        }
        if failed {
            std::thread::sleep(PAUSE);
        }
        (reads, octets)
    }
}
