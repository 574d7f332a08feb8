//! Wire format for messages between key servers. A frame consists of a length, a version and one
//! message.
//!
//! Every frame carries the cluster ID, the sender's node ID and the target's node ID. The receiver
//! rejects frames for another node or cluster before it processes them.

use std::time::Duration;

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use zeroize::Zeroizing;

use crate::raft_layout;
use crate::raft_types::{
    CommandBytes, KeyServerNode, NodeId, OutcomeBytes, RaftClusterId, SigningKeyFingerprints,
    SnapshotMeta, Types, Vote,
};
use crate::storage::NodeIdentity;

/// Version of the frame format.
pub(crate) const VERSION: u8 = 3;
/// Maximum frame length in bytes. The limit guards against bugs rather than attacks, because peers
/// are already authenticated.
pub(crate) const MAX_FRAME_LEN: usize = 64 << 20;
/// Initial size of a frame's receive buffer in bytes. The buffer doubles each time it fills.
const INITIAL_RECEIVE_BUFFER_LEN: usize = 64 << 10;
/// Maximum time to read or write one frame, from its first byte to its last. Each request also has
/// its own, much shorter timeout.
const FRAME_IO_TIMEOUT: Duration = Duration::from_secs(30);
/// Wildcard target that addresses whichever node receives the frame.
pub(crate) const ANY_NODE: NodeId = 0;

/// One message with its envelope.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Frame {
    /// ID of the sender's cluster, or `None` if the sender has not joined a cluster.
    pub(crate) incarnation: Option<RaftClusterId>,
    pub(crate) sender: NodeId,
    /// ID of the destination node, or [`ANY_NODE`].
    pub(crate) target: NodeId,
    /// Request ID, which matches a response to its request within one connection.
    pub(crate) id: u64,
    pub(crate) body: Body,
}

impl Frame {
    /// Creates a frame sent by the node with the given `identity`.
    pub(crate) fn new(identity: NodeIdentity, target: NodeId, id: u64, body: Body) -> Self {
        Self { incarnation: identity.incarnation, sender: identity.node_id, target, id, body }
    }
}

/// The payload of a frame: a request, a response or a connection control message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    Request(Box<PeerRequest>),
    Answer(Box<Result<PeerResponse, PeerRejection>>),
    /// A notice that this connection will soon close. The server sends it so that the client opens
    /// a new connection.
    Renew,
}

/// A request from one key server to another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    /// Queries the peer's identity, optionally including the sender's own details.
    Hello(Option<Box<AdvertisedNodeInfo>>),
    Append(#[serde(with = "raft_layout")] AppendEntriesRequest<Types>),
    Vote(#[serde(with = "raft_layout")] VoteRequest<Types>),
    PreVote(#[serde(with = "raft_layout")] VoteRequest<Types>),
    TransferLeader(#[serde(with = "raft_layout")] TransferLeaderRequest<Types>),
    Snapshot(SnapshotChunk),
    Propose(CommandBytes),
}

/// Information that a key server sends about itself when it queries a peer's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedNodeInfo {
    pub node: KeyServerNode,
    /// Whether the sender has an empty log and requests to join the cluster.
    pub newcomer: bool,
    /// Fingerprints of the rekey signing keys in the sender's state.
    pub signing_keys: SigningKeyFingerprints,
}

/// Part of a snapshot; chunks of one transfer arrive in order on one connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    #[serde(with = "raft_layout")]
    pub(crate) vote: Vote,
    #[serde(with = "raft_layout")]
    pub(crate) meta: SnapshotMeta,
    /// Placeholder for an unused name field in the wire format. Always zero, which encodes an empty
    /// string.
    pub(crate) reserved: u8,
    pub(crate) transfer: u64,
    pub(crate) offset: u64,
    pub(crate) data: CommandBytes,
    pub(crate) last: bool,
}

/// The response to the [`PeerRequest`] variant of the same name.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerResponse {
    Hello(IdentityResponse),
    Append(#[serde(with = "raft_layout")] AppendEntriesResponse<Types>),
    Vote(#[serde(with = "raft_layout")] VoteResponse<Types>),
    PreVote(#[serde(with = "raft_layout")] VoteResponse<Types>),
    TransferLeader(#[serde(with = "raft_layout")] TransferLeaderResponse<Types>),
    /// The acknowledgement of a snapshot chunk. The final chunk's acknowledgement holds the result
    /// of installing the snapshot. All others hold `None`.
    Snapshot(#[serde(with = "raft_layout")] Option<SnapshotResponse<Types>>),
    Propose(Result<AppliedCommand, ProposalFailure>),
}

/// A node's identity and cluster state, sent in response to `PeerRequest::Hello`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityResponse {
    pub node_id: NodeId,
    /// The node's name, addresses and priority.
    pub node: KeyServerNode,
    /// ID of the node's cluster, or `None` if the node has not joined a cluster.
    pub incarnation: Option<RaftClusterId>,
    /// Whether the node's Raft log is initialized.
    pub initialised: bool,
    /// Name of the first key server in the responder's configuration. That key server bootstraps
    /// the cluster.
    pub founder: String,
}

/// The result of a command that was committed and applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedCommand {
    /// Log index of the command.
    pub index: u64,
    /// Encoded result of applying the command.
    pub outcome: OutcomeBytes,
}

/// The failure of a command that was forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalFailure {
    /// The node is not the leader, so the command was not proposed.
    NotLeader,
    /// The command may or may not be committed later.
    Unknown(String),
}

/// The reason a peer rejected a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum PeerRejection {
    /// The two nodes belong to different clusters.
    #[error(
        "the peer belongs to a different Raft cluster (ID {0}); the state of two clusters cannot be merged"
    )]
    Incarnation(RaftClusterId),
    /// The sender has not joined a Raft cluster. Such a node may only send identity queries
    /// (`Hello`).
    #[error(
        "this key server has not joined a Raft cluster yet, so the peer answers only identity queries"
    )]
    NoIncarnation,
    /// The frame reached the wrong node. Holds the ID of the node that received it.
    #[error(
        "unexpected Raft node {0:016x} at this address; the expected node lost its volume or changed its address"
    )]
    OtherNode(NodeId),
    /// An administrator removed the sender from the cluster.
    #[error(
        "this key server was removed from the group; delete the key server, or empty its dataDirectory to let it join again"
    )]
    Removed,
    #[error("Raft has stopped on the peer: {0}")]
    Stopped(String),
    /// A snapshot chunk arrived out of sequence.
    #[error("the Raft snapshot transfer was interrupted: a chunk arrived out of order")]
    SnapshotOrder,
    /// The peer failed to persist the cluster ID.
    #[error("the peer cannot store the cluster ID: {0}")]
    Store(String),
}

