//! Handles requests from other key servers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Mutex;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use prometheus_client::metrics::counter::Counter;
use runtime::lock;
use runtime::log_event;
use runtime::log_limiter::LogRateLimiter;
use tokio::sync::watch;
use zeroize::Zeroizing;

use super::transport::LeaderContact;
use super::transport::frame::{
    ANY_NODE, AdvertisedNodeInfo, Body, Frame, IdentityResponse, PeerRejection, PeerRequest,
    PeerResponse, SnapshotChunk,
};
use crate::messages;
use crate::raft::RaftHandle;
use crate::raft::rejected_peers::RejectedKeyServer;
use crate::raft::state_machine::Application;
use crate::raft_types::{
    NodeId, RaftClusterId, Snapshot, SnapshotBytes, Types, iter_removed_nodes,
};

const MAX_SNAPSHOT_BYTES: usize = 1 << 30;

/// Handler for incoming Raft requests.
pub(super) struct RaftService<A: Application> {
    pub(super) handle: RaftHandle<A>,
    /// Time and sender of the last message received from the leader.
    leader_contact: watch::Sender<Option<LeaderContact>>,
    /// Counter of connections and messages rejected because the sender is not a key server of this
    /// cluster.
    pub(super) peers_rejected: Counter,
    /// Rate limiter for log messages about rejected connections.
    pub(super) rejection_log_limiter: LogRateLimiter,
    transfers: Mutex<HashMap<NodeId, SnapshotTransfer>>,
}

/// A snapshot that is being received.
struct SnapshotTransfer {
    id: u64,
    bytes: Zeroizing<Vec<u8>>,
}

impl<A: Application> RaftService<A> {
    /// Creates the request handler. It publishes the time and sender of the leader's latest message
    /// on `leader_contact`. It increments `peers_rejected` whenever it rejects a peer.
    pub(crate) fn new(
        handle: RaftHandle<A>,
        leader_contact: watch::Sender<Option<LeaderContact>>,
        peers_rejected: Counter,
    ) -> Self {
        Self {
            handle,
            leader_contact,
            peers_rejected,
            rejection_log_limiter: LogRateLimiter::default(),
            transfers: Mutex::default(),
        }
    }

    /// Records that a key server was rejected as a Raft peer. Returns `false` for a repeat, meaning
    /// that the same server was recently rejected with the same cluster ID.
    fn record_rejected_peer(
        &self,
        foreign: &AdvertisedNodeInfo,
        incarnation: Option<RaftClusterId>,
    ) -> bool {
        let foreign_peer = RejectedKeyServer {
            name: foreign.node.name.clone(),
            address: foreign.node.raft_address.clone(),
            incarnation,
            signing_keys: foreign.signing_keys.clone(),
        };
        self.handle.rejected_peers.record_rejection(runtime::clock::now(), foreign_peer)
    }

    /// Records a join request if the configuration allows the sender to join.
    fn handle_join_request(&self, joining: AdvertisedNodeInfo) {
        let name = &joining.node.name;
        let address = &joining.node.raft_address;
        let (address_allowed, peer_allowed) = {
            let configured_servers = self.handle.configured_servers.borrow();
            (
                configured_servers.allows_address(name, address),
                configured_servers.allows_peer(name, address),
            )
        };
        if address_allowed {
            self.handle.join_requests.record_join_request(runtime::clock::now(), joining.node);
        } else if !peer_allowed {
            self.peers_rejected.inc();
            if self.record_rejected_peer(&joining, None) {
                log_event!(&messages::PEER_NOT_CONFIGURED, peer = name, address);
            }
        }
    }

    /// Records the sizes of a Raft request and its response in the peer's traffic counters, in
    /// bytes. Ignores peers outside the Raft cluster.
    pub(super) fn record_traffic(&self, sender: NodeId, received: usize, sent: usize) {
        let metrics = self.handle.raft.metrics();
        let metrics = metrics.borrow_watched();
        if let Some(node) = metrics.membership_config.get_node(&sender) {
            let counter =
                self.handle.peers.traffic_counters().get_or_create_counter(&node.raft_address);
            counter.record_received(received);
            counter.record_sent(sent);
        }
    }

    /// Handles a request received from `source`.
    pub(super) async fn handle_frame(
        &self,
        frame: Frame,
        source: IpAddr,
    ) -> Result<PeerResponse, PeerRejection> {
        let Body::Request(request) = frame.body else {
            return Err(PeerRejection::SnapshotOrder);
        };
        let identity = self.handle.store.identity();
        if let (Some(own), Some(theirs)) = (identity.incarnation, frame.incarnation)
            && own != theirs
        {
            self.peers_rejected.inc();
            if let PeerRequest::Hello(Some(foreign)) = *request
                && self.record_rejected_peer(&foreign, Some(theirs))
            {
                let peer = foreign.node.name;
                let address = foreign.node.raft_address;
                log_event!(&messages::PEER_FOREIGN, %own, %theirs, peer, address);
            }
            return Err(PeerRejection::Incarnation(own));
        }
        if self.is_removed_node(frame.sender) {
            self.peers_rejected.inc();
            return Err(PeerRejection::Removed);
        }
        if let PeerRequest::Hello(introduction) = *request {
            if let (None, Some(incarnation)) = (identity.incarnation, frame.incarnation) {
                self.handle
                    .join_requests
                    .record_existing_cluster(runtime::clock::now(), incarnation);
            }
            if let Some(peer) = &introduction {
                self.handle
                    .peers
                    .peer_addresses()
                    .record_source_address(&peer.node.raft_address, source);
            }
            if let Some(joining) = introduction.filter(|it| it.newcomer) {
                self.handle_join_request(*joining);
            }
            return Ok(PeerResponse::Hello(self.build_identity_response().await?));
        }
        if frame.target != ANY_NODE && frame.target != identity.node_id {
            return Err(PeerRejection::OtherNode(identity.node_id));
        }
        let incarnation = frame.incarnation.ok_or(PeerRejection::NoIncarnation)?;
        // Adopt the sender's cluster ID if this node has none yet. This is safe, because the
        // transport has already authenticated the sender.
        let adopted = self.handle.store.set_cluster_id(incarnation).await;
        adopted.map_err(|error| PeerRejection::Store(error.to_string()))?;
        self.dispatch_request(frame.sender, *request).await
    }

