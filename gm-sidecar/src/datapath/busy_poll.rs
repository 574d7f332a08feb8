//! Busy polling and receive coalescing for the packet threads.
//!
//! Waking a sleeping thread (and often its CPU) costs more than decrypting a batch of packets. In a
//! steady flow, the next packet arrives sooner than a thread could wake up. A thread therefore
//! busy-polls briefly before it sleeps, and yields between polls. A time budget limits polls that
//! find nothing. An idle thread uses no CPU.
//!
//! The kernel delivers raw ESP (IP protocol 50) one packet at a time. Reading each packet
//! immediately would need one wakeup per packet, which slows the sender. It would also prevent
//! merging segments into GSO batches. At high packet rates, the thread therefore sleeps briefly
//! between reads, like interrupt coalescing in a NIC.

use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollTimeout, poll};

/// How long a thread busy-polls before it sleeps. Longer polling starves applications on small
/// hosts: with two CPUs, one TCP stream was 20% slower at 200 µs than at 60 µs.
const SPIN_DURATION: Duration = Duration::from_micros(60);
/// Divisor that limits wasted CPU time. A thread spends at most 1/16 of its time on busy polls that
/// find no packet.
const POLL_BUDGET_DIVISOR: u32 = 16;
/// Maximum busy-poll budget that an idle thread can accumulate.
const MAX_POLL_BUDGET: Duration = Duration::from_millis(5);

/// Packet rate at which a receive thread starts to sleep between reads, so that packets accumulate.
/// The unit is packets per [`RATE_WINDOW`].
///
/// A GRO batch counts as one packet. GRO traffic and request/response traffic stay below this rate.
const COALESCING_RATE_THRESHOLD: u32 = 32;
const RATE_WINDOW: Duration = Duration::from_millis(1);
/// How long the thread sleeps at high packet rates to let packets accumulate.
const RECEIVE_COALESCING_DELAY: Duration = Duration::from_micros(50);
/// Timer slack of the packet threads, in nanoseconds. The kernel's default is 50,000.
const TIMER_SLACK_NS: libc::c_ulong = 1_000;

/// Minimum gap between packets for traffic to count as sparse. Request/response traffic is a
/// typical example.
const SPARSE_TRAFFIC_MIN_GAP: Duration = Duration::from_micros(30);
/// Largest read, in bytes, that counts as a single packet rather than a GSO or GRO batch.
const MAX_SINGLE_PACKET_LEN: u64 = 2048;

/// Idle timeout in milliseconds. When it expires, a packet thread frees its spare packet buffers.
const BUFFER_IDLE_TIMEOUT_MS: u16 = 1000;

/// Estimator of the packet arrival rate.
#[derive(Debug)]
struct ArrivalRate {
    window_start: Instant,
    arrivals: u32,
    is_high: bool,
}

impl ArrivalRate {
    fn new(now: Instant) -> Self {
        Self {
            window_start: now,
            arrivals: 0,
            is_high: false,
        }
    }

    /// Updates the rate estimate with the number of packets received since the last call.
    fn record_arrivals(&mut self, now: Instant, arrivals: u32) {
        self.arrivals = self.arrivals.saturating_add(arrivals);
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= RATE_WINDOW {
            let windows =
                u32::try_from(elapsed.as_micros() / RATE_WINDOW.as_micros()).unwrap_or(u32::MAX);
            *self = Self {
                is_high: self.arrivals / windows.max(1) >= COALESCING_RATE_THRESHOLD,
                ..Self::new(now)
            };
        }
    }
}

/// A thread's remaining time budget for busy polls that find no packet.
#[derive(Debug)]
struct PollBudget {
    remaining: Duration,
    refilled_at: Instant,
}

impl PollBudget {
    fn new(now: Instant) -> Self {
        Self {
            remaining: MAX_POLL_BUDGET,
            refilled_at: now,
        }
    }

