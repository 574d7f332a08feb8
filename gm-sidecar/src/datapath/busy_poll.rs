//! How long a packet thread looks for more before it sleeps.
//!
//! To wake a sleeping thread, and often its processor, costs more than to open a burst of packets. In a steady flow the
//! next packet comes sooner than that, so a thread that found nothing looks for a moment longer. It gives way to every
//! other thread meanwhile, and only a small part of its time may go into looking in vain: no traffic costs nothing.
//!
//! Where the kernel hands over packet by packet (IP protocol 50), a thread that is always there for the next one gets each
//! alone: the sender pays for a wake-up each time, and nothing can be joined on its way to the application. In a dense flow
//! it sleeps for a moment instead, as network cards hold back their interrupts.

use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollTimeout, poll};

/// How long a thread looks. Longer takes time from the applications where processors are few: with 200 µs on two
/// processors, one stream of TCP was a fifth slower than with 60 µs.
const LOOK: Duration = Duration::from_micros(60);
/// Of a thread's time, at most one part in so many is spent on looking in vain.
const SHARE: u32 = 16;
/// What is saved of that while there is nothing to look for.
const MOST_SAVED: Duration = Duration::from_millis(5);

/// Arrivals in a [`PERIOD`] that make a flow dense. A request and its answer never do, nor do bursts that the kernel joined.
const DENSE: u32 = 32;
const PERIOD: Duration = Duration::from_millis(1);
/// How long the packets of a dense flow gather.
const GATHER: Duration = Duration::from_micros(50);
/// What the kernel may add to that, in nanoseconds; 50,000 unless asked otherwise.
const TIMER_SLACK: libc::c_ulong = 1_000;

/// Packets that come one by one, as questions and answers do, are at least so far apart.
const APART: Duration = Duration::from_micros(30);
/// Octets at most that are one packet and not several that the kernel joined.
const ONE_PACKET: u64 = 2048;

/// How long memory for a stream's packets is kept after the last packet, in milliseconds.
const REST: u16 = 1000;

/// How densely packets arrive.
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

    /// Takes note of what arrived since the last call.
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

/// The time a thread may still spend on looking in vain.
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

    /// Whether the wait that begins now begins with a look.
    fn allows_a_look(&mut self, now: Instant) -> bool {
        let earned = now.saturating_duration_since(self.since) / SHARE;
        self.left = self.left.saturating_add(earned).min(MOST_SAVED);
        self.since = now;
        self.left >= LOOK
    }

    /// Takes note of a look that found nothing.
    fn spend(&mut self, looked: Duration) {
        self.left = self.left.saturating_sub(looked);
    }
}

/// One thread's way to wait.
#[derive(Debug)]
pub(super) struct BusyPoll {
    budget: Budget,
    density: Density,
    /// Something waited already when the thread last turned to wait.
    behind: bool,
    /// The thread last found one packet and no more.
    single: bool,
    /// The last wait was a long one.
    apart: bool,
    /// With one processor, looking only keeps others from working.
    alone: bool,
}

impl BusyPoll {
    /// For the thread that calls.
    pub(super) fn new() -> Self {
        // With the ordinary slack packets gather for twice as long, which costs latency and nothing else.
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

    /// Takes note of what the thread found when it last looked: datagrams, or bursts that the kernel joined; and whether it
    /// left some where they were.
    pub(super) fn found(&mut self, now: Instant, arrivals: u32, more: bool) {
        self.density.count(now, arrivals);
        self.behind = more;
    }

    /// Takes note of how many packets, or bursts that the kernel joined, the last wait brought, and of their octets.
    pub(super) fn brought(&mut self, packets: u32, octets: u64) {
        self.single = packets == 1 && octets <= ONE_PACKET;
    }

    /// Whether packets come one by one. Then each is best sent on before the thread looks for another: there is none.
    pub(super) fn one_by_one(&self) -> bool {
        self.single && self.apart
    }

    /// Waits until one of `sources` is ready. A thread that holds memory for a stream waits no longer than [`REST`], and gives
    /// the memory back when the answer is `false`.
    /// Errors: The kernel's answer; an interrupted wait is a wait that ended.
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

/// Looks at least once, however late it is.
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

    /// Of `waits`, one in each 100 µs, how many begin with a look when none finds anything.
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
        assert!(LOOK * looks <= most, "{looks} looks");
        assert!(LOOK * (looks + 2) > most - MOST_SAVED, "{looks} looks");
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
            "answers, bursts"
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
        assert!(!one_by_one(false, 1, 100), "one that waited already");
    }

    #[test]
    fn nothing_to_find_ends_in_sleep_and_something_is_seen() {
        use nix::poll::PollFlags;
        use nix::sys::eventfd::{EfdFlags, EventFd};
        use std::os::fd::AsFd;

        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).expect("an event");
        let mut sources = [PollFd::new(event.as_fd(), PollFlags::POLLIN)];
        assert_eq!(look(&mut sources, Instant::now()), Ok(false));
        event.write(1).expect("room");
        assert_eq!(look(&mut sources, Instant::now()), Ok(true));
        assert_eq!(BusyPoll::new().wait(&mut sources, false), Ok(true));
    }
}
