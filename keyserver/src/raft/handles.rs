//! Handles and timing settings that the tasks of a Raft node share.

use std::sync::Arc;
use std::time::Duration;

use keyserver_core::server::Eviction;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, watch};

use super::configured_servers::ConfiguredKeyServers;
use super::election::VoteTracker;
use super::join_requests::JoinRequests;
use super::rejected_peers::RejectedKeyServers;
use super::removal::{RemovalError, RemovalRequest};
use super::role::Role;
use super::state_machine::Application;
use super::transport::{LeaderContact, PeerPool};
use crate::raft::state_machine::Raft;
use crate::raft_types::{KeyServerNode, Membership, NodeId};
use crate::storage::Store;
use tokio::sync::oneshot;

/// Timeout for removing a key server from the Raft cluster. After the timeout, the removal is
/// reported as unfinished.
const PEER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Raft intervals and timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between leader heartbeats.
    pub heartbeat: Duration,
    /// Minimum election timeout.
    pub election_minimum: Duration,
    /// Maximum election timeout. This is also the duration of the leader lease, which expires if a
    /// majority stops responding.
    pub election_maximum: Duration,
    /// Time after which an unresponsive voter is replaced by a learner.
    pub voter_replacement: Duration,
    /// Maximum lifetime of a connection between key servers. Connections are replaced before they
    /// expire.
    pub connection_lifetime: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(150),
            election_minimum: Duration::from_millis(500),
            election_maximum: Duration::from_millis(1000),
            voter_replacement: Duration::from_secs(30),
            connection_lifetime: Duration::from_secs(86_400),
        }
    }
}

/// A cloneable handle to a running Raft node. The `watch` channels always hold the current values.
#[derive(Clone)]
pub struct RaftHandle<A: Application> {
    pub raft: Raft<A>,
    pub store: Store,
    pub peers: PeerPool,
    pub role: watch::Receiver<Role>,
    /// Sender and time of the last message received from a leader.
    pub leader_contact: watch::Receiver<Option<LeaderContact>>,
    pub configured_servers: watch::Receiver<ConfiguredKeyServers>,
    /// Recently rejected key servers. Each belongs to another Raft cluster or is missing from the
    /// configuration.
    pub rejected_peers: Arc<RejectedKeyServers>,
    /// Human-readable reason why this key server is still waiting for a primary (Raft leader), if
    /// known.
    pub wait_reason: watch::Sender<Option<String>>,
    /// Whether the local Raft log must be discarded, because a committed entry conflicts with the
    /// leader's log.
    pub diverged: watch::Sender<bool>,
    /// The Raft membership to use after a restart. Set when an administrator requests recovery from
    /// a lost quorum.
    pub recovery: watch::Sender<Option<(Membership, Vec<Eviction>)>>,
    pub(super) application: A,
    pub(super) vote_tracker: Arc<VoteTracker>,
    pub(super) join_requests: Arc<JoinRequests>,
    pub(super) removals: mpsc::Sender<RemovalRequest>,
    pub(super) timing: RaftTiming,
}

impl<A: Application> RaftHandle<A> {
    /// Returns the leader known to this node, which may be this node itself.
    pub(super) fn leader(&self) -> Option<(NodeId, KeyServerNode)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.get_node(&leader)?.clone()))
    }
}

impl<A: Application> RaftHandle<A> {
    /// Demotes the named key server and removes it from the Raft cluster. Its node ID is recorded,
    /// so it cannot rejoin with the same data directory. Fails unless this node is the leader.
    pub async fn remove_peer(&self, name: &str) -> Result<(), RemovalError> {
        let (reply, response) = oneshot::channel();
        let removal = RemovalRequest { name: name.to_owned(), started: false, reply };
        let sent = self.removals.send(removal).await;
        sent.map_err(|_| RemovalError::NotPrimary)?;
        match tokio::time::timeout(PEER_REMOVAL_TIMEOUT, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(RemovalError::NotPrimary),
            Err(_) => Err(RemovalError::Unfinished(
                "timed out waiting for a majority of the key servers".to_owned(),
            )),
        }
    }
}
