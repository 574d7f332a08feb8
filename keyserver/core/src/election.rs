//! Decides who may lead after a start, and whether a new primary may keep the keys (ADR 16).
//!
//! Raft assumes that nodes never lose log entries. Restoring a disk snapshot breaks that, and a
//! node cannot detect it by itself. A node is a *witness* once it has synchronised with a working
//! primary since it started.

use std::collections::{BTreeMap, BTreeSet};

/// The responses to a node's last vote requests.
#[derive(Debug, Default)]
pub struct Election {
    term: u64,
    votes: BTreeMap<u64, Vote>,
    /// ID and term of a leader that replicated its whole log and handed over to this node.
    transfer: Option<(u64, u64)>,
}

/// The default stands for a request that failed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Vote {
    pub granted: bool,
    pub is_witness: bool,
}

pub struct Candidate {
    pub id: u64,
    pub term: u64,
    pub is_witness: bool,
    /// One set, or two while the membership changes.
    pub voters: Vec<BTreeSet<u64>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// The candidate has every committed entry.
    KeepKeys,
    /// Its counters may have gone back, so the old keys could repeat nonces.
    #[default]
    ReplaceKeys,
}

impl Election {
    pub fn record_vote(&mut self, term: u64, voter: u64, vote: Vote) {
        if term > self.term {
            self.term = term;
            self.votes.clear();
        }
        if term == self.term {
            self.votes.insert(voter, vote);
        }
    }

    pub fn record_transfer(&mut self, leader: u64, term: u64) {
        self.transfer = Some((leader, term));
    }

    /// Keeps the keys if every possible majority has a witness that supports the candidate, or if
    /// a witness handed over to it. Returns `None` while a missing vote could change the result.
    pub fn verdict(&self, candidate: &Candidate) -> Option<Verdict> {
        let supports = |id: &u64| self.vote(candidate, *id).map(|it| it.granted && it.is_witness);
        let overlaps_every_majority = |voters: &BTreeSet<u64>| {
            2 * voters.iter().filter(|id| supports(id) == Some(true)).count() >= voters.len()
        };
        let was_handed_over = self.transfer.is_some_and(|(from, term)| {
            term.checked_add(1) == Some(candidate.term) && supports(&from) == Some(true)
        });
        if was_handed_over || candidate.voters.iter().all(overlaps_every_majority) {
            return Some(Verdict::KeepKeys);
        }
        let mut voters = candidate.voters.iter().flatten();
        voters.all(|id| supports(id).is_some()).then_some(Verdict::ReplaceKeys)
    }

    /// Returns whether the candidate should not win with the votes so far. It would have to replace
    /// the keys, although the voters that are silent or have refused may be enough witnesses for a
    /// later election.
    pub fn should_wait_for_witnesses(&self, candidate: &Candidate) -> bool {
        let may_be_witness = |id: &&u64| {
            let vote = self.vote(candidate, **id);
            vote.is_none_or(|vote| vote.is_witness || !vote.granted)
        };
        let may_have_enough = |voters: &BTreeSet<u64>| {
            2 * voters.iter().filter(may_be_witness).count() >= voters.len()
        };
        self.verdict(candidate) != Some(Verdict::KeepKeys)
            && candidate.voters.iter().all(may_have_enough)
    }

    /// Decides for a leader that regained its quorum and asked the voters whether they follow it.
    ///
    /// Returns `None` unless a majority does. The leader must then ask again, because slow voters
    /// are no reason to replace the keys. It cannot wait for a minority, which may never respond.
    pub fn confirmation(&self, leader: &Candidate) -> Option<Verdict> {
        let follows = |id: &&u64| self.vote(leader, **id).is_some_and(|it| it.granted);
        let has_majority =
            |voters: &BTreeSet<u64>| 2 * voters.iter().filter(follows).count() > voters.len();
        let is_confirmed = leader.voters.iter().all(has_majority);
        is_confirmed.then(|| self.verdict(leader).unwrap_or_default())
    }

    fn vote(&self, candidate: &Candidate, voter: u64) -> Option<Vote> {
        if voter == candidate.id {
            return Some(Vote { granted: true, is_witness: candidate.is_witness });
        }
        let vote = self.votes.get(&voter).copied();
        vote.filter(|_| self.term == candidate.term)
    }
}

/// A peer's response to the pre-vote of a node that has just started, by rising cause to wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PreVote {
    #[default]
    Granted,
    Refused,
    Silent,
    HasNewerLog,
}

/// Keeps restored nodes from electing a leader while another node may have newer entries.
#[derive(Debug, Default)]
pub struct LogComparison {
    granted: usize,
    worst_voter: PreVote,
    worst_node: PreVote,
}

impl LogComparison {
    pub fn record(&mut self, response: PreVote, is_voter: bool) {
        self.worst_node = self.worst_node.max(response);
        if is_voter {
            self.worst_voter = self.worst_voter.max(response);
            self.granted += usize::from(response == PreVote::Granted);
        }
    }

    /// Returns whether to start an election. `has_waited_for` returns whether the timeout for a
    /// voter that is silent, or that has a newer log and should win itself, has expired.
    pub fn may_stand(&self, voters: usize, has_waited_for: impl Fn(PreVote) -> bool) -> bool {
        2 * (self.granted + 1) > voters
            && (self.worst_voter < PreVote::Silent || has_waited_for(self.worst_voter))
    }

