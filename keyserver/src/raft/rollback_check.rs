//! Checks that a new Raft leader has every committed entry (ADR 16).
//!
//! Raft assumes that nodes never lose log entries. Restoring a disk snapshot breaks this
//! assumption, and a node cannot detect that by itself. A node therefore counts as up to date only
//! once it has synchronised with a working leader since startup. The check passes if every possible
//! majority contains an up-to-date voter that supports the leader.
//!
//! A node that is not up to date still votes. It signals its status by omitting the last log ID
//! from its vote response. Raft does not need that field.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;

use super::election::Election;
use super::handles::RaftHandle;
use super::state_machine::Application;
use super::transport::{PeerRequest, PeerResponse, TrafficClass};
use crate::raft_types::{NodeId, StoredMembership, Vote};

impl<A: Application> RaftHandle<A> {
    /// Returns whether the election in `term` proves that this node has every committed entry.
    ///
    /// A voter may have lost entries if it was restored from a disk snapshot. The proof therefore
    /// needs enough votes from nodes that are known to be up to date. Waits briefly for late votes.
    pub(super) async fn is_elected_by_up_to_date_voters(&self, term: u64) -> bool {
        let voters = self.voter_sets();
        let own_id = self.store.node_id();
        let enough = |election: &Election| {
            let is_up_to_date = |id: NodeId| {
                election.term == term && election.voters.get(&id).is_some_and(|it| *it)
            };
            let transfer = election.transfer;
            transfer.is_some_and(|(from, from_term)| {
                from_term.checked_add(1) == Some(term) && is_up_to_date(from)
            }) || self.has_enough_up_to_date_voters(&voters, is_up_to_date)
        };
        let complete = |election: &Election| {
            let mut others = voters.iter().flatten().filter(|id| **id != own_id);
            others.all(|id| election.term == term && election.voters.contains_key(id))
        };
        let mut election = self.vote_tracker.0.subscribe();
        let decided = election.wait_for(|election| enough(election) || complete(election));
        let decided = tokio::time::timeout(self.timing.heartbeat, decided).await;
        matches!(decided, Ok(Ok(election)) if enough(&election))
    }

    /// Returns whether enough up-to-date voters still accept this node as the leader.
    ///
    /// While this node had no quorum, the other nodes may have elected a new leader. Voters that
    /// were then restored from a disk snapshot may have forgotten that election. An ordinary
    /// majority therefore does not prove that this node is still the leader.
    pub(super) async fn is_confirmed_by_up_to_date_voters(&self, term: u64) -> bool {
        let own_id = self.store.node_id();
        // Query each peer's current vote by sending a vote request. This has no side effects,
        // because a follower rejects the request.
        let request = || PeerRequest::Vote(VoteRequest::new(Vote::new(term, own_id), None));
        let responses = self.broadcast(&self.membership(), request).await;
        let up_to_date = responses.into_iter().filter_map(|(id, response)| {
            let Some(PeerResponse::Vote(response)) = response else {
                return None;
            };
            let follows = response.vote == Vote::new_committed(term, own_id);
            (follows && response.last_log_id.is_some()).then_some(id)
        });
        let up_to_date: Vec<NodeId> = up_to_date.collect();
        self.has_enough_up_to_date_voters(&self.voter_sets(), |id| up_to_date.contains(&id))
    }

    /// Sends a request to all nodes in `membership` except this one. A node's response is `None` if
    /// the request fails or times out.
    pub(super) async fn broadcast(
        &self,
        membership: &StoredMembership,
        request: impl Fn() -> PeerRequest,
    ) -> Vec<(NodeId, Option<PeerResponse>)> {
        let (own_id, timeout) = (self.store.node_id(), self.timing.election_minimum);
        let others = membership.nodes().filter(|(id, _)| **id != own_id);
        let calls = others.map(async |(&id, node)| {
            let call = self.peers.call(
                &node.raft_address,
                TrafficClass::Control,
                id,
                request(),
                timeout,
            );
            (id, call.await.ok())
        });
        join_all(calls).await
    }

    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.metrics().borrow_watched().membership_config)
    }

    /// Returns the voters: one set, or two while the membership changes.
    fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        self.membership().get_joint_config().clone()
    }

    fn has_enough_up_to_date_voters(
        &self,
        sets: &[BTreeSet<NodeId>],
        is_up_to_date: impl Fn(NodeId) -> bool,
    ) -> bool {
        let (own_id, current) = (self.store.node_id(), self.application.is_current());
        sets.iter().all(|voters| {
            let up_to_date = voters.iter().filter(|&&id| {
                if id == own_id {
                    current
                } else {
                    is_up_to_date(id)
                }
            });
            keyserver_core::leadership::overlaps_every_quorum(up_to_date.count(), voters.len())
        })
    }
}