/// An error reading or writing a frame, which closes the connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("connection failed")]
    Io(#[from] std::io::Error),
    #[error("Raft frame of {0} bytes exceeds the limit of {MAX_FRAME_LEN} bytes")]
    TooLong(usize),
    #[error("reading or writing a Raft frame timed out after {} s", FRAME_IO_TIMEOUT.as_secs())]
    TimedOut,
    #[error("memory limit for incoming Raft frames exceeded; dropping the largest frame")]
    MemoryLimit,
    #[error("the peer sent unsupported Raft frame version {0}; expected {VERSION}")]
    Version(u8),
    #[error("cannot decode a Raft frame from the peer: {0}")]
    Layout(#[from] postcard::Error),
}

/// Encodes a frame, including its length prefix.
pub(crate) fn encode(frame: &Frame) -> Result<Zeroizing<Vec<u8>>, FrameError> {
    let body = Zeroizing::new(postcard::to_stdvec(frame)?);
    let length = body.len() + 1;
    if length > MAX_FRAME_LEN {
        return Err(FrameError::TooLong(length));
    }
    let prefix = u32::try_from(length).map_err(|_| FrameError::TooLong(length))?;
    let mut out = Zeroizing::new(Vec::with_capacity(length + 4));
    out.extend_from_slice(&prefix.to_be_bytes());
    out.push(VERSION);
    out.extend_from_slice(&body);
    Ok(out)
}

/// Reads one frame and returns it with its size on the wire. The read timeout starts when the first
/// byte arrives.
///
/// Before the buffer grows, the `reserve` callback receives the number of extra bytes. If it
/// returns `false`, the read fails.
pub(crate) async fn read<R: AsyncRead + Unpin>(
    reader: &mut R,
    reserve: impl Fn(usize) -> bool,
) -> Result<(Frame, usize), FrameError> {
    read_with_timeout(FRAME_IO_TIMEOUT, reader, reserve).await
}

async fn read_with_timeout<R: AsyncRead + Unpin>(
    timeout: Duration,
    reader: &mut R,
    reserve: impl Fn(usize) -> bool,
) -> Result<(Frame, usize), FrameError> {
    let first = reader.read_u8().await?;
    let (bytes, length) = run_with_timeout(timeout, async {
        let mut rest = [0; 3];
        reader.read_exact(&mut rest).await?;
        let [second, third, fourth] = rest;
        let length = u32::from_be_bytes([first, second, third, fourth]);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > MAX_FRAME_LEN {
            return Err(FrameError::TooLong(length));
        }
        Ok((read_body(reader, length, reserve).await?, length))
    })
    .await?;
    Ok((decode(&bytes)?, length + 4))
}

/// Decodes a frame without its length prefix.
fn decode(bytes: &[u8]) -> Result<Frame, FrameError> {
    match bytes.split_first() {
        Some((&VERSION, body)) => Ok(postcard::from_bytes(body)?),
        Some((version, _)) => Err(FrameError::Version(*version)),
        None => Err(FrameError::Version(0)),
    }
}

/// Decodes a frame and encodes it again, both without the length prefix. For fuzzing.
pub fn reencode_frame(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(encode(&decode(bytes).ok()?).ok()?.split_off(4))
}

/// Reads a frame body of the given length. The buffer starts small and doubles only when full, so
/// memory use is proportional to the received data.
async fn read_body<R: AsyncRead + Unpin>(
    reader: &mut R,
    length: usize,
    reserve: impl Fn(usize) -> bool,
) -> Result<Zeroizing<Vec<u8>>, FrameError> {
    let mut bytes = Zeroizing::new(Vec::new());
    while bytes.len() < length {
        let filled = bytes.len();
        let next = (filled * 2).max(INITIAL_RECEIVE_BUFFER_LEN).min(length);
        if !reserve(next - filled) {
            return Err(FrameError::MemoryLimit);
        }
        // Copy into a new buffer, because reallocating would leave behind a copy that is never
        // zeroized.
        let mut larger = Zeroizing::new(Vec::with_capacity(next));
        larger.extend_from_slice(&bytes);
        larger.resize(next, 0);
        reader.read_exact(larger.get_mut(filled..).unwrap_or_default()).await?;
        bytes = larger;
    }
    Ok(bytes)
}

async fn run_with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = Result<T, FrameError>>,
) -> Result<T, FrameError> {
    let done = tokio::time::timeout(timeout, future).await;
    done.unwrap_or(Err(FrameError::TimedOut))
}