    /// Returns whether another node may have entries of terms that this node has forgotten.
    pub fn needs_unused_term(&self) -> bool {
        self.worst_node >= PreVote::Silent
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{KeepKeys, ReplaceKeys};
    use super::*;

    const WITNESS: Vote = Vote { granted: true, is_witness: true };

    fn candidate(is_witness: bool, voters: &[&[u64]]) -> Candidate {
        Candidate {
            id: 0,
            term: 5,
            is_witness,
            voters: voters.iter().map(|it| it.iter().copied().collect()).collect(),
        }
    }

    #[test]
    fn keys_are_kept_exactly_if_no_majority_lacks_a_supporting_witness() {
        for size in 1..=5_u64 {
            for witnesses in 0..1_u32 << size {
                let mut election = Election::default();
                for id in 1..size {
                    election.record_vote(
                        5,
                        id,
                        Vote { granted: true, is_witness: witnesses >> id & 1 == 1 },
                    );
                }
                let mut majorities =
                    (0..1_u32 << size).filter(|it| 2 * u64::from(it.count_ones()) > size);
                let expected =
                    if majorities.all(|it| it & witnesses != 0) { KeepKeys } else { ReplaceKeys };
                assert_eq!(
                    election
                        .verdict(&candidate(witnesses & 1 == 1, &[&(0..size).collect::<Vec<_>>()])),
                    Some(expected)
                );
            }
        }
    }

    #[test]
    fn a_candidate_waits_only_while_a_later_election_could_keep_the_keys() {
        let restarted = Vote { is_witness: false, ..WITNESS };
        for (is_witness, votes, expected) in [
            (true, &[WITNESS][..], false),
            (true, &[restarted], true),
            (true, &[restarted, Vote::default()], true),
            (true, &[restarted, WITNESS], false),
            (true, &[restarted, restarted], false),
            (false, &[WITNESS], true),
            (false, &[restarted], false),
        ] {
            let mut election = Election::default();
            for (voter, vote) in (1..).zip(votes) {
                election.record_vote(5, voter, *vote);
            }
            let waits = election.should_wait_for_witnesses(&candidate(is_witness, &[&[0, 1, 2]]));
            assert_eq!(waits, expected, "{is_witness} {votes:?}");
        }
    }

    #[test]
    fn refusals_and_votes_of_other_terms_do_not_count() {
        let mut election = Election::default();
        let candidate = candidate(true, &[&[0, 1, 2]]);
        election.record_vote(4, 1, WITNESS);
        assert_eq!(election.verdict(&candidate), None);
        election.record_vote(5, 2, Vote { granted: false, ..WITNESS });
        election.record_vote(4, 1, WITNESS);
        assert_eq!(election.verdict(&candidate), None);
        election.record_vote(5, 1, Vote::default());
        assert_eq!(election.verdict(&candidate), Some(ReplaceKeys));
    }

    #[test]
    fn a_leader_that_regains_its_quorum_decides_only_when_a_majority_follows_it() {
        let mut election = Election::default();
        let leader = candidate(true, &[&[0, 1, 2]]);
        assert_eq!(election.confirmation(&leader), None);
        for (granted, is_witness, expected) in
            [(false, true, None), (true, false, Some(ReplaceKeys)), (true, true, Some(KeepKeys))]
        {
            election.record_vote(5, 1, Vote { granted, is_witness });
            assert_eq!(election.confirmation(&leader), expected);
        }
        let changing = candidate(true, &[&[0, 1, 2], &[0, 3, 4]]);
        assert_eq!(election.confirmation(&changing), None);
    }

    #[test]
    fn a_membership_change_needs_witnesses_in_both_sets() {
        let mut election = Election::default();
        let candidate = candidate(true, &[&[0, 1, 2], &[0, 3, 4]]);
        election.record_vote(5, 1, WITNESS);
        assert_eq!(election.verdict(&candidate), None);
        election.record_vote(5, 3, WITNESS);
        assert_eq!(election.verdict(&candidate), Some(KeepKeys));
    }

    #[test]
    fn only_a_transfer_by_a_witness_in_the_term_before_counts() {
        for (term, is_witness, expected) in
            [(4, true, Some(KeepKeys)), (3, true, None), (4, false, None)]
        {
            let mut election = Election::default();
            election.record_transfer(1, term);
            election.record_vote(5, 1, Vote { is_witness, ..WITNESS });
            assert_eq!(election.verdict(&candidate(false, &[&[0, 1, 2]])), expected);
        }
    }

    #[test]
    fn a_node_waits_for_voters_and_raises_its_term_for_learners_too() {
        for response in [PreVote::Silent, PreVote::HasNewerLog] {
            for is_voter in [false, true] {
                let mut logs = LogComparison::default();
                assert!(!logs.may_stand(3, |_| true));
                logs.record(PreVote::Granted, true);
                assert!(logs.may_stand(3, |_| false) && !logs.needs_unused_term());
                logs.record(response, is_voter);
                assert_eq!(logs.may_stand(3, |_| false), !is_voter);
                assert!(logs.may_stand(3, |it| it == response) && logs.needs_unused_term());
            }
        }
    }
}
