//! Busy polling and receive coalescing for the packet threads.
//!
//! Waking a sleeping thread (and often its CPU) costs more than decrypting a batch of packets. In a
//! steady flow, the next packet arrives sooner than a thread could wake up. A thread therefore
//! busy-polls briefly before it sleeps, but only while its waits are short and no other process
//! wants the CPU. A time budget limits polls that find nothing. An idle thread uses no CPU.
//!
//! The kernel delivers raw ESP (IP protocol 50) one packet at a time. Reading each packet
//! immediately would need one wakeup per packet, which slows the sender. It would also prevent
//! merging segments into GSO batches. At high packet rates, the thread therefore sleeps briefly
//! between reads, like interrupt coalescing in a NIC.

use std::thread;
use std::time::{Duration, Instant};

use nix::poll::PollTimeout;

/// How long a thread busy-polls before it sleeps. Longer polling starves applications on small
/// hosts: with two CPUs, one TCP stream was 20% slower at 200 µs than at 60 µs.
const BUSY_POLL_DURATION: Duration = Duration::from_micros(60);
/// Divisor that limits wasted CPU time. A thread spends at most 1/16 of its time on busy polls that
/// find no packet.
const POLL_BUDGET_DIVISOR: u32 = 16;
/// Maximum busy-poll budget that an idle thread can accumulate.
const MAX_POLL_BUDGET: Duration = Duration::from_millis(5);

/// Threshold for receive coalescing, in packets per [`PACKET_RATE_INTERVAL`]. Once traffic reaches
/// this rate, a receive thread sleeps between reads to collect larger batches.
///
/// Request/response traffic stays below this rate. So does traffic that uses GRO, because a GRO
/// batch counts as one packet.
const COALESCING_RATE_THRESHOLD: u32 = 32;
const PACKET_RATE_INTERVAL: Duration = Duration::from_millis(1);
/// How long the thread sleeps at high packet rates to let packets accumulate.
const RECEIVE_COALESCING_DELAY: Duration = Duration::from_micros(50);
/// Timer slack of the packet threads, in nanoseconds. The kernel's default is 50,000.
const TIMER_SLACK_NS: libc::c_ulong = 1_000;

/// Threshold for sparse traffic, such as requests and responses. If packets arrive at least this
/// far apart, batching does not help. The thread then forwards each packet as soon as it is read.
const SPARSE_TRAFFIC_MIN_GAP: Duration = Duration::from_micros(30);
/// Largest read, in bytes, that counts as a single packet rather than a GSO or GRO batch.
const MAX_SINGLE_PACKET_LEN: u64 = 2048;

/// Threshold for detecting CPU contention: a busy poll that takes this long was preempted.
///
/// The thread then stops busy polling for a while. On a contended CPU, sleeping gives lower
/// latency, because the kernel wakes a sleeping thread immediately.
const CPU_CONTENTION_THRESHOLD: Duration = Duration::from_millis(1);
const CPU_CONTENTION_BACKOFF_FACTOR: u32 = 32;
const MAX_CPU_CONTENTION_BACKOFF: Duration = Duration::from_secs(1);

/// Longest gap between packets, including wakeup latency, at which busy polling is worthwhile.
const STEADY_TRAFFIC_MAX_GAP: Duration = Duration::from_micros(300);
/// Threshold for busy polling. A thread counts the packets that arrive in quick succession, and
/// starts to busy-poll when the count reaches this value. Each long gap between packets reduces the
/// count by this value.
const MIN_SHORT_WAITS_TO_BUSY_POLL: u32 = 8;

/// Statistics about the packets that a thread read after one wakeup.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchStats {
    /// Number of packets. A GSO or GRO batch counts as one.
    pub(super) reads: u32,
    pub(super) bytes: u64,
    /// Whether further packets are queued.
    pub(super) more: bool,
}

impl std::ops::AddAssign for BatchStats {
    fn add_assign(&mut self, other: Self) {
        self.reads += other.reads;
        self.bytes += other.bytes;
        self.more |= other.more;
    }
}

/// Estimator of the packet arrival rate.
#[derive(Debug)]
struct ArrivalRate {
    window_start: Instant,
    arrivals: u32,
    is_high: bool,
}

impl ArrivalRate {
    fn new(now: Instant) -> Self {
        Self { window_start: now, arrivals: 0, is_high: false }
    }

