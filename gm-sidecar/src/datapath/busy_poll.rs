//! Busy polling and receive coalescing for the packet threads.
//!
//! Waking a sleeping thread, and often its CPU, costs more than decrypting a burst of packets. In a
//! steady flow the next packet arrives sooner than that, so a thread busy-polls briefly before it
//! sleeps. The thread yields between polls, and a budget limits unsuccessful polling to a small
//! share of its time. An idle thread uses no CPU.
//!
//! The kernel delivers raw ESP (IP protocol 50) one packet at a time. If the thread read each
//! packet immediately, the sender would pay for a wakeup per packet and no segments could be
//! coalesced for the application. At high packet rates the thread therefore sleeps briefly between
//! reads, like interrupt coalescing in a NIC.

use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollTimeout, poll};

/// How long a thread busy-polls before it sleeps. Longer polling starves applications on small
/// hosts: with two CPUs, one TCP stream was 20% slower at 200 µs than at 60 µs.
const LOOK: Duration = Duration::from_micros(60);
/// Limit on unsuccessful busy polling: at most `1 / BUDGET_DIVISOR` of a thread's time.
const SHARE: u32 = 16;
/// Maximum busy-poll budget that an idle thread can accumulate.
const MOST_SAVED: Duration = Duration::from_millis(5);

/// Number of arrivals per [`RATE_WINDOW`] at which receive coalescing starts. Request/response
/// traffic and GRO batches stay below this rate.
const DENSE: u32 = 32;
const PERIOD: Duration = Duration::from_millis(1);
/// How long the thread sleeps at high packet rates to let packets accumulate.
const GATHER: Duration = Duration::from_micros(50);
/// Timer slack of the packet threads, in nanoseconds. The kernel's default is 50,000.
const TIMER_SLACK: libc::c_ulong = 1_000;

/// Minimum gap between packets for traffic to count as sparse, as request/response traffic is.
const APART: Duration = Duration::from_micros(30);
/// Largest read, in bytes, that counts as a single packet rather than a GSO or GRO batch.
const ONE_PACKET: u64 = 2048;

/// Idle time after which a thread frees its bulk-transfer buffers, in milliseconds.
const REST: u16 = 1000;

/// Estimator of the packet arrival rate.
#[derive(Debug)]
struct Density {
    since: Instant,
    arrivals: u32,
    dense: bool,
}

impl Density {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            arrivals: 0,
            dense: false,
        }
    }

    /// Records the number of arrivals since the last call.
    fn count(&mut self, now: Instant, arrivals: u32) {
        self.arrivals = self.arrivals.saturating_add(arrivals);
        let passed = now.saturating_duration_since(self.since);
        if passed >= PERIOD {
            let periods =
                u32::try_from(passed.as_micros() / PERIOD.as_micros()).unwrap_or(u32::MAX);
            *self = Self {
                dense: self.arrivals / periods.max(1) >= DENSE,
                ..Self::new(now)
            };
        }
    }
}

/// Time that a thread may still spend on unsuccessful busy polling.
#[derive(Debug)]
struct Budget {
    left: Duration,
    since: Instant,
}

impl Budget {
    fn new(now: Instant) -> Self {
        Self {
            left: MOST_SAVED,
            since: now,
        }
    }

    /// Refills the budget and returns whether it covers one round of busy polling.
    fn allows_a_look(&mut self, now: Instant) -> bool {
        let earned = now.saturating_duration_since(self.since) / SHARE;
        self.left = self.left.saturating_add(earned).min(MOST_SAVED);
        self.since = now;
        self.left >= LOOK
    }

    /// Deducts the duration of an unsuccessful busy poll from the budget.
    fn spend(&mut self, looked: Duration) {
        self.left = self.left.saturating_sub(looked);
    }
}

/// Wait strategy of one packet thread.
#[derive(Debug)]
pub(super) struct BusyPoll {
    budget: Budget,
    density: Density,
    /// Whether the last read left packets queued in the kernel.
    behind: bool,
    /// Whether the last read returned exactly one packet.
    single: bool,
    /// Whether the last wait lasted at least `MIN_SPARSE_GAP`.
    apart: bool,
    /// Whether only one CPU is available. Busy polling is then disabled because it would only delay
    /// other threads.
    alone: bool,
}

impl BusyPoll {
    /// Creates the wait strategy for the calling thread and lowers that thread's timer slack.
    pub(super) fn new() -> Self {
        // Ignore failure: the default timer slack doubles the coalescing delay, which only adds
        // latency.
        let _ = nix::sys::prctl::set_timerslack(TIMER_SLACK);
        let now = Instant::now();
        Self {
            budget: Budget::new(now),
            density: Density::new(now),
            behind: false,
            single: false,
            apart: false,
            alone: thread::available_parallelism().is_ok_and(|processors| processors.get() == 1),
        }
    }

    /// Records how many datagrams or GRO batches the last read returned. `more` means that packets
    /// are still queued in the kernel.
    pub(super) fn found(&mut self, now: Instant, arrivals: u32, more: bool) {
        self.density.count(now, arrivals);
        self.behind = more;
    }

    /// Records the number of packets (or GSO/GRO batches) and bytes read after the last wait.
    pub(super) fn brought(&mut self, packets: u32, octets: u64) {
        self.single = packets == 1 && octets <= ONE_PACKET;
    }