    /// Refills the busy-poll time budget. Returns whether at least `SPIN_DURATION` is available.
    fn has_poll_budget(&mut self, now: Instant) -> bool {
        let earned = now.saturating_duration_since(self.refilled_at) / POLL_BUDGET_DIVISOR;
        self.remaining = self.remaining.saturating_add(earned).min(MAX_POLL_BUDGET);
        self.refilled_at = now;
        self.remaining >= SPIN_DURATION
    }

    /// Deducts the duration of an unsuccessful busy poll from the budget.
    fn deduct_poll_time(&mut self, duration: Duration) {
        self.remaining = self.remaining.saturating_sub(duration);
    }
}

/// Wait strategy of one packet thread.
#[derive(Debug)]
pub(super) struct BusyPoll {
    budget: PollBudget,
    rate: ArrivalRate,
    /// Whether the last read left packets queued in the kernel.
    backlogged: bool,
    /// Whether the last read returned exactly one packet.
    last_read_single: bool,
    /// Whether the thread last waited at least `SPARSE_TRAFFIC_MIN_GAP` for a packet.
    last_wait_long: bool,
    /// Whether only one CPU is available. Busy polling is then disabled because it would only delay
    /// other threads.
    single_cpu: bool,
}

impl BusyPoll {
    /// Creates the wait strategy for the calling thread and lowers that thread's timer slack.
    pub(super) fn new() -> Self {
        // Reduce the timer slack and ignore errors. With the default slack, the short sleeps
        // between reads take twice as long. That only adds latency.
        let _ = nix::sys::prctl::set_timerslack(TIMER_SLACK_NS);
        let now = Instant::now();
        Self {
            budget: PollBudget::new(now),
            rate: ArrivalRate::new(now),
            backlogged: false,
            last_read_single: false,
            last_wait_long: false,
            single_cpu: thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1),
        }
    }

    /// Updates the packet rate estimate after a read. `arrivals` is the number of datagrams or GRO
    /// batches. `more` indicates that the kernel has further packets queued.
    pub(super) fn record_arrivals(&mut self, now: Instant, arrivals: u32, more: bool) {
        self.rate.record_arrivals(now, arrivals);
        self.backlogged = more;
    }

    /// Records how many packets and bytes the thread read after it last woke up. A GSO or GRO batch
    /// counts as one packet.
    pub(super) fn record_read(&mut self, packets: u32, bytes: u64) {
        self.last_read_single = packets == 1 && bytes <= MAX_SINGLE_PACKET_LEN;
    }

    /// Returns whether packets are arriving one at a time. If so, the caller should forward each
    /// packet immediately instead of trying to read a batch.
    pub(super) fn is_traffic_sparse(&self) -> bool {
        self.last_read_single && self.last_wait_long
    }

    /// Waits until one of the file descriptors is ready. Returns `false` on timeout.
    ///
    /// Set `holds_memory` if the caller has spare buffers to free when idle. This enables a timeout
    /// of [`BUFFER_IDLE_TIMEOUT_MS`].
    ///
    /// Fails if `poll` fails. Callers can treat `EINTR` as a spurious wakeup.
    pub(super) fn wait(
        &mut self,
        sources: &mut [PollFd<'_>],
        holds_memory: bool,
    ) -> nix::Result<bool> {
        let timeout = PollTimeout::from(holds_memory.then_some(BUFFER_IDLE_TIMEOUT_MS));
        self.last_wait_long = false;
        if self.rate.is_high && !self.backlogged {
            thread::sleep(RECEIVE_COALESCING_DELAY);
            if poll(sources, PollTimeout::ZERO)? > 0 {
                return Ok(true);
            }
            self.rate.is_high = false;
        }
        let start = Instant::now();
        let found = self.spin_then_block(start, sources, timeout);
        self.last_wait_long = start.elapsed() >= SPARSE_TRAFFIC_MIN_GAP;
        found
    }

    fn spin_then_block(
        &mut self,
        start: Instant,
        sources: &mut [PollFd<'_>],
        timeout: PollTimeout,
    ) -> nix::Result<bool> {
        if !self.single_cpu && self.budget.has_poll_budget(start) {
            if spin(sources, start)? {
                return Ok(true);
            }
            self.budget.deduct_poll_time(start.elapsed());
        }
        Ok(poll(sources, timeout)? > 0)
    }
}

/// Busy-polls `sources` until one is ready or `SPIN_DURATION` has passed since `start`. Always
/// polls at least once.
fn spin(sources: &mut [PollFd<'_>], start: Instant) -> nix::Result<bool> {
    loop {
        if poll(sources, PollTimeout::ZERO)? > 0 {
            return Ok(true);
        }
        if start.elapsed() >= SPIN_DURATION {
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
    fn count_unsuccessful_spins(budget: &mut PollBudget, from: Instant, waits: u32) -> u32 {
        (0..waits)
            .filter(|&wait| {
                let spun = budget.has_poll_budget(from + STEP * wait);
                if spun {
                    budget.deduct_poll_time(SPIN_DURATION);
                }
                spun
            })
            .count()
            .try_into()
            .expect("no more than waits")
    }

    #[test]
    fn steady_flow_always_has_poll_budget() {
        let start = Instant::now();
        let mut budget = PollBudget::new(start);
        assert!((0..1000).all(|wait| budget.has_poll_budget(start + STEP * wait)));
    }

    #[test]
    fn unsuccessful_polling_stays_within_budget() {
        let start = Instant::now();
        let mut budget = PollBudget::new(start);
        let spins = count_unsuccessful_spins(&mut budget, start, 10_000);
        let limit = STEP * 10_000 / POLL_BUDGET_DIVISOR + MAX_POLL_BUDGET;
        assert!(SPIN_DURATION * spins <= limit, "{spins} spins");
        assert!(
            SPIN_DURATION * (spins + 2) > limit - MAX_POLL_BUDGET,
            "{spins} spins"
        );
    }

    #[test]
    fn budget_refills_up_to_the_maximum() {
        let start = Instant::now();
        let mut budget = PollBudget::new(start);
        count_unsuccessful_spins(&mut budget, start, 10_000);
        let later = start + Duration::from_secs(60);
        assert!(budget.has_poll_budget(later));
        assert_eq!(budget.remaining, MAX_POLL_BUDGET);
    }

    #[test]
    fn rate_is_high_only_while_many_packets_arrive() {
        let start = Instant::now();
        let rate_after = |gap: Duration, arrivals: u32| {
            let mut rate = ArrivalRate::new(start);
            for step in 1..=100 {
                rate.record_arrivals(start + gap * step, arrivals);
            }
            rate
        };
        assert!(
            !rate_after(Duration::from_micros(100), 1).is_high,
            "request/response traffic and GRO batches have a low rate"
        );
        let mut rate = rate_after(Duration::from_micros(100), 10);
        assert!(rate.is_high);
        rate.record_arrivals(rate.window_start + Duration::from_secs(1), 10);
        assert!(!rate.is_high);
    }

    #[test]
    fn only_single_packets_after_long_waits_are_sparse() {
        let mut busy_poll = BusyPoll::new();
        let mut is_sparse = |long_wait, packets, bytes| {
            busy_poll.last_wait_long = long_wait;
            busy_poll.record_read(packets, bytes);
            busy_poll.is_traffic_sparse()
        };
        assert!(is_sparse(true, 1, 100));
        assert!(!is_sparse(true, 2, 200), "two packets");
        assert!(!is_sparse(true, 1, 60_000), "a burst");
        assert!(
            !is_sparse(false, 1, 100),
            "a packet that was already queued"
        );
    }

    #[test]
    fn spin_times_out_when_idle_and_detects_readiness() {
        use nix::poll::PollFlags;
        use nix::sys::eventfd::{EfdFlags, EventFd};
        use std::os::fd::AsFd;

        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).expect("an event");
        let mut sources = [PollFd::new(event.as_fd(), PollFlags::POLLIN)];
        assert_eq!(spin(&mut sources, Instant::now()), Ok(false));
        event.write(1).expect("eventfd write");
        assert_eq!(spin(&mut sources, Instant::now()), Ok(true));
        assert_eq!(BusyPoll::new().wait(&mut sources, false), Ok(true));
    }
}
