//! Implements openraft's network traits on top of [`PeerPool`].

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::watch;

use super::connection::CallError;
use super::frame::{PeerRequest, PeerResponse, SnapshotChunk};
use super::peers::{PeerPool, build_response_mismatch_error};
use super::persistent_connection::TrafficClass;
use super::pre_vote_log::{LeaderContact, PreVoteLogger};
use crate::raft::VoteTracker;
use crate::raft::election::read_vote;
use crate::raft_types::{
    CommandBytes, KeyServerNode, NodeId, Snapshot, SnapshotBytes, Types, Vote,
};

const SNAPSHOT_CHUNK_LEN: usize = 1 << 20;
const SNAPSHOT_CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum timeout for a log append. An append waits for the follower's disk, and a slow disk must
/// not be mistaken for a failed peer.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

/// Factory that creates an openraft network client for each peer.
#[derive(Clone)]
pub struct Network {
    peers: PeerPool,
    own_id: NodeId,
    pre_vote_log: PreVoteLogger,
    vote_tracker: Arc<VoteTracker>,
}

impl Network {
    /// Creates the network for node `own_id`. `leader_contact` tracks the last message received
    /// from the leader.
    pub fn new(
        peers: PeerPool,
        own_id: NodeId,
        leader_contact: watch::Receiver<Option<LeaderContact>>,
        vote_tracker: Arc<VoteTracker>,
    ) -> Self {
        let pre_vote_log = PreVoteLogger::new(leader_contact);
        Self { peers, own_id, pre_vote_log, vote_tracker }
    }

    fn create_client(
        &self,
        target: NodeId,
        node: &KeyServerNode,
        append_channel: TrafficClass,
    ) -> Client {
        Client { network: self.clone(), target, node: node.clone(), append_channel }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &KeyServerNode) -> Client {
        self.create_client(target, node, TrafficClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &KeyServerNode) -> Client {
        self.create_client(target, node, TrafficClass::Control)
    }
}

/// openraft RPC client for one peer.
pub struct Client {
    network: Network,
    target: NodeId,
    node: KeyServerNode,
    append_channel: TrafficClass,
}

impl Client {
    async fn call(
        &self,
        action: RPCTypes,
        channel: TrafficClass,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, RPCError<Types>> {
        let peers = &self.network.peers;
        let address = &self.node.raft_address;
        let response = peers.call(address, channel, self.target, request, timeout);
        response.await.map_err(|error| self.to_rpc_error(action, error))
    }

    fn to_rpc_error(&self, action: RPCTypes, error: CallError) -> RPCError<Types> {
        match error {
            CallError::TimedOut(timeout) => RPCError::Timeout(Timeout {
                action,
                id: self.network.own_id,
                target: self.target,
                timeout,
            }),
            CallError::Closed(_) => RPCError::Network(NetworkError::new(&error)),
            // Report `Unreachable` so that openraft backs off, because an immediate retry would
            // fail too.
            CallError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            CallError::Rejected(ref rejection) => {
                self.network.peers.log_rejection(&self.node.raft_address, rejection);
                RPCError::Unreachable(Unreachable::new(&error))
            }
        }
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotBytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let timeout = match self.append_channel {
            TrafficClass::Log => option.hard_ttl().max(APPEND_TIMEOUT),
            TrafficClass::Control | TrafficClass::Snapshot | TrafficClass::Proposals => {
                option.soft_ttl()
            }
        };
        let request = PeerRequest::Append(rpc);
        let response = self.call(RPCTypes::AppendEntries, self.append_channel, request, timeout);
        match response.await? {
            PeerResponse::Append(response) => Ok(response),
            _ => Err(build_unexpected_response_error()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let term = rpc.vote.leader_id.term;
        if !rpc.leadership_transfer {
            self.network.pre_vote_log.record_election(term);
        }
        let request = PeerRequest::Vote(rpc);
        let timeout = option.soft_ttl();
        let deadline = runtime::clock::now() + timeout;
        let reply = self.call(RPCTypes::Vote, TrafficClass::Control, request, timeout);
        let response = match reply.await {
            Ok(PeerResponse::Vote(reply)) => Ok(reply),
            Ok(_) => Err(build_unexpected_response_error()),
            Err(error) => Err(error),
        };
        let vote_tracker = &self.network.vote_tracker;
        let vote = response.as_ref().map(read_vote).unwrap_or_default();
        vote_tracker.election.send_modify(|election| election.record_vote(term, self.target, vote));
        if vote.granted && !vote_tracker.may_count_vote(term, deadline).await {
            tracing::info!(term, "waiting for more key servers, so that the keys can be kept");
            return Err(self.to_rpc_error(RPCTypes::Vote, CallError::TimedOut(timeout)));
        }
        response
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let log = &self.network.pre_vote_log;
        log.record_pre_vote_request(self.target, &self.node);
        let request = PeerRequest::PreVote(rpc);
        let timeout = option.soft_ttl();
        let response = self.call(RPCTypes::Vote, TrafficClass::Control, request, timeout);
        let PeerResponse::PreVote(response) = response.await? else {
            return Err(build_unexpected_response_error());
        };
        log.record_pre_vote_response(&self.node.name, response.vote_granted);
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let transfer = u64::from_be_bytes(runtime::entropy::bytes());
        let bytes = snapshot.snapshot.as_slice();
        let send = async {
            let mut offset = 0;
            loop {
                let end = bytes.len().min(offset + SNAPSHOT_CHUNK_LEN);
                let last = end == bytes.len();
                let chunk = SnapshotChunk {
                    vote,
                    meta: snapshot.meta.clone(),
                    reserved: 0,
                    transfer,
                    offset: offset as u64,
                    data: CommandBytes::new(bytes.get(offset..end).unwrap_or_default().to_vec()),
                    last,
                };
                let action = RPCTypes::InstallSnapshot;
                let request = PeerRequest::Snapshot(chunk);
                let response =
                    self.call(action, TrafficClass::Snapshot, request, SNAPSHOT_CHUNK_TIMEOUT);
                match response.await? {
                    PeerResponse::Snapshot(Some(response)) if last => return Ok(response),
                    PeerResponse::Snapshot(None) if !last => offset = end,
                    _ => return Err(build_unexpected_response_error().into()),
                }
            }
        };
        tokio::select! {
            result = send => result,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = PeerRequest::TransferLeader(request);
        let timeout = option.soft_ttl();
        let response = self.call(RPCTypes::TransferLeader, TrafficClass::Control, request, timeout);
        match response.await? {
            PeerResponse::TransferLeader(response) => Ok(response),
            _ => Err(build_unexpected_response_error()),
        }
    }
}

fn build_unexpected_response_error() -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&build_response_mismatch_error()))
}
