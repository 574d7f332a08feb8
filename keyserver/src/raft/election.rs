//! Records the vote responses of the last Raft election.
//!
//! The new leader uses them to check whether restoring a disk snapshot may have lost committed
//! entries. See [`super::rollback_check`] and ADR 16.

use std::collections::BTreeMap;

use openraft::raft::VoteResponse;
use tokio::sync::watch;

use crate::raft_types::{NodeId, Types};

/// The vote responses from this node's last election. Clones share the state.
#[derive(Clone, Default)]
pub struct VoteTracker(pub(super) watch::Sender<Election>);

#[derive(Default)]
pub(super) struct Election {
    pub(super) term: u64,
    /// The result of each finished vote request, keyed by voter. `true` means that the voter
    /// granted its vote and has up-to-date state.
    pub(super) voters: BTreeMap<NodeId, bool>,
    /// ID and term of the previous leader, if it transferred leadership to this node. A leader
    /// replicates its whole log before a transfer.
    pub(super) transfer: Option<(NodeId, u64)>,
}

impl VoteTracker {
    /// Records a voter's response to this node's vote request. `response` is `None` if the voter
    /// did not respond.
    pub(super) fn record_vote_response(
        &self,
        term: u64,
        voter: NodeId,
        response: Option<&VoteResponse<Types>>,
    ) {
        let up_to_date = response.is_some_and(|it| it.vote_granted && it.last_log_id.is_some());
        self.0.send_modify(|election| {
            if term > election.term {
                election.term = term;
                election.voters.clear();
            }
            if term == election.term {
                election.voters.insert(voter, up_to_date);
            }
        });
    }

    /// Records that the given leader is transferring its leadership. `term` is that leader's Raft
    /// term.
    pub(super) fn record_leadership_transfer(&self, leader: NodeId, term: u64) {
        self.0
            .send_modify(|election| election.transfer = Some((leader, term)));
    }
}
