//! Storage and wire encoding of openraft's types.
//!
//! openraft is built without `serde`, so upgrading it cannot change what is stored or sent. Records
//! use postcard, which identifies fields and variants by position. Any change here requires a new
//! store format and a new frame version.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::raft_types::{
    CommandBytes, CommittedLeaderId, Entry, KeyServerNode, LogId, Membership, NodeId, SnapshotMeta,
    StoredMembership, Types, Vote,
};

/// An error decoding a Raft record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed Raft record: {0}")]
pub(crate) struct RecordDecodeError(String);

/// Conversion between an openraft type and a serializable form that stays stable across openraft
/// versions.
pub(crate) trait StableEncoding: Sized {
    type Record: Serialize + DeserializeOwned;

    fn to_record(&self) -> Self::Record;
    fn from_record(record: Self::Record) -> Result<Self, RecordDecodeError>;
}

pub(crate) fn encode(value: &impl StableEncoding) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(postcard::to_stdvec(&value.to_record()).expect("records serialise to memory"))
}

pub(crate) fn decode<T: StableEncoding>(bytes: &[u8]) -> Result<T, RecordDecodeError> {
    match postcard::take_from_bytes(bytes) {
        Ok((record, [])) => T::from_record(record),
        Ok((_, rest)) => Err(RecordDecodeError(format!("{} trailing bytes", rest.len()))),
        Err(error) => Err(RecordDecodeError(error.to_string())),
    }
}