    /// Updates the rate estimate with the number of packets received since the last call.
    fn record_arrivals(&mut self, now: Instant, arrivals: u32) {
        self.arrivals = self.arrivals.saturating_add(arrivals);
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= PACKET_RATE_INTERVAL {
            let windows = u32::try_from(elapsed.as_micros() / PACKET_RATE_INTERVAL.as_micros())
                .unwrap_or(u32::MAX);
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
        Self { remaining: MAX_POLL_BUDGET, refilled_at: now }
    }

    /// Refills the busy-poll time budget. Returns whether it covers one `BUSY_POLL_DURATION`.
    fn refill_and_check_budget(&mut self, now: Instant) -> bool {
        let earned = now.saturating_duration_since(self.refilled_at) / POLL_BUDGET_DIVISOR;
        self.remaining = self.remaining.saturating_add(earned).min(MAX_POLL_BUDGET);
        self.refilled_at = now;
        self.remaining >= BUSY_POLL_DURATION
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
    /// A score for how steadily packets arrive. A high score enables busy polling.
    ///
    /// The score rises by 1 if the thread waits less than `STEADY_TRAFFIC_MAX_GAP` for a packet.
    /// After a longer wait, it falls by `MIN_SHORT_WAITS_TO_BUSY_POLL`.
    short_waits: u32,
    paused_until: Instant,
}

impl BusyPoll {
    /// Creates the wait strategy for the calling thread and lowers that thread's timer slack.
    pub(super) fn new() -> Self {
        // With the default timer slack, the short sleeps between reads take twice as long, so
        // reduce the slack. Ignore a failure, because its only effect is higher latency.
        let _ = nix::sys::prctl::set_timerslack(TIMER_SLACK_NS);
        let now = Instant::now();
        Self {
            budget: PollBudget::new(now),
            rate: ArrivalRate::new(now),
            backlogged: false,
            short_waits: 0,
            paused_until: now,
            last_read_single: false,
            last_wait_long: false,
            single_cpu: thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1),
        }
    }

    /// Updates the traffic estimate after a batch of reads. `batch` covers both the TUN device and
    /// the sockets. `arrivals` counts only the packets from the sockets.
    pub(super) fn record_batch(&mut self, now: Instant, arrivals: u32, batch: BatchStats) {
        // At a high receive rate, the thread sleeps between reads to batch packets. Sleeping would
        // delay request/response traffic for no gain. Such traffic flows in both directions, so
        // exclude it from the rate by subtracting sent packets from received packets.
        self.rate.arrivals = self.rate.arrivals.saturating_sub(batch.reads - arrivals);
        self.rate.record_arrivals(now, arrivals);
        self.backlogged = batch.more;
        self.last_read_single = batch.reads == 1 && batch.bytes <= MAX_SINGLE_PACKET_LEN;
    }

    /// Returns whether packets are arriving one at a time. If so, the caller should forward each
    /// packet immediately instead of trying to read a batch.
    pub(super) fn is_traffic_sparse(&self) -> bool {
        self.last_read_single && self.last_wait_long
    }

    /// Waits until `poll` reports a ready file descriptor. Returns the number of ready descriptors,
    /// or 0 on timeout.
    pub(super) fn wait(
        &mut self,
        is_high_load: bool,
        timeout: PollTimeout,
        mut poll: impl FnMut(PollTimeout) -> usize,
    ) -> usize {
        self.last_wait_long = false;
        if timeout == PollTimeout::ZERO {
            return poll(timeout);
        }
        if self.rate.is_high && !self.backlogged {
            thread::sleep(RECEIVE_COALESCING_DELAY);
            if let ready @ 1.. = poll(PollTimeout::ZERO) {
                return ready;
            }
            self.rate.is_high = false;
        }
        let start = Instant::now();
        let mut ready = 0;
        if self.should_busy_poll(is_high_load, start) {
            ready = busy_poll_until_ready(&mut poll, start);
            self.record_busy_poll(start, start.elapsed(), ready > 0);
        }
        if ready == 0 {
            ready = poll(timeout);
        }
        self.record_wait(start.elapsed());
        ready
    }

    fn should_busy_poll(&mut self, is_high_load: bool, now: Instant) -> bool {
        (is_high_load || self.short_waits >= MIN_SHORT_WAITS_TO_BUSY_POLL)
            && !self.single_cpu
            && now >= self.paused_until
            && self.budget.refill_and_check_budget(now)
    }

    fn record_busy_poll(&mut self, start: Instant, elapsed: Duration, found: bool) {
        if elapsed >= CPU_CONTENTION_THRESHOLD {
            self.paused_until = start
                + elapsed
                    .saturating_mul(CPU_CONTENTION_BACKOFF_FACTOR)
                    .min(MAX_CPU_CONTENTION_BACKOFF);
        }
        if !found {
            self.budget.deduct_poll_time(elapsed);
        }
    }

    fn record_wait(&mut self, elapsed: Duration) {
        self.last_wait_long = elapsed >= SPARSE_TRAFFIC_MIN_GAP;
        self.short_waits = if elapsed < STEADY_TRAFFIC_MAX_GAP {
            (self.short_waits + 1).min(4 * MIN_SHORT_WAITS_TO_BUSY_POLL)
        } else {
            self.short_waits.saturating_sub(MIN_SHORT_WAITS_TO_BUSY_POLL)
        };
    }
}

/// Busy-polls until a descriptor is ready or `BUSY_POLL_DURATION` has passed since `start`.
fn busy_poll_until_ready(mut poll: impl FnMut(PollTimeout) -> usize, start: Instant) -> usize {
    loop {
        let ready = poll(PollTimeout::ZERO);
        if ready > 0 || start.elapsed() >= BUSY_POLL_DURATION {
            return ready;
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
                let spun = budget.refill_and_check_budget(from + STEP * wait);
                if spun {
                    budget.deduct_poll_time(BUSY_POLL_DURATION);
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
        assert!((0..1000).all(|wait| budget.refill_and_check_budget(start + STEP * wait)));
    }

    #[test]
    fn unsuccessful_polling_stays_within_budget() {
        let start = Instant::now();
        let mut budget = PollBudget::new(start);
        let spins = count_unsuccessful_spins(&mut budget, start, 10_000);
        let limit = STEP * 10_000 / POLL_BUDGET_DIVISOR + MAX_POLL_BUDGET;
        assert!(BUSY_POLL_DURATION * spins <= limit, "{spins} spins");
        assert!(BUSY_POLL_DURATION * (spins + 2) > limit - MAX_POLL_BUDGET, "{spins} spins");
    }

    #[test]
    fn budget_refills_up_to_the_maximum() {
        let start = Instant::now();
        let mut budget = PollBudget::new(start);
        count_unsuccessful_spins(&mut budget, start, 10_000);
        let later = start + Duration::from_secs(60);
        assert!(budget.refill_and_check_budget(later));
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
            busy_poll.record_batch(
                Instant::now(),
                0,
                BatchStats { reads: packets, bytes, more: false },
            );
            busy_poll.is_traffic_sparse()
        };
        assert!(is_sparse(true, 1, 100));
        assert!(!is_sparse(true, 2, 200), "two packets");
        assert!(!is_sparse(true, 1, 60_000), "a burst");
        assert!(!is_sparse(false, 1, 100), "a packet that was already queued");
    }

    #[test]
    fn thread_that_is_idle_or_has_one_cpu_does_not_busy_poll() {
        let polls = |is_high_load, single_cpu| {
            let mut timeouts = Vec::new();
            BusyPoll { single_cpu, ..BusyPoll::new() }.wait(
                is_high_load,
                PollTimeout::NONE,
                |timeout| {
                    timeouts.push(timeout);
                    0
                },
            );
            assert_eq!(timeouts.pop(), Some(PollTimeout::NONE));
            timeouts.len()
        };
        assert!(polls(true, false) > 0);
        assert_eq!([polls(false, false), polls(true, true)], [0, 0]);
    }

    #[test]
    fn thread_busy_polls_only_between_back_to_back_requests_on_a_free_cpu() {
        let mut busy_poll = BusyPoll { single_cpu: false, ..BusyPoll::new() };
        let now = Instant::now();
        for wait in [STEP, STEP * 9].repeat(100) {
            busy_poll.record_wait(wait);
            assert!(!busy_poll.should_busy_poll(false, now), "1,000 requests a second");
        }
        (0..10).for_each(|_| busy_poll.record_wait(STEP));
        assert!(busy_poll.should_busy_poll(false, now));
        busy_poll.record_busy_poll(now, Duration::from_millis(3), true);
        assert!(!busy_poll.should_busy_poll(true, now + Duration::from_millis(50)));
        assert!(busy_poll.should_busy_poll(false, now + MAX_CPU_CONTENTION_BACKOFF));
    }
}
