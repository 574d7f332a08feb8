//! Wire format between key servers. A frame consists of a length, a version and one message.
//!
//! Every frame carries the cluster ID (incarnation) and the node IDs of the sender and the target.
//! A frame that reaches the wrong node or another cluster is therefore rejected before it is
//! processed.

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
    CommandOctets, Incarnation, KeyServerNode, NodeId, OutcomeOctets, SigningKeys, SnapshotMeta,
    Types, Vote,
};
use crate::storage::Identity;

/// Version of the frame format.
pub(crate) const VERSION: u8 = 3;
/// Maximum frame length in bytes. Peers are already authenticated, so this limit protects against
/// bugs.
pub(crate) const LONGEST: usize = 64 << 20;
/// Initial size of a frame's receive buffer in bytes. The buffer doubles each time it fills.
const FIRST_STEP: usize = 64 << 10;
/// Maximum time to read or write one frame, from its first byte to its last. Requests time out much
/// sooner.
const PATIENCE: Duration = Duration::from_secs(30);
/// Wildcard target that addresses whichever node receives the frame.
pub(crate) const ANYONE: NodeId = 0;

/// One message with its envelope.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Frame {
    /// ID of the sender's cluster, or `None` if the sender has not joined a cluster.
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) sender: NodeId,
    /// ID of the destination node, or [`ANY_NODE`].
    pub(crate) target: NodeId,
    /// Request ID, which matches a response to its request within one connection.
    pub(crate) id: u64,
    pub(crate) body: Body,
}

impl Frame {
    /// Creates a frame sent by the node with the given `identity`.
    pub(crate) fn new(own: Identity, target: NodeId, id: u64, body: Body) -> Self {
        Self {
            incarnation: own.incarnation,
            sender: own.node_id,
            target,
            id,
            body,
        }
    }
}

/// The payload of a frame: a request, a response or a connection control message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    Request(Box<Request>),
    Answer(Box<Result<Answer, Refusal>>),
    /// Sent by the accepting side to request a replacement for a connection that will soon be
    /// closed.
    Renew,
}

/// A request from one key server to another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Queries the peer's identity, optionally including the sender's own details.
    Hello(Option<Box<Introduction>>),
    Append(#[serde(with = "raft_layout")] AppendEntriesRequest<Types>),
    Vote(#[serde(with = "raft_layout")] VoteRequest<Types>),
    PreVote(#[serde(with = "raft_layout")] VoteRequest<Types>),
    TransferLeader(#[serde(with = "raft_layout")] TransferLeaderRequest<Types>),
    Snapshot(SnapshotChunk),
    Propose(CommandOctets),
}

/// The sender's details, included in a hello request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    pub node: KeyServerNode,
    /// Whether the sender has an empty log and requests to join the cluster.
    pub newcomer: bool,
    /// Fingerprints of the rekey signing keys in the sender's state.
    pub signing_keys: SigningKeys,
}

/// Part of a snapshot; chunks of one transfer arrive in order on one connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    #[serde(with = "raft_layout")]
    pub(crate) vote: Vote,
    #[serde(with = "raft_layout")]
    pub(crate) meta: SnapshotMeta,
    /// Always zero. The wire format has a length byte here for a name that is always empty.
    pub(crate) reserved: u8,
    pub(crate) transfer: u64,
    pub(crate) offset: u64,
    pub(crate) data: CommandOctets,
    pub(crate) last: bool,
}

/// The response to the [`PeerRequest`] variant of the same name.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Hello(Hello),
    Append(#[serde(with = "raft_layout")] AppendEntriesResponse<Types>),
    Vote(#[serde(with = "raft_layout")] VoteResponse<Types>),
    PreVote(#[serde(with = "raft_layout")] VoteResponse<Types>),
    TransferLeader(#[serde(with = "raft_layout")] TransferLeaderResponse<Types>),
    /// Acknowledges a snapshot chunk. Only the last chunk's acknowledgement contains a response.
    Snapshot(#[serde(with = "raft_layout")] Option<SnapshotResponse<Types>>),
    Propose(Result<Applied, ProposalRefusal>),
}

/// The response to a hello request: the responding node's identity and cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub node_id: NodeId,
    /// The node's name, addresses and priority.
    pub node: KeyServerNode,
    /// ID of the node's cluster, or `None` if the node has not joined a cluster.
    pub incarnation: Option<Incarnation>,
    /// Whether the node's Raft log is initialized.
    pub initialised: bool,
    /// Name of the key server that bootstraps the cluster, according to the responding node's
    /// configuration.
    pub founder: String,
}

/// The result of a command that was committed and applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Log index of the command.
    pub index: u64,
    /// Encoded result of applying the command.
    pub outcome: OutcomeOctets,
}

/// The failure of a command that was forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalRefusal {
    /// The node is not the leader, so the command was not proposed.
    NotLeader,
    /// The command may or may not be committed later.
    Unknown(String),
}

/// The reason a peer rejected a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The two nodes belong to different clusters.
    #[error(
        "the peer belongs to incarnation {0}, which is a different Raft cluster; the state of two clusters cannot be merged"
    )]
    Incarnation(Incarnation),
    /// A sender without a cluster ID sent a request other than hello.
    #[error("the peer accepts only hello requests from a key server that has not joined a cluster")]
    NoIncarnation,
    /// The node at this address has a different node ID than the frame's target.
    #[error("found node {0:016x} at this address; the expected node lost its volume or moved")]
    OtherNode(NodeId),
    /// An administrator removed the sender from the cluster.
    #[error(
        "this key server was removed from the group; delete it, or empty its dataDirectory to let it join again"
    )]
    Removed,
    #[error("Raft has stopped on the peer: {0}")]
    Stopped(String),
    /// A snapshot chunk arrived out of sequence.
    #[error("the snapshot transfer was interrupted")]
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
    #[error("frame of {0} bytes exceeds the limit of {LONGEST}")]
    TooLong(usize),
    #[error("frame transfer timed out after {} s", PATIENCE.as_secs())]
    Late,
    #[error("memory limit for incoming frames exceeded; dropping the largest frame")]
    TooMuch,
    #[error("unsupported frame version {0}; expected {VERSION}")]
    Version(u8),
    #[error("cannot decode frame: {0}")]
    Layout(#[from] postcard::Error),
}

