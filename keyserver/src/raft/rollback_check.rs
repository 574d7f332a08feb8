//! Collects the votes from which [`keyserver_core::election`] decides whether a primary keeps the keys.

use std::sync::Arc;

use futures::future::join_all;
use keyserver_core::election::{Candidate, Election, Verdict};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;

use super::election::read_vote;
use super::handles::RaftHandle;
use super::state_machine::Application;
use super::transport::{PeerRequest, PeerResponse, TrafficClass};
use crate::raft_types::{NodeId, StoredMembership, Vote};

impl<A: Application> RaftHandle<A> {
    /// Evaluates the election in `term`. Waits briefly for late votes.
    pub(super) async fn evaluate_election(&self, term: u64) -> Verdict {
        let mut election = self.vote_tracker.election.subscribe();
        let decided = election.wait_for(|it| it.verdict(&self.candidate(term)).is_some());
        let _ = tokio::time::timeout(self.timing.heartbeat, decided).await;
        election.borrow().verdict(&self.candidate(term)).unwrap_or_default()
    }

    /// Asks the voters again whether they follow this node. Returns `None` if too few say so.
    ///
    /// While this node had no quorum, the other nodes may have elected a new leader. Voters that
    /// were then restored from a disk snapshot may have forgotten that election. An ordinary
    /// majority therefore does not prove that this node is still the leader.
    pub(super) async fn confirm_election(&self, term: u64) -> Option<Verdict> {
        let own_id = self.store.node_id();
        // Query each peer's current vote by sending a vote request. This has no side effects,
        // because a follower rejects the request.
        let request = || PeerRequest::Vote(VoteRequest::new(Vote::new(term, own_id), None));
        let mut election = Election::default();
        for (id, response) in self.broadcast(&self.membership(), request).await {
            if let Some(PeerResponse::Vote(mut response)) = response {
                response.vote_granted = response.vote == Vote::new_committed(term, own_id);
                election.record_vote(term, id, read_vote(&response));
            }
        }
        election.confirmation(&self.candidate(term))
    }

    /// Sends a request to all nodes in `membership` except this one. A node's response is `None` if
    /// the request fails or times out.
    pub(super) async fn broadcast(
        &self,
        membership: &StoredMembership,
        request: impl Fn() -> PeerRequest,
    ) -> Vec<(NodeId, Option<PeerResponse>)> {
        let own_id = self.store.node_id();
        let timeout = self.timing.election_minimum;
        let others = membership.nodes().filter(|(id, _)| **id != own_id);
        let calls = others.map(async |(&id, node)| {
            let call =
                self.peers.call(&node.raft_address, TrafficClass::Control, id, request(), timeout);
            (id, call.await.ok())
        });
        join_all(calls).await
    }

    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.metrics().borrow_watched().membership_config)
    }

    fn candidate(&self, term: u64) -> Candidate {
        describe_candidate(self.store.node_id(), &self.membership(), &self.application, term)
    }
}

pub(super) fn describe_candidate(
    id: NodeId,
    membership: &StoredMembership,
    application: &impl Application,
    term: u64,
) -> Candidate {
    Candidate {
        id,
        term,
        is_witness: application.is_witness(),
        voters: membership.get_joint_config().clone(),
    }
}
