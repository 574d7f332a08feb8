//! Handles requests from other key servers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Mutex;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use prometheus_client::metrics::counter::Counter;
use runtime::lock;
use runtime::log_limiter::Seldom;
use runtime::tell;
use tokio::sync::watch;
use zeroize::Zeroizing;

use super::transport::Heard;
use super::transport::frame::{
    ANYONE, Answer, Body, Frame, Hello, Introduction, Refusal, Request, SnapshotChunk,
};
use crate::messages;
use crate::raft::Links;
use crate::raft::foreign_peers::ForeignPeer;
use crate::raft::state_machine::Application;
use crate::raft_types::{Incarnation, NodeId, Snapshot, SnapshotOctets, Types, retired};

const LONGEST_SNAPSHOT: usize = 1 << 30;

/// Handler for incoming Raft requests.
pub(super) struct Service<A: Application> {
    pub(super) links: Links<A>,
    /// Time and sender of the last message received from the leader.
    heard: watch::Sender<Option<Heard>>,
    /// Counter of connections and messages rejected because the sender is not a key server of this
    /// cluster.
    pub(super) refused: Counter,
    /// Rate limiter for log messages about rejected connections.
    pub(super) refusals: Seldom,
    transfers: Mutex<HashMap<NodeId, Transfer>>,
}

/// A snapshot that is being received.
struct Transfer {
    id: u64,
    octets: Zeroizing<Vec<u8>>,
}

impl<A: Application> Service<A> {
    /// Creates a service that publishes leader messages to `leader_contact` and counts rejections
    /// in `peers_rejected`.
    pub(crate) fn new(
        links: Links<A>,
        heard: watch::Sender<Option<Heard>>,
        refused: Counter,
    ) -> Self {
        Self {
            links,
            heard,
            refused,
            refusals: Seldom::default(),
            transfers: Mutex::default(),
        }
    }

    /// Records a rejected key server and the ID of its cluster. Returns whether the peer is new or
    /// its cluster ID changed.
    fn note_stranger(&self, stranger: &Introduction, incarnation: Option<Incarnation>) -> bool {
        let foreign_peer = ForeignPeer {
            name: stranger.node.name.clone(),
            address: stranger.node.raft_address.clone(),
            incarnation,
            signing_keys: stranger.signing_keys.clone(),
        };
        self.links
            .foreign_peers
            .note(runtime::clock::now(), foreign_peer)
    }

    /// Records a join request if the configuration allows the sender to join.
    fn receive(&self, newcomer: Introduction) {
        let (name, address) = (&newcomer.node.name, &newcomer.node.raft_address);
        let (found, admitted) = {
            let roster = self.links.roster.borrow();
            (roster.finds(name, address), roster.admits(name, address))
        };
        if found {
            self.links
                .join_requests
                .note(runtime::clock::now(), newcomer.node);
        } else if !admitted {
            self.refused.inc();
            if self.note_stranger(&newcomer, None) {
                tell!(&messages::PEER_NOT_CONFIGURED, peer = name, address);
            }
        }
    }

    /// Counts a request of `received` bytes and its response of `sent` bytes, if the sender is a
    /// cluster member.
    pub(super) fn count(&self, sender: NodeId, received: usize, sent: usize) {
        let metrics = self.links.raft.metrics();
        let metrics = metrics.borrow_watched();
        if let Some(node) = metrics.membership_config.get_node(&sender) {
            let meter = self.links.peers.meters().of(&node.raft_address);
            meter.received(received);
            meter.sent(sent);
        }
    }

    /// Handles a request received from `source`.
    pub(super) async fn handle(&self, frame: Frame, source: IpAddr) -> Result<Answer, Refusal> {
        let Body::Request(request) = frame.body else {
            return Err(Refusal::SnapshotOrder);
        };
        let identity = self.links.store.identity();
        if let (Some(own), Some(theirs)) = (identity.incarnation, frame.incarnation)
            && own != theirs
        {
            self.refused.inc();
            if let Request::Hello(Some(stranger)) = *request
                && self.note_stranger(&stranger, Some(theirs))
            {
                let (peer, address) = (stranger.node.name, stranger.node.raft_address);
                tell!(&messages::PEER_FOREIGN, %own, %theirs, peer, address);
            }
            return Err(Refusal::Incarnation(own));
        }
        if self.removed(frame.sender) {
            self.refused.inc();
            return Err(Refusal::Removed);
        }
        if let Request::Hello(introduction) = *request {
            if let (None, Some(incarnation)) = (identity.incarnation, frame.incarnation) {
                self.links
                    .join_requests
                    .heard_formed(runtime::clock::now(), incarnation);
            }
            if let Some(peer) = &introduction {
                self.links
                    .peers
                    .sightings()
                    .note(&peer.node.raft_address, source);
            }
            if let Some(newcomer) = introduction.filter(|it| it.newcomer) {
                self.receive(*newcomer);
            }
            return Ok(Answer::Hello(self.hello().await?));
        }
        if frame.target != ANYONE && frame.target != identity.node_id {
            return Err(Refusal::OtherNode(identity.node_id));
        }
        let incarnation = frame.incarnation.ok_or(Refusal::NoIncarnation)?;
        // A node without state joins the first cluster that sends it a Raft request. The transport
        // has already authenticated the sender.
        let adopted = self.links.store.adopt(incarnation).await;
        adopted.map_err(|error| Refusal::Store(error.to_string()))?;
        self.consensus(frame.sender, *request).await
    }

