//! Handles and timing settings that the tasks of a Raft node share.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, watch};

use super::election::Witnesses;
use super::foreign_peers::ForeignPeers;
use super::join_requests::JoinRequests;
use super::removal::{Removal, RemovalError};
use super::role::Role;
use super::roster::Roster;
use super::state_machine::Application;
use super::transport::{Heard, Peers};
use crate::raft::state_machine::Raft;
use crate::raft_types::{KeyServerNode, NodeId};
use crate::storage::Store;
use tokio::sync::oneshot;

/// Longest a removal may take before its asker is told that the end is not known.
const PATIENCE: Duration = Duration::from_secs(10);

/// Times of the consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Between heartbeats of the leader.
    pub heartbeat: Duration,
    /// Shortest time without a leader before an election.
    pub election_minimum: Duration,
    /// Longest; also how long a leader stays one without a majority.
    pub election_maximum: Duration,
    /// After how long a silent voter's place is given to a learner.
    pub voter_replacement: Duration,
    /// Longest life of a connection between key servers. Another one takes its place before.
    pub connection_lifetime: Duration,
}

impl Default for Timing {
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

/// The ways to a running consensus; clones share them. What is in a `watch` channel follows every change.
#[derive(Clone)]
pub struct Links<A: Application> {
    pub raft: Raft<A>,
    pub store: Store,
    pub peers: Peers,
    pub role: watch::Receiver<Role>,
    /// When the primary was last heard here.
    pub heard: watch::Receiver<Option<Heard>>,
    pub roster: watch::Receiver<Roster>,
    /// Key servers that were refused: of another formation, or not configured.
    pub foreign_peers: Arc<ForeignPeers>,
    /// What this key server waits for while there is no primary it works with.
    pub waiting: watch::Sender<Option<String>>,
    /// Becomes true when a leader contradicts an entry that was committed here. This node must then discard its log.
    pub diverged: watch::Sender<bool>,
    pub(super) application: A,
    pub(super) witnesses: Witnesses,
    pub(super) join_requests: Arc<JoinRequests>,
    pub(super) removals: mpsc::Sender<Removal>,
    pub(super) timing: Timing,
}

impl<A: Application> Links<A> {
    /// The leader, as far as it is known here; it may be this node.
    pub(super) fn leader(&self) -> Option<(NodeId, KeyServerNode)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.get_node(&leader)?.clone()))
    }
}

impl<A: Application> Links<A> {
    /// Takes the vote of the key server `name` away, removes it, and remembers that its data
    /// directory is not taken in again. Only the leader does.
    pub async fn remove_peer(&self, name: &str) -> Result<(), RemovalError> {
        let (reply, answer) = oneshot::channel();
        let removal = Removal {
            name: name.to_owned(),
            begun: false,
            reply,
        };
        let sent = self.removals.send(removal).await;
        sent.map_err(|_| RemovalError::NotPrimary)?;
        match tokio::time::timeout(PATIENCE, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(RemovalError::NotPrimary),
            Err(_) => Err(RemovalError::Unfinished(
                "no majority of the key servers confirmed it in time".to_owned(),
            )),
        }
    }
}