/// Encodes a frame, including its length prefix.
pub(crate) fn encode(frame: &Frame) -> Result<Zeroizing<Vec<u8>>, FrameError> {
    let body = Zeroizing::new(postcard::to_stdvec(frame)?);
    let length = body.len() + 1;
    if length > LONGEST {
        return Err(FrameError::TooLong(length));
    }
    let prefix = u32::try_from(length).map_err(|_| FrameError::TooLong(length))?;
    let mut out = Zeroizing::new(Vec::with_capacity(length + 4));
    out.extend_from_slice(&prefix.to_be_bytes());
    out.push(VERSION);
    out.extend_from_slice(&body);
    Ok(out)
}

/// Reads one frame and returns it with its size on the wire.
///
/// Before the buffer grows, `reserve` is called with the number of additional bytes and may deny
/// them. There is no timeout while waiting for a frame to start.
pub(crate) async fn read<R: AsyncRead + Unpin>(
    reader: &mut R,
    admits: impl Fn(usize) -> bool,
) -> Result<(Frame, usize), FrameError> {
    read_within(PATIENCE, reader, admits).await
}

async fn read_within<R: AsyncRead + Unpin>(
    patience: Duration,
    reader: &mut R,
    admits: impl Fn(usize) -> bool,
) -> Result<(Frame, usize), FrameError> {
    let first = reader.read_u8().await?;
    let (octets, length) = within(patience, async {
        let mut rest = [0; 3];
        reader.read_exact(&mut rest).await?;
        let [second, third, fourth] = rest;
        let length = u32::from_be_bytes([first, second, third, fourth]);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > LONGEST {
            return Err(FrameError::TooLong(length));
        }
        Ok((arriving(reader, length, admits).await?, length))
    })
    .await?;
    match octets.split_first() {
        Some((&VERSION, body)) => Ok((postcard::from_bytes(body)?, length + 4)),
        Some((version, _)) => Err(FrameError::Version(*version)),
        None => Err(FrameError::Version(0)),
    }
}

