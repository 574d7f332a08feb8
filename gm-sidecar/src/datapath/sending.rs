//! The sending thread of a queue: TUN to wire.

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

/// Reads before the burst leaves in any case, so that a steady stream of small packets is not held back.
const BATCH: u32 = 64;
/// Long packets that are read before one of them leaves: more than come meanwhile, so that the device is soon empty.
const AHEAD: u32 = 4;
/// Pause after a read that failed. Of a device that has gone the kernel says at once, again and again, that there is news.
const PAUSE: Duration = Duration::from_millis(100);

/// What the thread works with.
pub(super) struct Sender {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: usize,
    pub(super) tun: Arc<OwnedFd>,
    pub(super) sockets: Arc<Sockets>,
    pub(super) udp_port: u16,
    pub(super) multicast_interface: u32,
}

impl Sender {
    /// Runs until the owner stops the packet path.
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
            // An interrupted wait is a wait that ended.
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

    /// Reads until the TUN is empty, `most` times at most, and sends what was read but for long packets whose turn comes later; how
    /// many reads gave something, and octets sent.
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
                    // Nothing waits.
                    Err(Errno::EAGAIN) => break,
                    // The device is down or going away; wait for a change.
                    Err(_) => failed = true,
                }
            }
            if passed && !backlog.is_empty() {
                // They do not wait for a stream's burst either.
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