    /// Returns whether packets are arriving one at a time. The thread should then forward each
    /// packet immediately, because a second read would find nothing.
    pub(super) fn one_by_one(&self) -> bool {
        self.single && self.apart
    }

    /// Waits until one of `sources` is ready. With `holds_memory`, returns `false` after
    /// [`BUFFER_IDLE_TIMEOUT_MS`] so that the caller can free its bulk-transfer buffers. Errors:
    /// Returns the error from `poll`. Callers can treat `EINTR` as a spurious wakeup.
    pub(super) fn wait(
        &mut self,
        sources: &mut [PollFd<'_>],
        holds_memory: bool,
    ) -> nix::Result<bool> {
        let longest = PollTimeout::from(holds_memory.then_some(REST));
        self.apart = false;
        if self.density.dense && !self.behind {
            thread::sleep(GATHER);
            if poll(sources, PollTimeout::ZERO)? > 0 {
                return Ok(true);
            }
            self.density.dense = false;
        }
        let begin = Instant::now();
        let found = self.wait_from(begin, sources, longest);
        self.apart = begin.elapsed() >= APART;
        found
    }

    fn wait_from(
        &mut self,
        begin: Instant,
        sources: &mut [PollFd<'_>],
        longest: PollTimeout,
    ) -> nix::Result<bool> {
        if !self.alone && self.budget.allows_a_look(begin) {
            if look(sources, begin)? {
                return Ok(true);
            }
            self.budget.spend(begin.elapsed());
        }
        Ok(poll(sources, longest)? > 0)
    }
}

/// Busy-polls `sources` until one is ready or `SPIN_DURATION` has passed since `start`. Always
/// polls at least once.
fn look(sources: &mut [PollFd<'_>], begin: Instant) -> nix::Result<bool> {
    loop {
        if poll(sources, PollTimeout::ZERO)? > 0 {
            return Ok(true);
        }
        if begin.elapsed() >= LOOK {
            return Ok(false);
        }
        thread::yield_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_micros(100);

    /// Simulates `waits` unsuccessful waits, 100 µs apart, and returns how many of them
    /// busy-polled.
    fn looks_in_vain(budget: &mut Budget, from: Instant, waits: u32) -> u32 {
        (0..waits)
            .filter(|&wait| {
                let look = budget.allows_a_look(from + STEP * wait);
                if look {
                    budget.spend(LOOK);
                }
                look
            })
            .count()
            .try_into()
            .expect("no more than waits")
    }

    #[test]
    fn a_steady_flow_is_looked_for_every_time() {
        let start = Instant::now();
        let mut budget = Budget::new(start);
        assert!((0..1000).all(|wait| budget.allows_a_look(start + STEP * wait)));
    }

    #[test]
    fn looking_in_vain_takes_no_more_than_its_share() {
        let start = Instant::now();
        let mut budget = Budget::new(start);
        let looks = looks_in_vain(&mut budget, start, 10_000);
        let most = STEP * 10_000 / SHARE + MOST_SAVED;
        assert!(LOOK * looks <= most, "{looks} spins");
        assert!(LOOK * (looks + 2) > most - MOST_SAVED, "{looks} spins");
    }

    #[test]
    fn patience_comes_back_with_time_and_is_not_saved_for_ever() {
        let start = Instant::now();
        let mut budget = Budget::new(start);
        looks_in_vain(&mut budget, start, 10_000);
        let later = start + Duration::from_secs(60);
        assert!(budget.allows_a_look(later));
        assert_eq!(budget.left, MOST_SAVED);
    }

    #[test]
    fn only_a_flow_of_many_single_packets_is_dense_and_only_while_it_lasts() {
        let start = Instant::now();
        let dense_after = |apart: Duration, arrivals: u32| {
            let mut density = Density::new(start);
            for look in 1..=100 {
                density.count(start + apart * look, arrivals);
            }
            density
        };
        assert!(
            !dense_after(Duration::from_micros(100), 1).dense,
            "request/response traffic and GRO batches have a low rate"
        );
        let mut density = dense_after(Duration::from_micros(100), 10);
        assert!(density.dense);
        density.count(density.since + Duration::from_secs(1), 10);
        assert!(!density.dense);
    }

    #[test]
    fn single_packets_far_apart_come_one_by_one_and_neither_trains_nor_what_waits_already_do() {
        let mut busy_poll = BusyPoll::new();
        let mut one_by_one = |apart, packets, octets| {
            busy_poll.apart = apart;
            busy_poll.brought(packets, octets);
            busy_poll.one_by_one()
        };
        assert!(one_by_one(true, 1, 100));
        assert!(!one_by_one(true, 2, 200), "two packets");
        assert!(!one_by_one(true, 1, 60_000), "a burst");
        assert!(
            !one_by_one(false, 1, 100),
            "a packet that was already queued"
        );
    }

    #[test]
    fn nothing_to_find_ends_in_sleep_and_something_is_seen() {
        use nix::poll::PollFlags;
        use nix::sys::eventfd::{EfdFlags, EventFd};
        use std::os::fd::AsFd;

        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).expect("an event");
        let mut sources = [PollFd::new(event.as_fd(), PollFlags::POLLIN)];
        assert_eq!(look(&mut sources, Instant::now()), Ok(false));
        event.write(1).expect("eventfd write");
        assert_eq!(look(&mut sources, Instant::now()), Ok(true));
        assert_eq!(BusyPoll::new().wait(&mut sources, false), Ok(true));
    }
}