/// Serializes an openraft type in this module's stable format. This function and [`deserialize`]
/// implement `#[serde(with = "raft_layout")]`.
pub(crate) fn serialize<S: Serializer>(
    value: &impl StableEncoding,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.to_record().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: StableEncoding, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::from_record(T::Record::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// A serialized log ID: term, leader ID and index.
type SerializedLogId = (u64, NodeId, u64);
/// A serialized vote: term, candidate ID and whether a quorum granted the vote.
type SerializedVote = (u64, NodeId, bool);
/// A serialized membership: the voter sets and all nodes.
type SerializedMembership = (Vec<BTreeSet<NodeId>>, BTreeMap<NodeId, KeyServerNode>);

#[derive(Serialize, Deserialize)]
pub(crate) enum SerializedEntryPayload {
    Blank,
    Command(CommandBytes),
    Membership(SerializedMembership),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum SerializedAppendResponse {
    Success,
    PartialSuccess(Option<SerializedLogId>),
    Conflict,
    HigherVote(SerializedVote),
}

/// The serialized form of a failed Raft leadership transfer. Each variant holds
/// `(expected, actual)`.
#[derive(Serialize, Deserialize)]
pub(crate) enum SerializedTransferError {
    VoteChanged(SerializedVote, SerializedVote),
    LogNotFlushed(Option<SerializedLogId>, Option<SerializedLogId>),
}

impl<T: StableEncoding> StableEncoding for Option<T> {
    type Record = Option<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.as_ref().map(T::to_record)
    }

    fn from_record(record: Self::Record) -> Result<Self, RecordDecodeError> {
        record.map(T::from_record).transpose()
    }
}

impl StableEncoding for LogId {
    type Record = SerializedLogId;

    fn to_record(&self) -> SerializedLogId {
        let leader = self.committed_leader_id();
        (leader.term, leader.node_id, self.index())
    }

    fn from_record((term, node_id, index): SerializedLogId) -> Result<Self, RecordDecodeError> {
        Ok(Self::new(CommittedLeaderId { term, node_id }, index))
    }
}

impl StableEncoding for Vote {
    type Record = SerializedVote;

    fn to_record(&self) -> SerializedVote {
        (self.leader_id.term, self.leader_id.node_id, self.committed)
    }

    fn from_record((term, node_id, committed): SerializedVote) -> Result<Self, RecordDecodeError> {
        Ok(Self { leader_id: CommittedLeaderId { term, node_id }, committed })
    }
}

impl StableEncoding for Membership {
    type Record = SerializedMembership;

    fn to_record(&self) -> SerializedMembership {
        let nodes = self.nodes().map(|(id, node)| (*id, node.clone()));
        (self.get_joint_config().clone(), nodes.collect())
    }

    fn from_record((voters, nodes): SerializedMembership) -> Result<Self, RecordDecodeError> {
        if voters.is_empty() && nodes.is_empty() {
            return Ok(Self::default());
        }
        Self::new(voters, nodes).map_err(|error| RecordDecodeError(error.to_string()))
    }
}

impl StableEncoding for Entry {
    type Record = (SerializedLogId, SerializedEntryPayload);

    fn to_record(&self) -> Self::Record {
        let payload = match &self.payload {
            EntryPayload::Blank => SerializedEntryPayload::Blank,
            EntryPayload::Normal(command) => SerializedEntryPayload::Command(command.clone()),
            EntryPayload::Membership(membership) => {
                SerializedEntryPayload::Membership(membership.to_record())
            }
        };
        (self.log_id.to_record(), payload)
    }

    fn from_record((position, payload): Self::Record) -> Result<Self, RecordDecodeError> {
        let log_id = LogId::from_record(position)?;
        let payload = match payload {
            SerializedEntryPayload::Blank => EntryPayload::Blank,
            SerializedEntryPayload::Command(command) => EntryPayload::Normal(command),
            SerializedEntryPayload::Membership(it) => {
                EntryPayload::Membership(StableEncoding::from_record(it)?)
            }
        };
        Ok(Self { log_id, payload })
    }
}

impl StableEncoding for SnapshotMeta {
    type Record = (Option<SerializedLogId>, Option<SerializedLogId>, SerializedMembership);

    fn to_record(&self) -> Self::Record {
        let stored = &self.last_membership;
        let since = stored.log_id().to_record();
        let membership = stored.membership().to_record();
        (self.last_log_id.to_record(), since, membership)
    }

    fn from_record((last, since, membership): Self::Record) -> Result<Self, RecordDecodeError> {
        let since = StableEncoding::from_record(since)?;
        let membership = StableEncoding::from_record(membership)?;
        Ok(Self {
            last_log_id: StableEncoding::from_record(last)?,
            last_membership: StoredMembership::new(since, membership),
        })
    }
}

impl StableEncoding for AppendEntriesRequest<Types> {
    type Record = (
        SerializedVote,
        Option<SerializedLogId>,
        Vec<(SerializedLogId, SerializedEntryPayload)>,
        Option<SerializedLogId>,
    );

    fn to_record(&self) -> Self::Record {
        let entries = self.entries.iter().map(Entry::to_record).collect();
        let previous = self.prev_log_id.to_record();
        let committed = self.leader_commit.to_record();
        (self.vote.to_record(), previous, entries, committed)
    }

    fn from_record(
        (vote, previous, entries, committed): Self::Record,
    ) -> Result<Self, RecordDecodeError> {
        let entries = entries.into_iter().map(Entry::from_record);
        Ok(Self {
            vote: StableEncoding::from_record(vote)?,
            prev_log_id: StableEncoding::from_record(previous)?,
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: StableEncoding::from_record(committed)?,
        })
    }
}

impl StableEncoding for AppendEntriesResponse<Types> {
    type Record = SerializedAppendResponse;

    fn to_record(&self) -> SerializedAppendResponse {
        match self {
            Self::Success => SerializedAppendResponse::Success,
            Self::PartialSuccess(matched) => {
                SerializedAppendResponse::PartialSuccess(matched.to_record())
            }
            Self::Conflict => SerializedAppendResponse::Conflict,
            Self::HigherVote(vote) => SerializedAppendResponse::HigherVote(vote.to_record()),
        }
    }

    fn from_record(record: SerializedAppendResponse) -> Result<Self, RecordDecodeError> {
        Ok(match record {
            SerializedAppendResponse::Success => Self::Success,
            SerializedAppendResponse::PartialSuccess(matched) => {
                Self::PartialSuccess(StableEncoding::from_record(matched)?)
            }
            SerializedAppendResponse::Conflict => Self::Conflict,
            SerializedAppendResponse::HigherVote(vote) => {
                Self::HigherVote(StableEncoding::from_record(vote)?)
            }
        })
    }
}

impl StableEncoding for VoteRequest<Types> {
    type Record = (SerializedVote, Option<SerializedLogId>, bool);

    fn to_record(&self) -> Self::Record {
        let last = self.last_log_id.to_record();
        (self.vote.to_record(), last, self.leadership_transfer)
    }

    fn from_record(
        (vote, last, leadership_transfer): Self::Record,
    ) -> Result<Self, RecordDecodeError> {
        Ok(Self {
            vote: StableEncoding::from_record(vote)?,
            last_log_id: StableEncoding::from_record(last)?,
            leadership_transfer,
        })
    }
}

impl StableEncoding for VoteResponse<Types> {
    type Record = (SerializedVote, bool, Option<SerializedLogId>);

    fn to_record(&self) -> Self::Record {
        let last = self.last_log_id.to_record();
        (self.vote.to_record(), self.vote_granted, last)
    }

    fn from_record((vote, granted, last): Self::Record) -> Result<Self, RecordDecodeError> {
        let vote = Vote::from_record(vote)?;
        Ok(Self::new(vote, StableEncoding::from_record(last)?, granted))
    }
}

impl StableEncoding for TransferLeaderRequest<Types> {
    type Record = (SerializedVote, NodeId, Option<SerializedLogId>);

    fn to_record(&self) -> Self::Record {
        let last = self.last_log_id().map(LogId::to_record);
        (self.from_leader().to_record(), *self.to_node_id(), last)
    }

    fn from_record((from, to, last): Self::Record) -> Result<Self, RecordDecodeError> {
        Ok(Self::new(Vote::from_record(from)?, to, StableEncoding::from_record(last)?))
    }
}

impl StableEncoding for TransferLeaderResponse<Types> {
    type Record = Result<(), SerializedTransferError>;

    fn to_record(&self) -> Self::Record {
        self.clone().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                SerializedTransferError::VoteChanged(expected.to_record(), actual.to_record())
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                SerializedTransferError::LogNotFlushed(expected.to_record(), actual.to_record())
            }
        })
    }

    fn from_record(record: Self::Record) -> Result<Self, RecordDecodeError> {
        let Err(record) = record else {
            return Ok(Ok(()));
        };
        Ok(Err(match record {
            SerializedTransferError::VoteChanged(expected, actual) => {
                TransferLeaderError::VoteChanged {
                    expected: StableEncoding::from_record(expected)?,
                    actual: StableEncoding::from_record(actual)?,
                }
            }
            SerializedTransferError::LogNotFlushed(expected, actual) => {
                TransferLeaderError::LogNotFlushed {
                    expected: StableEncoding::from_record(expected)?,
                    actual: StableEncoding::from_record(actual)?,
                }
            }
        }))
    }
}

impl StableEncoding for SnapshotResponse<Types> {
    type Record = SerializedVote;

    fn to_record(&self) -> SerializedVote {
        self.vote.to_record()
    }

    fn from_record(vote: SerializedVote) -> Result<Self, RecordDecodeError> {
        Vote::from_record(vote).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::RemovedNode;

    #[test]
    fn retired_nodes_round_trip() {
        let node = KeyServerNode {
            name: "ks-0".to_owned(),
            retired: vec![RemovedNode { node_id: 7, name: "ks-2".to_owned() }],
            ..KeyServerNode::default()
        };
        let membership = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, node)]))
            .expect("one voter");
        let meta = SnapshotMeta {
            last_membership: StoredMembership::new(None, membership),
            ..SnapshotMeta::default()
        };
        assert_eq!(decode(&encode(&meta)), Ok(meta));
    }

    #[test]
    fn rejects_trailing_bytes() {
        let vote = Vote::new(3, 4);
        let mut record = encode(&vote).to_vec();
        assert_eq!(decode(&record), Ok(vote));
        record.push(0);
        assert!(decode::<Vote>(&record).is_err());
    }
}
