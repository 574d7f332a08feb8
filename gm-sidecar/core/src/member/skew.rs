//! Detects pseudotime skew from authenticated packets that arrive outside the time window.
//!
//! Such packets may also be replays or come from a single skewed sender, so they first trigger only
//! a rate-limited query to a key server. If rejected packets outnumber accepted packets for several
//! seconds, the local estimate is wrong and the member re-registers to reset it.

/// Number of one-second samples with rejected packets before skew is reported.
const LOOKS: u8 = 3;

/// Minimum number of one-second samples between pseudotime queries, so that one skewed sender
/// cannot make all members query constantly.
const PAUSE: u8 = 60;

/// The extent of pseudotime skew, as inferred from rejected packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Skew {
    None,
    /// The local pseudotime differs from that of at least one sender.
    Some,
    /// The local pseudotime differs from that of most senders.
    Most,
}

/// Detects pseudotime skew by comparing successive samples of the packet counters.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SkewWatch {
    refused: u64,
    accepted: u64,
    in_a_row: u8,
    /// Number of samples with rejected packets since skew was last reported.
    some: u8,
    pause: u8,
}

impl SkewWatch {
    /// Returns whether the rate limit allows a pseudotime query now. If so, starts the cooldown.
    pub(super) fn may_ask(&mut self) -> bool {
        let may = self.pause == 0;
        if may {
            self.pause = PAUSE;
        }
        may
    }

    /// Samples the cumulative counts of packets rejected by the time window and of accepted
    /// packets. Restarts detection after reporting skew.
    pub(super) fn look(&mut self, refused: u64, accepted: u64) -> Skew {
        let (more_refused, more_accepted) = (
            refused.saturating_sub(self.refused),
            accepted.saturating_sub(self.accepted),
        );
        (self.refused, self.accepted) = (refused, accepted);
        self.pause = self.pause.saturating_sub(1);
        if more_refused > 0 {
            self.some = self.some.saturating_add(1);
        }
        if more_refused > more_accepted {
            self.in_a_row += 1;
        } else if more_accepted > 0 {
            self.in_a_row = 0;
        }
        let most = self.in_a_row >= LOOKS;
        if !most && (self.some < LOOKS || self.pause > 0) {
            return Skew::None;
        }
        (self.some, self.pause) = (0, PAUSE);
        if most {
            self.in_a_row = 0;
            return Skew::Most;
        }
        Skew::Some
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_takes_three_looks_with_more_refused_than_accepted() {
        let mut watch = SkewWatch::default();
        assert_eq!(watch.look(5, 0), Skew::None);
        assert_eq!(watch.look(9, 1), Skew::None);
        assert_eq!(watch.look(12, 1), Skew::Most);
        // Detection restarts after a report.
        assert_eq!(watch.look(15, 1), Skew::None);
    }

    #[test]
    fn one_wrong_sender_among_others_is_worth_a_question_a_minute_and_silence_says_nothing() {
        let mut watch = SkewWatch::default();
        let looks = (1..=130).map(|second| watch.look(second, second * 3));
        let told: Vec<usize> = looks
            .enumerate()
            .filter(|(_, skew)| *skew != Skew::None)
            .inspect(|(_, skew)| assert_eq!(*skew, Skew::Some))
            .map(|(look, _)| look)
            .collect();
        assert_eq!(told, [2, 62, 122]);
        let mut watch = SkewWatch::default();
        assert_eq!(watch.look(1, 0), Skew::None);
        assert_eq!(watch.look(1, 0), Skew::None);
        assert_eq!(watch.look(2, 0), Skew::None);
        assert_eq!(watch.look(3, 0), Skew::Most);
    }
}