    async fn consensus(&self, sender: NodeId, request: Request) -> Result<Answer, Refusal> {
        let raft = &self.links.raft;
        Ok(match request {
            Request::Hello(_) => Answer::Hello(self.hello().await?),
            Request::Append(request) => {
                if self.contradicts_committed(&request) {
                    self.links.diverged.send_replace(true);
                    return Err(stopped("the Raft log has diverged and will be discarded"));
                }
                let answer = raft.append_entries(request).await.map_err(stopped)?;
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    let at = runtime::clock::now();
                    self.heard.send_replace(Some(Heard { at, leader: sender }));
                }
                Answer::Append(answer)
            }
            Request::Vote(vote) => {
                let is_witness = self.links.application.is_current();
                let mut response = raft.vote(vote).await.map_err(stopped)?;
                response.last_log_id = response.last_log_id.filter(|_| is_witness);
                Answer::Vote(response)
            }
            Request::PreVote(vote) => Answer::PreVote(raft.pre_vote(vote).await.map_err(stopped)?),
            Request::TransferLeader(request) => {
                let term = request.from_leader().leader_id.term;
                self.links.witnesses.record_transfer(sender, term);
                let answer = raft.handle_transfer_leader(request).await;
                Answer::TransferLeader(answer.map_err(stopped)?)
            }
            Request::Snapshot(chunk) => self.snapshot(sender, chunk).await?,
            Request::Propose(command) => {
                Answer::Propose(self.links.write_if_accepted(command).await)
            }
        })
    }

    /// Returns whether a legitimate leader has an entry of a later term at an index that is already
    /// committed here. This can happen only if the key servers that elected the leader were
    /// restored from snapshots.
    fn contradicts_committed(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let Some(committed) = self.links.store.committed() else {
            return false;
        };
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let mut ids = request.prev_log_id.into_iter().chain(entries);
        ids.any(|id| id.index() <= committed.index() && id > committed)
            && request.vote >= self.links.raft.metrics().borrow_watched().vote
    }

    /// Returns whether the local membership records `sender` as removed by an administrator.
    fn removed(&self, sender: NodeId) -> bool {
        let metrics = self.links.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.get_node(&sender).is_none()
            && retired(membership).any(|retired| retired.node_id == sender)
    }

    async fn hello(&self) -> Result<Hello, Refusal> {
        let identity = self.links.store.identity();
        let (node, founder) = {
            let roster = self.links.roster.borrow();
            (roster.own.clone(), roster.founder().to_owned())
        };
        Ok(Hello {
            node_id: identity.node_id,
            node,
            founder,
            incarnation: identity.incarnation,
            initialised: self.links.raft.is_initialized().await.map_err(stopped)?,
        })
    }

    async fn snapshot(&self, sender: NodeId, chunk: SnapshotChunk) -> Result<Answer, Refusal> {
        let complete = {
            let mut transfers = lock(&self.transfers);
            if chunk.offset == 0 {
                let (id, octets) = (chunk.transfer, Zeroizing::default());
                transfers.insert(sender, Transfer { id, octets });
            }
            let transfer = transfers
                .get_mut(&sender)
                .filter(|transfer| {
                    transfer.id == chunk.transfer
                        && transfer.octets.len() as u64 == chunk.offset
                        && transfer.octets.len() < LONGEST_SNAPSHOT
                })
                .ok_or(Refusal::SnapshotOrder)?;
            transfer.octets.extend_from_slice(chunk.data.as_slice());
            if !chunk.last {
                return Ok(Answer::Snapshot(None));
            }
            transfers.remove(&sender)
        };
        let mut octets = complete.ok_or(Refusal::SnapshotOrder)?.octets;
        let snapshot = Snapshot {
            meta: chunk.meta,
            snapshot: SnapshotOctets::new(std::mem::take(&mut *octets)),
        };
        let installed = self
            .links
            .raft
            .install_full_snapshot(chunk.vote, snapshot)
            .await;
        Ok(Answer::Snapshot(Some(installed.map_err(stopped)?)))
    }
}

fn stopped(error: impl std::fmt::Display) -> Refusal {
    Refusal::Stopped(error.to_string())
}