    async fn dispatch_request(
        &self,
        sender: NodeId,
        request: PeerRequest,
    ) -> Result<PeerResponse, PeerRejection> {
        let raft = &self.handle.raft;
        Ok(match request {
            PeerRequest::Hello(_) => PeerResponse::Hello(self.build_identity_response().await?),
            PeerRequest::Append(request) => {
                if self.conflicts_with_committed_log(&request) {
                    self.handle.diverged.send_replace(true);
                    return Err(build_raft_stopped_error(
                        "the Raft log has diverged and will be discarded",
                    ));
                }
                let reply = raft.append_entries(request).await.map_err(build_raft_stopped_error)?;
                if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
                    let at = runtime::clock::now();
                    self.leader_contact.send_replace(Some(LeaderContact { at, leader: sender }));
                }
                PeerResponse::Append(reply)
            }
            PeerRequest::Vote(vote) => {
                let is_witness = self.handle.application.is_witness();
                let mut response = raft.vote(vote).await.map_err(build_raft_stopped_error)?;
                super::election::mark_witness(&mut response, is_witness);
                PeerResponse::Vote(response)
            }
            PeerRequest::PreVote(vote) => {
                PeerResponse::PreVote(raft.pre_vote(vote).await.map_err(build_raft_stopped_error)?)
            }
            PeerRequest::TransferLeader(request) => {
                let term = request.from_leader().leader_id.term;
                self.handle
                    .vote_tracker
                    .election
                    .send_modify(|it| it.record_transfer(sender, term));
                let reply = raft.handle_transfer_leader(request).await;
                PeerResponse::TransferLeader(reply.map_err(build_raft_stopped_error)?)
            }
            PeerRequest::Snapshot(chunk) => self.receive_snapshot_chunk(sender, chunk).await?,
            PeerRequest::Propose(command) => {
                PeerResponse::Propose(self.handle.propose_locally_if_primary(command).await)
            }
        })
    }

    /// Returns whether the leader is trying to overwrite an entry that this node has committed. A
    /// conflicting entry has the same index as a committed entry, but a later term. Returns `false`
    /// if the request comes from an outdated leader.
    ///
    /// Raft normally prevents such conflicts. They can occur if the nodes that elected the leader
    /// were restored from disk snapshots.
    fn conflicts_with_committed_log(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let Some(committed) = self.handle.store.committed_log_id() else {
            return false;
        };
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let mut ids = request.prev_log_id.into_iter().chain(entries);
        ids.any(|id| id.index() <= committed.index() && id > committed)
            && request.vote >= self.handle.raft.metrics().borrow_watched().vote
    }

    /// Returns whether the local membership records `sender` as removed by an administrator.
    fn is_removed_node(&self, sender: NodeId) -> bool {
        let metrics = self.handle.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.get_node(&sender).is_none()
            && iter_removed_nodes(membership).any(|retired| retired.node_id == sender)
    }

    async fn build_identity_response(&self) -> Result<IdentityResponse, PeerRejection> {
        let identity = self.handle.store.identity();
        let (node, founder) = {
            let configured_servers = self.handle.configured_servers.borrow();
            (
                configured_servers.local_node.clone(),
                configured_servers.bootstrap_node_name().to_owned(),
            )
        };
        Ok(IdentityResponse {
            node_id: identity.node_id,
            node,
            founder,
            incarnation: identity.incarnation,
            initialised: self
                .handle
                .raft
                .is_initialized()
                .await
                .map_err(build_raft_stopped_error)?,
        })
    }

    async fn receive_snapshot_chunk(
        &self,
        sender: NodeId,
        chunk: SnapshotChunk,
    ) -> Result<PeerResponse, PeerRejection> {
        let complete = {
            let mut transfers = lock(&self.transfers);
            if chunk.offset == 0 {
                let id = chunk.transfer;
                let bytes = Zeroizing::default();
                transfers.insert(sender, SnapshotTransfer { id, bytes });
            }
            let transfer = transfers
                .get_mut(&sender)
                .filter(|transfer| {
                    transfer.id == chunk.transfer
                        && transfer.bytes.len() as u64 == chunk.offset
                        && transfer.bytes.len() < MAX_SNAPSHOT_BYTES
                })
                .ok_or(PeerRejection::SnapshotOrder)?;
            transfer.bytes.extend_from_slice(chunk.data.as_slice());
            if !chunk.last {
                return Ok(PeerResponse::Snapshot(None));
            }
            transfers.remove(&sender)
        };
        let mut bytes = complete.ok_or(PeerRejection::SnapshotOrder)?.bytes;
        let snapshot = Snapshot {
            meta: chunk.meta,
            snapshot: SnapshotBytes::new(std::mem::take(&mut *bytes)),
        };
        let installed = self.handle.raft.install_full_snapshot(chunk.vote, snapshot).await;
        Ok(PeerResponse::Snapshot(Some(installed.map_err(build_raft_stopped_error)?)))
    }
}

fn build_raft_stopped_error(error: impl std::fmt::Display) -> PeerRejection {
    PeerRejection::Stopped(error.to_string())
}
