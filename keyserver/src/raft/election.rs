//! Records which voters of the last election were witnesses (ADR 16).

use std::collections::BTreeMap;

use openraft::raft::VoteResponse;
use tokio::sync::watch;

use crate::raft_types::{NodeId, Types};

/// The vote responses from this node's last election. Clones share the state.
#[derive(Clone, Default)]
pub struct Witnesses(pub(super) watch::Sender<Election>);

#[derive(Default)]
pub(super) struct Election {
    pub(super) term: u64,
    /// Whether each voter is a witness (known to have current state). A voter is added when its
    /// vote request completes or fails.
    pub(super) voters: BTreeMap<NodeId, bool>,
    /// ID and term of the leader that transferred leadership to this node. That leader had
    /// replicated its whole log first.
    pub(super) transfer: Option<(NodeId, u64)>,
}

impl Witnesses {
    /// Records how `voter` responded to the vote request for `term`; `None` if it did not.
    pub(super) fn record(&self, term: u64, voter: NodeId, response: Option<&VoteResponse<Types>>) {
        let witness = response.is_some_and(|it| it.vote_granted && it.last_log_id.is_some());
        self.0.send_modify(|election| {
            if term > election.term {
                election.term = term;
                election.voters.clear();
            }
            if term == election.term {
                election.voters.insert(voter, witness);
            }
        });
    }

    /// Records that the leader of `term` transfers its leadership.
    pub(super) fn record_transfer(&self, leader: NodeId, term: u64) {
        self.0
            .send_modify(|election| election.transfer = Some((leader, term)));
    }
}
