//! Raft leadership transfer.

use keyserver_core::leadership;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;

use super::handles::RaftHandle;
use super::leader_priority::list_leader_candidates;
use super::state_machine::Application;
use crate::raft_types::{KeyServerNode, Metrics, NodeId};

impl<A: Application> RaftHandle<A> {
    /// Transfers leadership and waits for the transfer to complete. The target is the up-to-date
    /// voter with the highest priority. If this node is the only voter, the target is a learner.
    ///
    /// Returns the new leader. Returns `None` if this node is not the leader, there is no
    /// candidate, or the transfer times out. The timeout is three times the maximum election
    /// timeout.
    pub async fn transfer_leadership(&self) -> Option<KeyServerNode> {
        let timeout = self.timing.election_maximum * 3;
        let (id, needs_vote) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            // Promote the learner first if this node is the only voter, as in a cluster of two key
            // servers. A learner cannot become leader.
            let needs_vote = metrics.membership_config.voter_ids().eq([metrics.id]);
            let mut servers = list_leader_candidates(&metrics, timeout);
            for server in &mut servers {
                server.voter |= needs_vote;
            }
            (leadership::choose_successor(&servers, metrics.id)?, needs_vote)
        };
        let transfer = self.transfer_leadership_to(id, needs_vote);
        tokio::time::timeout(timeout, transfer).await.ok()?
    }

    async fn transfer_leadership_to(&self, id: NodeId, needs_vote: bool) -> Option<KeyServerNode> {
        if needs_vote {
            let voters = ChangeMembers::ReplaceAllVoters([id].into());
            if let Err(error) = self.raft.change_membership(voters, true).await {
                tracing::info!(%error, "cannot transfer the vote to the other key server");
                return None;
            }
        }
        self.raft.trigger().transfer_leader(id).await.ok()?;
        let moved = |metrics: &Metrics| metrics.current_leader.is_some_and(|it| it != metrics.id);
        let wait = self.raft.wait(None);
        let metrics = wait.metrics(moved, "leadership was handed over").await.ok()?;
        let leader = metrics.current_leader?;
        metrics.membership_config.get_node(&leader).cloned()
    }
}
