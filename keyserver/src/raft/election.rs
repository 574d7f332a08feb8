//! Passes Raft's vote responses to [`Election`].

use keyserver_core::election::{Election, Vote};
use openraft::raft::VoteResponse;
use tokio::sync::watch;

use crate::raft_types::Types;

pub type VoteTracker = watch::Sender<Election>;

/// A node that is not a witness omits its last log ID, which Raft does not need.
pub(super) fn mark_witness(response: &mut VoteResponse<Types>, is_witness: bool) {
    response.last_log_id.take_if(|_| !is_witness);
}

pub(super) fn read_vote(response: &VoteResponse<Types>) -> Vote {
    Vote {
        granted: response.vote_granted,
        is_witness: response.last_log_id.is_some(),
    }
}
