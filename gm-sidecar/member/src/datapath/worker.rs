//! The thread that encrypts and decrypts the packets of one TUN queue.
//!
//! Normally one thread both sends and receives. After forwarding a request, it can often read the
//! response without another wakeup. Under high load, a second thread takes over sending.

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};

use super::busy_poll::{BatchStats, BusyPoll};
use super::load::{HIGH_LOAD_HOLD_TIME_MS, LoadMeter};
use super::receiving::{ReceiveState, Receiver};
use super::sending::{SendMode, SendState, Sender};
use super::shared_state::ThreadRole;

// The epoll token of the TUN device. Tokens are distinct bits, so that the ready descriptors form a
// bitmask. The sockets use the low bits.
const TUN_EPOLL_TOKEN: u64 = 1 << 62;
const WAKE_EPOLL_TOKEN: u64 = 1 << 63;
/// Time without traffic after which the thread frees its spare packet buffers.
const BUFFER_IDLE_TIMEOUT_MS: u16 = 1000;
/// Maximum time that the last segments of a large TCP packet wait for the next packet.
const CORK_TIMEOUT_MS: u16 = 1;
/// Interval at which packets that wait for their announcement are looked at.
const HELD_PACKET_TIMEOUT_MS: u16 = 1;

pub(super) struct Worker {
    receiver: Receiver,
    sender: Sender,
    epoll: Epoll,
}

impl Worker {
    pub(super) fn new(receiver: Receiver, sender: Sender) -> nix::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let readable = |token| EpollEvent::new(EpollFlags::EPOLLIN, token);
        for (index, source) in receiver.sockets.sockets_for_receiving().enumerate() {
            epoll.add(source.socket, readable(1 << index))?;
        }
        epoll.add(
            receiver.shared.wake_fd(receiver.queue, ThreadRole::In),
            readable(WAKE_EPOLL_TOKEN),
        )?;
        Ok(Self { receiver, sender, epoll })
    }

    /// Forwards packets until the data path is stopped.
    pub(super) fn run(&self) {
        let Receiver { shared, queue, .. } = &self.receiver;
        let mut receiving = self.receiver.new_state();
        let mut sending = self.sender.new_state();
        let mut busy_poll = BusyPoll::new();
        shared.wait_until_active();
        let mut load = LoadMeter::new(Instant::now());
        while !shared.is_stopping() {
            if self
                .epoll
                .add(&self.sender.tun, EpollEvent::new(EpollFlags::EPOLLIN, TUN_EPOLL_TOKEN))
                .is_ok()
            {
                self.forward_packets(&mut receiving, Some(&mut sending), &mut busy_poll, &mut load);
                // Ignore errors. Removal from epoll fails only if the descriptor was never added.
                let _ = self.epoll.delete(&self.sender.tun);
            }
            let done = AtomicBool::new(false);
            thread::scope(|scope| {
                let builder = thread::Builder::new().name(format!("getvpn-send-{queue}"));
                if builder.spawn_scoped(scope, || self.run_send_loop(&done, &mut sending)).is_err()
                {
                    // The send thread could not be spawned. Continue with one thread, which only
                    // reduces throughput.
                    load = LoadMeter::new(Instant::now());
                    return;
                }
                self.forward_packets(&mut receiving, None, &mut busy_poll, &mut load);
                done.store(true, Ordering::Release);
                // Wake the send thread so that it exits. The write fails only if a wakeup is
                // already pending.
                let _ = shared.wake_fd(*queue, ThreadRole::Out).write(1);
            });
        }
    }

    /// Forwards packets until the load changes from low to high, or from high to low.
    ///
    /// Under low load, `sending` is `Some` and this thread both sends and receives. Under high
    /// load, `sending` is `None` and this thread just receives.
    fn forward_packets(
        &self,
        receiving: &mut ReceiveState,
        mut sending: Option<&mut SendState<'_>>,
        busy_poll: &mut BusyPoll,
        load: &mut LoadMeter,
    ) {
        let Receiver { shared, queue, .. } = &self.receiver;
        let is_high_load = sending.is_none();
        let mut events = [EpollEvent::empty(); 8];
        // On shutdown, keep going until all decrypted packets have been delivered.
        while !shared.is_stopping() || !receiving.queue.is_empty() || !receiving.held.is_empty() {
            let has_unsent = sending.as_ref().is_some_and(|it| !it.backlog.is_empty());
            let has_work = has_unsent || !receiving.queue.is_empty();
            let has_held = !receiving.held.is_empty();
            let timeout = match &sending {
                _ if has_work => Some(0),
                _ if has_held => Some(HELD_PACKET_TIMEOUT_MS),
                Some(it) => (it.backlog.has_spare_buffers() || receiving.queue.has_spare_buffers())
                    .then_some(BUFFER_IDLE_TIMEOUT_MS),
                None => Some(HIGH_LOAD_HOLD_TIME_MS),
            };
            // An interrupted wait counts as a timeout.
            let count = busy_poll.wait(is_high_load, timeout.into(), |timeout| {
                self.epoll.wait(&mut events, timeout).unwrap_or(0)
            });
            let ready = events.iter().take(count).fold(0, |all, event| all | event.data());
            if ready & WAKE_EPOLL_TOKEN != 0 {
                shared.handle_wake(*queue, ThreadRole::In);
            }
            let now = Instant::now();
            let is_sparse = busy_poll.is_traffic_sparse();
            let mut batch = BatchStats::default();
            if ready != TUN_EPOLL_TOKEN || has_work || has_held {
                batch = self.receiver.receive(receiving, ready, is_sparse, now);
            }
            let arrivals = batch.reads;
            if let Some(sending) = &mut sending {
                // After a wake-up, the sender erases the pair keys of removed SAs.
                if ready & (TUN_EPOLL_TOKEN | WAKE_EPOLL_TOKEN) != 0 || has_unsent || arrivals > 1 {
                    let mode = if is_sparse { SendMode::Single } else { SendMode::Batch };
                    batch += self.sender.send(sending, mode);
                } else if ready == 0 && !has_work && !has_held {
                    sending.backlog.free_spare_buffers();
                    receiving.queue.free_spare_buffers();
                }
            }
            busy_poll.record_batch(now, arrivals, batch);
            let totals = || shared.traffic_counters(*queue).read();
            let is_high =
                load.update(now, batch.more, totals, || self.sender.sockets.is_congested());
            if is_high != is_high_load && !shared.is_stopping() {
                return;
            }
        }
    }

    fn run_send_loop(&self, done: &AtomicBool, sending: &mut SendState<'_>) {
        let Sender { shared, queue, tun, .. } = &self.sender;
        let wake = shared.wake_fd(*queue, ThreadRole::Out);
        let mut sources = [tun.as_fd(), wake.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let mut busy_poll = BusyPoll::new();
        while !done.load(Ordering::Acquire) && !shared.is_stopping() {
            if !self.sender.send(sending, SendMode::Cork).more {
                let timeout = sending.is_corked.then_some(CORK_TIMEOUT_MS);
                busy_poll.wait(true, timeout.into(), |timeout| {
                    usize::from(poll(&mut sources, timeout) != Ok(0))
                });
                if sources[1].any() == Some(true) {
                    shared.handle_wake(*queue, ThreadRole::Out);
                }
            }
        }
        if sending.is_corked {
            self.sender.send(sending, SendMode::Single);
        }
        // Erase this thread's stack, which may hold copies of keys. The C library keeps the stack
        // for reuse after the thread exits.
        runtime::memory::erase_stack();
    }
}