/// Reads `length` bytes. After the initial allocation, the buffer is at most twice the size of the
/// data received so far.
async fn arriving<R: AsyncRead + Unpin>(
    reader: &mut R,
    length: usize,
    admits: impl Fn(usize) -> bool,
) -> Result<Zeroizing<Vec<u8>>, FrameError> {
    let mut octets = Zeroizing::new(Vec::new());
    while octets.len() < length {
        let here = octets.len();
        let next = (here * 2).max(FIRST_STEP).min(length);
        if !admits(next - here) {
            return Err(FrameError::TooMuch);
        }
        // Copy into a new buffer, because reallocating would leave behind a copy that is never
        // zeroized.
        let mut larger = Zeroizing::new(Vec::with_capacity(next));
        larger.extend_from_slice(&octets);
        larger.resize(next, 0);
        reader
            .read_exact(larger.get_mut(here..).unwrap_or_default())
            .await?;
        octets = larger;
    }
    Ok(octets)
}

async fn within<T>(
    patience: Duration,
    work: impl Future<Output = Result<T, FrameError>>,
) -> Result<T, FrameError> {
    let done = tokio::time::timeout(patience, work).await;
    done.unwrap_or(Err(FrameError::Late))
}

/// Writes one encoded frame.
pub(crate) async fn write<W: AsyncWrite + Unpin>(
    writer: &mut W,
    octets: &[u8],
) -> Result<(), FrameError> {
    within(PATIENCE, async {
        writer.write_all(octets).await?;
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
            incarnation: Some(Incarnation([3; 16])),
            sender: 1,
            target: ANYONE,
            id: 9,
            body: Body::Request(Box::new(Request::Propose(CommandOctets::new(vec![5; 40])))),
        }
    }

    /// Returns a sample of every message type.
    fn one_of_each() -> Vec<Body> {
        let position = |index| {
            LogId::new(
                CommittedLeaderId {
                    term: 2,
                    node_id: 3,
                },
                index,
            )
        };
        let vote = Vote::new(4, 5);
        let node = KeyServerNode {
            name: "ks-0".to_owned(),
            ..KeyServerNode::default()
        };
        let nodes = BTreeMap::from([(6, node.clone())]);
        let membership = Membership::new(vec![BTreeSet::from([6])], nodes).expect("one voter");
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(CommandOctets::new(vec![7; 3])),
            EntryPayload::Membership(membership.clone()),
        ];
        let meta = SnapshotMeta {
            last_log_id: Some(position(8)),
            last_membership: StoredMembership::new(Some(position(1)), membership),
        };
        let hello = Hello {
            node_id: 6,
            node: node.clone(),
            incarnation: Some(Incarnation([9; 16])),
            initialised: true,
            founder: "ks-0".to_owned(),
        };
        let introduction = Introduction {
            node,
            newcomer: true,
            signing_keys: SigningKeys::from([("wan".to_owned(), "sha256:00".to_owned())]),
        };
        let requests = [
            Request::Hello(Some(Box::new(introduction))),
            Request::Append(AppendEntriesRequest {
                vote,
                prev_log_id: Some(position(8)),
                entries: payloads
                    .into_iter()
                    .map(|payload| Entry {
                        log_id: position(9),
                        payload,
                    })
                    .collect(),
                leader_commit: None,
            }),
            Request::Vote(VoteRequest::new(vote, Some(position(8)))),
            Request::PreVote(VoteRequest::new(vote, None)),
            Request::TransferLeader(TransferLeaderRequest::new(vote, 6, Some(position(8)))),
            Request::Snapshot(SnapshotChunk {
                vote,
                meta,
                reserved: 0,
                transfer: 1,
                offset: 2,
                data: CommandOctets::new(vec![7; 3]),
                last: true,
            }),
            Request::Propose(CommandOctets::new(vec![7; 3])),
        ];
        let answers = [
            Answer::Hello(hello),
            Answer::Append(AppendEntriesResponse::Success),
            Answer::Append(AppendEntriesResponse::PartialSuccess(Some(position(8)))),
            Answer::Append(AppendEntriesResponse::Conflict),
            Answer::Append(AppendEntriesResponse::HigherVote(vote)),
            Answer::Vote(VoteResponse::new(vote, Some(position(8)), true)),
            Answer::PreVote(VoteResponse::new(vote, None, false)),
            Answer::TransferLeader(Ok(())),
            Answer::Snapshot(Some(SnapshotResponse::new(vote))),
            Answer::Propose(Ok(Applied {
                index: 9,
                outcome: OutcomeOctets::new(vec![7; 3]),
            })),
            Answer::Propose(Err(ProposalRefusal::NotLeader)),
        ];
        let requests = requests.into_iter().map(Box::new).map(Body::Request);
        let answers = answers.into_iter().map(|it| Body::Answer(Box::new(Ok(it))));
        let refused = Body::Answer(Box::new(Err(Refusal::Removed)));
        let others = [refused, Body::Renew];
        let not_transferred = [
            TransferLeaderError::VoteChanged {
                expected: vote,
                actual: Vote::new_committed(6, 7),
            },
            TransferLeaderError::LogNotFlushed {
                expected: Some(position(8)),
                actual: None,
            },
        ]
        .map(|error| Body::Answer(Box::new(Ok(Answer::TransferLeader(Err(error))))));
        requests
            .chain(answers)
            .chain(others)
            .chain(not_transferred)
            .collect()
    }

    #[test]
    fn key_servers_of_other_releases_read_every_message() {
        let written: String = one_of_each()
            .into_iter()
            .map(|body| {
                let octets = encode(&Frame { body, ..frame() }).expect("encodes");
                hex::encode(octets.as_slice()) + "\n"
            })
            .collect();
        assert_eq!(written, include_str!("frames.txt"));
        for (line, body) in written.lines().zip(one_of_each()) {
            let octets = hex::decode(line).expect("hexadecimal");
            let read: Frame = postcard::from_bytes(&octets[5..]).expect("decodes");
            assert_eq!(format!("{:?}", read.body), format!("{body:?}"));
        }
    }

    #[tokio::test]
    async fn a_frame_survives_the_wire() {
        let octets = encode(&frame()).expect("encodes");
        let (read, length) = read(&mut octets.as_slice(), |_| true)
            .await
            .expect("decodes");
        assert_eq!(format!("{read:?}"), format!("{:?}", frame()));
        assert_eq!(length, octets.len());
    }

    #[tokio::test]
    async fn an_unknown_version_and_an_absurd_length_are_refused() {
        let mut octets = encode(&frame()).expect("encodes");
        octets[4] = 9;
        assert!(matches!(
            read(&mut octets.as_slice(), |_| true).await,
            Err(FrameError::Version(9))
        ));
        octets[0] = 0xff;
        assert!(matches!(
            read(&mut octets.as_slice(), |_| true).await,
            Err(FrameError::TooLong(_))
        ));
    }

    #[tokio::test]
    async fn a_truncated_frame_is_an_error_and_no_panic() {
        let octets = encode(&frame()).expect("encodes");
        for length in 0..octets.len() {
            assert!(read(&mut &octets[..length], |_| true).await.is_err());
        }
    }

    #[tokio::test]
    async fn a_frame_has_a_deadline_and_the_time_before_it_has_none() {
        let octets = encode(&frame()).expect("encodes");
        let (mut ours, mut theirs) = tokio::io::duplex(1024);
        let later = async {
            for _ in 0..9 {
                tokio::task::yield_now().await;
            }
            theirs.write_all(&octets).await.expect("written");
        };
        // A zero timeout is enough when the whole frame arrives at once.
        let reading = read_within(Duration::ZERO, &mut ours, |_| true);
        let (whole, ()) = tokio::join!(reading, later);
        assert!(whole.is_ok(), "{whole:?}");
        theirs.write_all(&octets[..9]).await.expect("written");
        let part = read_within(Duration::ZERO, &mut ours, |_| true).await;
        assert!(matches!(part, Err(FrameError::Late)), "{part:?}");
    }

    #[tokio::test]
    async fn memory_is_asked_for_only_as_octets_arrive() {
        let there = 3 * FIRST_STEP;
        let mut octets = u32::try_from(LONGEST).expect("fits").to_be_bytes().to_vec();
        octets.resize(4 + there, 0);
        let taken = std::cell::Cell::new(0);
        let admits = |more| {
            taken.set(taken.get() + more);
            true
        };
        assert!(read(&mut octets.as_slice(), admits).await.is_err());
        assert!(taken.get() <= 2 * there, "{}", taken.get());
        let refused = read(&mut octets.as_slice(), |more| more <= FIRST_STEP).await;
        assert!(matches!(refused, Err(FrameError::TooMuch)), "{refused:?}");
    }
}
