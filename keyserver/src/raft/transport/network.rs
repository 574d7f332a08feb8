//! Implements openraft's network traits on top of [`Peers`].

use std::future::Future;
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
use super::frame::{Answer, Request, SnapshotChunk};
use super::peers::{Peers, unexpected};
use super::persistent_connection::Lane;
use super::pre_vote_log::{Heard, PreVoteLog};
use crate::raft::Witnesses;
use crate::raft_types::{
    CommandOctets, KeyServerNode, NodeId, Snapshot, SnapshotOctets, Types, Vote,
};

const CHUNK: usize = 1 << 20;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum timeout for a log append. An append waits for the follower's disk, and a slow disk must
/// not be mistaken for a failed peer.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

/// Factory that creates an openraft network client for each peer.
#[derive(Clone)]
pub struct Network {
    peers: Peers,
    own: NodeId,
    pre_vote_log: PreVoteLog,
    witnesses: Witnesses,
}

impl Network {
    /// Creates the network for node `own_id`. `leader_contact` tracks the last message received
    /// from the leader.
    pub fn new(
        peers: Peers,
        own: NodeId,
        heard: watch::Receiver<Option<Heard>>,
        witnesses: Witnesses,
    ) -> Self {
        let pre_vote_log = PreVoteLog::new(heard);
        Self {
            peers,
            own,
            pre_vote_log,
            witnesses,
        }
    }

    fn client(&self, target: NodeId, node: &KeyServerNode, append: Lane) -> Client {
        Client {
            network: self.clone(),
            target,
            node: node.clone(),
            append,
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &KeyServerNode) -> Client {
        self.client(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &KeyServerNode) -> Client {
        self.client(target, node, Lane::Control)
    }
}

/// openraft RPC client for one peer.
pub struct Client {
    network: Network,
    target: NodeId,
    node: KeyServerNode,
    append: Lane,
}

impl Client {
    async fn call(
        &self,
        action: RPCTypes,
        lane: Lane,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, RPCError<Types>> {
        let (peers, address) = (&self.network.peers, &self.node.raft_address);
        let answer = peers.call(address, lane, self.target, request, timeout);
        answer.await.map_err(|error| self.failed(action, error))
    }

    fn failed(&self, action: RPCTypes, error: CallError) -> RPCError<Types> {
        match error {
            CallError::TimedOut(timeout) => RPCError::Timeout(Timeout {
                action,
                id: self.network.own,
                target: self.target,
                timeout,
            }),
            CallError::Closed(_) => RPCError::Network(NetworkError::new(&error)),
            // Report `Unreachable` so that openraft backs off, because an immediate retry would
            // fail too.
            CallError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            CallError::Refused(ref refusal) => {
                self.network
                    .peers
                    .say_refused(&self.node.raft_address, refusal);
                RPCError::Unreachable(Unreachable::new(&error))
            }
        }
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotOctets;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let timeout = match self.append {
            Lane::Log => option.hard_ttl().max(APPEND_TIMEOUT),
            Lane::Control | Lane::Snapshot | Lane::Proposals => option.soft_ttl(),
        };
        let request = Request::Append(rpc);
        let answer = self.call(RPCTypes::AppendEntries, self.append, request, timeout);
        match answer.await? {
            Answer::Append(answer) => Ok(answer),
            _ => Err(of_another_kind()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let term = rpc.vote.leader_id.term;
        if !rpc.leadership_transfer {
            self.network.pre_vote_log.elects(term);
        }
        let (request, timeout) = (Request::Vote(rpc), option.soft_ttl());
        let answer = self.call(RPCTypes::Vote, Lane::Control, request, timeout);
        let response = match answer.await {
            Ok(Answer::Vote(answer)) => Ok(answer),
            Ok(_) => Err(of_another_kind()),
            Err(error) => Err(error),
        };
        let witnesses = &self.network.witnesses;
        witnesses.record(term, self.target, response.as_ref().ok());
        response
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let log = &self.network.pre_vote_log;
        log.asks(self.target, &self.node);
        let (request, timeout) = (Request::PreVote(rpc), option.soft_ttl());
        let answer = self.call(RPCTypes::Vote, Lane::Control, request, timeout);
        let Answer::PreVote(answer) = answer.await? else {
            return Err(of_another_kind());
        };
        log.answered(&self.node.name, answer.vote_granted);
        Ok(answer)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let transfer = u64::from_be_bytes(runtime::entropy::bytes());
        let octets = snapshot.snapshot.as_slice();
        let send = async {
            let mut offset = 0;
            loop {
                let end = octets.len().min(offset + CHUNK);
                let last = end == octets.len();
                let chunk = SnapshotChunk {
                    vote,
                    meta: snapshot.meta.clone(),
                    reserved: 0,
                    transfer,
                    offset: offset as u64,
                    data: CommandOctets::new(octets.get(offset..end).unwrap_or_default().to_vec()),
                    last,
                };
                let (action, request) = (RPCTypes::InstallSnapshot, Request::Snapshot(chunk));
                let answer = self.call(action, Lane::Snapshot, request, CHUNK_TIMEOUT);
                match answer.await? {
                    Answer::Snapshot(Some(answer)) if last => return Ok(answer),
                    Answer::Snapshot(None) if !last => offset = end,
                    _ => return Err(of_another_kind().into()),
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
        let (request, timeout) = (Request::TransferLeader(request), option.soft_ttl());
        let answer = self.call(RPCTypes::TransferLeader, Lane::Control, request, timeout);
        match answer.await? {
            Answer::TransferLeader(answer) => Ok(answer),
            _ => Err(of_another_kind()),
        }
    }
}

fn of_another_kind() -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&unexpected()))
}
