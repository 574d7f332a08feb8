//! Passes Raft's vote responses to [`Election`].

use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use keyserver_core::election::{Candidate, Election, Vote};
use openraft::raft::VoteResponse;
use runtime::lock;
use tokio::sync::watch;

use crate::raft_types::Types;

/// Time for which a candidate loses elections that it could win only by replacing the keys, as a
/// multiple of the maximum election timeout.
const WITNESS_TIMEOUT_FACTOR: u32 = 10;

type DescribeCandidate = Box<dyn Fn(u64) -> Candidate + Send + Sync>;

/// The votes of this node's last election.
pub struct VoteTracker {
    pub(super) election: watch::Sender<Election>,
    /// Set once Raft has started, because it knows the voters.
    describe_candidate: OnceLock<DescribeCandidate>,
    election_timeout: Duration,
    /// The first and the last time that a vote was withheld from Raft, in one series of elections.
    withheld: Mutex<Option<(Instant, Instant)>>,
}

impl VoteTracker {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self {
            election: watch::Sender::default(),
            describe_candidate: OnceLock::new(),
            election_timeout,
            withheld: Mutex::default(),
        }
    }

    pub(super) fn set_candidate(&self, describe: DescribeCandidate) {
        self.describe_candidate.get_or_init(|| describe);
    }

    /// Returns whether Raft may count a vote that was granted in `term`. Waits until `deadline` for
    /// the other votes, so that a slow witness does not cause a key reset.
    pub(super) async fn may_count_vote(&self, term: u64, deadline: Instant) -> bool {
        let mut election = self.election.subscribe();
        let is_decided = |election: &Election| {
            self.describe_candidate
                .get()
                .is_some_and(|describe| !election.should_wait_for_witnesses(&describe(term)))
        };
        let decided = tokio::time::timeout_at(deadline.into(), election.wait_for(is_decided));
        let is_decided = decided.await.is_ok();
        let now = runtime::clock::now();
        let timeout = self.election_timeout * WITNESS_TIMEOUT_FACTOR;
        let mut withheld = lock(&self.withheld);
        if is_decided {
            *withheld = None;
            return true;
        }
        let same_series = withheld.filter(|(_, last)| now < *last + timeout);
        let first = same_series.map_or(now, |(first, _)| first);
        *withheld = Some((first, now));
        now >= first + timeout
    }
}

/// A node that is not a witness omits its last log ID, which Raft does not need.
pub(super) fn mark_witness(response: &mut VoteResponse<Types>, is_witness: bool) {
    response.last_log_id.take_if(|_| !is_witness);
}

pub(super) fn read_vote(response: &VoteResponse<Types>) -> Vote {
    Vote { granted: response.vote_granted, is_witness: response.last_log_id.is_some() }
}