/// Writes one encoded frame.
pub(crate) async fn write<W: AsyncWrite + Unpin>(
    writer: &mut W,
    bytes: &[u8],
) -> Result<(), FrameError> {
    run_with_timeout(FRAME_IO_TIMEOUT, async {
        writer.write_all(bytes).await?;
        Ok(writer.flush().await?)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::EntryPayload;
    use openraft::raft::TransferLeaderError;

    use super::*;
    use crate::raft_types::{CommittedLeaderId, Entry, LogId, Membership, StoredMembership};

    fn frame() -> Frame {
        Frame {
            incarnation: Some(RaftClusterId([3; 16])),
            sender: 1,
            target: ANY_NODE,
            id: 9,
            body: Body::Request(Box::new(PeerRequest::Propose(CommandBytes::new(vec![5; 40])))),
        }
    }

    /// Returns a sample of every message type.
    fn sample_messages() -> Vec<Body> {
        let position = |index| LogId::new(CommittedLeaderId { term: 2, node_id: 3 }, index);
        let vote = Vote::new(4, 5);
        let node = KeyServerNode { name: "ks-0".to_owned(), ..KeyServerNode::default() };
        let nodes = BTreeMap::from([(6, node.clone())]);
        let membership = Membership::new(vec![BTreeSet::from([6])], nodes).expect("one voter");
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(CommandBytes::new(vec![7; 3])),
            EntryPayload::Membership(membership.clone()),
        ];
        let meta = SnapshotMeta {
            last_log_id: Some(position(8)),
            last_membership: StoredMembership::new(Some(position(1)), membership),
        };
        let hello = IdentityResponse {
            node_id: 6,
            node: node.clone(),
            incarnation: Some(RaftClusterId([9; 16])),
            initialised: true,
            founder: "ks-0".to_owned(),
        };
        let introduction = AdvertisedNodeInfo {
            node,
            newcomer: true,
            signing_keys: SigningKeyFingerprints::from([(
                "wan".to_owned(),
                "sha256:00".to_owned(),
            )]),
        };
        let requests = [
            PeerRequest::Hello(Some(Box::new(introduction))),
            PeerRequest::Append(AppendEntriesRequest {
                vote,
                prev_log_id: Some(position(8)),
                entries: payloads
                    .into_iter()
                    .map(|payload| Entry { log_id: position(9), payload })
                    .collect(),
                leader_commit: None,
            }),
            PeerRequest::Vote(VoteRequest::new(vote, Some(position(8)))),
            PeerRequest::PreVote(VoteRequest::new(vote, None)),
            PeerRequest::TransferLeader(TransferLeaderRequest::new(vote, 6, Some(position(8)))),
            PeerRequest::Snapshot(SnapshotChunk {
                vote,
                meta,
                reserved: 0,
                transfer: 1,
                offset: 2,
                data: CommandBytes::new(vec![7; 3]),
                last: true,
            }),
            PeerRequest::Propose(CommandBytes::new(vec![7; 3])),
        ];
        let responses = [
            PeerResponse::Hello(hello),
            PeerResponse::Append(AppendEntriesResponse::Success),
            PeerResponse::Append(AppendEntriesResponse::PartialSuccess(Some(position(8)))),
            PeerResponse::Append(AppendEntriesResponse::Conflict),
            PeerResponse::Append(AppendEntriesResponse::HigherVote(vote)),
            PeerResponse::Vote(VoteResponse::new(vote, Some(position(8)), true)),
            PeerResponse::PreVote(VoteResponse::new(vote, None, false)),
            PeerResponse::TransferLeader(Ok(())),
            PeerResponse::Snapshot(Some(SnapshotResponse::new(vote))),
            PeerResponse::Propose(Ok(AppliedCommand {
                index: 9,
                outcome: OutcomeBytes::new(vec![7; 3]),
            })),
            PeerResponse::Propose(Err(ProposalFailure::NotLeader)),
        ];
        let requests = requests.into_iter().map(Box::new).map(Body::Request);
        let responses = responses.into_iter().map(|it| Body::Answer(Box::new(Ok(it))));
        let rejected = Body::Answer(Box::new(Err(PeerRejection::Removed)));
        let others = [rejected, Body::Renew];
        let not_transferred = [
            TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new_committed(6, 7) },
            TransferLeaderError::LogNotFlushed { expected: Some(position(8)), actual: None },
        ]
        .map(|error| Body::Answer(Box::new(Ok(PeerResponse::TransferLeader(Err(error))))));
        requests.chain(responses).chain(others).chain(not_transferred).collect()
    }

    #[test]
    fn wire_format_matches_golden_file() {
        let written: String = sample_messages()
            .into_iter()
            .map(|body| {
                let bytes = encode(&Frame { body, ..frame() }).expect("encodes");
                hex::encode(bytes.as_slice()) + "\n"
            })
            .collect();
        assert_eq!(written, include_str!("frames.txt"));
        for (line, body) in written.lines().zip(sample_messages()) {
            let bytes = hex::decode(line).expect("hexadecimal");
            let read: Frame = postcard::from_bytes(&bytes[5..]).expect("decodes");
            assert_eq!(format!("{:?}", read.body), format!("{body:?}"));
        }
    }

    #[tokio::test]
    async fn frame_round_trips() {
        let bytes = encode(&frame()).expect("encodes");
        let (read, length) = read(&mut bytes.as_slice(), |_| true).await.expect("decodes");
        assert_eq!(format!("{read:?}"), format!("{:?}", frame()));
        assert_eq!(length, bytes.len());
    }

    #[tokio::test]
    async fn rejects_unknown_version_and_oversized_length() {
        let mut bytes = encode(&frame()).expect("encodes");
        bytes[4] = 9;
        assert!(matches!(read(&mut bytes.as_slice(), |_| true).await, Err(FrameError::Version(9))));
        bytes[0] = 0xff;
        assert!(matches!(read(&mut bytes.as_slice(), |_| true).await, Err(FrameError::TooLong(_))));
    }

    #[tokio::test]
    async fn rejects_truncated_frame() {
        let bytes = encode(&frame()).expect("encodes");
        for length in 0..bytes.len() {
            assert!(read(&mut &bytes[..length], |_| true).await.is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_starts_at_first_byte_of_frame() {
        let bytes = encode(&frame()).expect("encodes");
        let (mut ours, mut theirs) = tokio::io::duplex(1024);
        let later = async {
            tokio::time::sleep(2 * FRAME_IO_TIMEOUT).await;
            theirs.write_all(&bytes).await.expect("written");
        };
        let reading = read(&mut ours, |_| true);
        let (whole, ()) = tokio::join!(reading, later);
        assert!(whole.is_ok(), "{whole:?}");
        theirs.write_all(&bytes[..9]).await.expect("written");
        let part = read(&mut ours, |_| true).await;
        assert!(matches!(part, Err(FrameError::TimedOut)), "{part:?}");
    }

    #[tokio::test]
    async fn memory_is_reserved_only_as_bytes_arrive() {
        let available = 3 * INITIAL_RECEIVE_BUFFER_LEN;
        let mut bytes = u32::try_from(MAX_FRAME_LEN).expect("fits").to_be_bytes().to_vec();
        bytes.resize(4 + available, 0);
        let reserved_len = std::cell::Cell::new(0);
        let reserve = |more| {
            reserved_len.set(reserved_len.get() + more);
            true
        };
        assert!(read(&mut bytes.as_slice(), reserve).await.is_err());
        assert!(reserved_len.get() <= 2 * available, "{}", reserved_len.get());
        let rejected = read(&mut bytes.as_slice(), |more| more <= INITIAL_RECEIVE_BUFFER_LEN).await;
        assert!(matches!(rejected, Err(FrameError::MemoryLimit)), "{rejected:?}");
    }
}
