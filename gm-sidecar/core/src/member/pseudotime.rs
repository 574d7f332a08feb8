//! The member's estimate of the group's pseudotime: a counter of milliseconds that the key server
//! keeps and states in every message.
//!
//! A registration sets the estimate, and a rekey moves it forward: no less time has passed than the message says. That
//! more has passed says nothing by itself. The message may have been on its way, may be one of the copies that a key
//! server sends of it, or may have been held back by somebody; or our estimate is early. So a key server is asked, and
//! what it answers counts when the answer took no longer than [`PATIENCE`]. Whoever delays or withholds datagrams can
//! therefore put a member wrong by half of that at most.
//!
//! The difference is taken for the message's age until then, and the relative times in it are counted from when it was
//! made: a repeated rekey that arrives late still takes effect at the same instant everywhere.

use std::time::{Duration, Instant};

use crate::data_plane::Pseudotime;

/// Messages take this long at times: nothing is wrong.
const ON_THE_WAY: Duration = Duration::from_millis(250);

/// An answer that took longer says too little.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// How wrong an estimate was, and with it every instant that was counted from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Correction {
    /// What it says comes later by this.
    Later(Duration),
    /// What it says comes earlier by this.
    Earlier(Duration),
}

impl Correction {
    /// Moves an instant that is still to come.
    pub(super) fn apply(self, at: &mut Instant, now: Instant) {
        if *at > now {
            *at = match self {
                Self::Later(by) => *at + by,
                Self::Earlier(by) => at.checked_sub(by).map_or(now, |at| at.max(now)),
            };
        }
    }
}

/// The estimate, if there is one.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Estimate {
    known: Option<Pseudotime>,
}

impl Estimate {
    /// What the packet path needs.
    pub(super) fn get(&self) -> Option<Pseudotime> {
        self.known
    }

    /// Takes over the pseudotime of a registration.
    pub(super) fn set(&mut self, now: Instant, milliseconds: u64) {
        self.known = Some(Pseudotime {
            at: now,
            milliseconds,
        });
    }

    /// Takes in the pseudotime of a rekey. Answers how old the message is if our estimate is right.
    pub(super) fn advance(&mut self, now: Instant, milliseconds: u64) -> Duration {
        let ours = self.known.map(|estimate| estimate.milliseconds_at(now));
        match ours.and_then(|ours| ours.checked_sub(milliseconds)) {
            Some(behind) => Duration::from_millis(behind),
            None => {
                self.set(now, milliseconds);
                Duration::ZERO
            }
        }
    }

    /// Takes in what a key server answered to a question that was sent at `asked`; `None` when nothing changed by it.
    pub(super) fn correct(
        &mut self,
        asked: Instant,
        now: Instant,
        milliseconds: u64,
    ) -> Option<Correction> {
        let took = now.saturating_duration_since(asked);
        let ours = self.known?.milliseconds_at(now);
        // The answer was given at any moment since we asked.
        let half = u64::try_from(took.as_millis() / 2).ok()?;
        let theirs = milliseconds.saturating_add(half);
        if took > PATIENCE || ours.abs_diff(theirs) <= half {
            return None;
        }
        self.set(now, theirs);
        let apart = Duration::from_millis(ours.abs_diff(theirs));
        Some(if ours > theirs {
            Correction::Later(apart)
        } else {
            Correction::Earlier(apart)
        })
    }
}

/// Whether a message of this age gives reason to ask what the time is.
pub(super) fn is_doubtful(age: Duration) -> bool {
    age > ON_THE_WAY
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(estimate: &Estimate, now: Instant) -> Option<u64> {
        estimate.get().map(|value| value.milliseconds_at(now))
    }

    #[test]
    fn rekeys_move_the_estimate_forward_only_and_tell_their_age() {
        let start = Instant::now();
        let mut estimate = Estimate::default();
        assert_eq!(estimate.advance(start, 5_000), Duration::ZERO);
        let later = start + Duration::from_secs(10);
        // Our estimate is 15 000 by now.
        assert_eq!(estimate.advance(later, 12_000), Duration::from_secs(3));
        assert_eq!(at(&estimate, later), Some(15_000));
        assert_eq!(estimate.advance(later, 15_500), Duration::ZERO);
        assert_eq!(at(&estimate, later), Some(15_500));
        estimate.set(later, 100);
        assert_eq!(at(&estimate, later), Some(100));
    }

    #[test]
    fn an_answer_sets_the_estimate_either_way_and_a_slow_one_does_not() {
        let start = Instant::now();
        let after = |milliseconds: u64| start + Duration::from_millis(milliseconds);
        let mut estimate = Estimate::default();
        estimate.set(start, 20_000);
        let early = estimate.correct(start, after(100), 15_050);
        assert_eq!(early, Some(Correction::Later(Duration::from_secs(5))));
        assert_eq!(at(&estimate, after(100)), Some(15_100));
        let late = estimate.correct(after(100), after(200), 18_000);
        let by = Duration::from_millis(2_850);
        assert_eq!(late, Some(Correction::Earlier(by)));
        assert_eq!(at(&estimate, after(200)), Some(18_050));
        assert_eq!(estimate.correct(after(200), after(1_201), 10_000), None);
        // As good as right.
        assert_eq!(estimate.correct(after(200), after(400), 18_100), None);
        assert_eq!(at(&estimate, after(200)), Some(18_050));
    }
}
