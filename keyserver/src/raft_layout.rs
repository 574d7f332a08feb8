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
pub(crate) struct LayoutError(String);

/// Conversion between an openraft type and a serializable form that stays stable across openraft
/// versions.
pub(crate) trait Layout: Sized {
    type Record: Serialize + DeserializeOwned;

    fn to_record(&self) -> Self::Record;
    fn from_record(record: Self::Record) -> Result<Self, LayoutError>;
}

pub(crate) fn encode(value: &impl Layout) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(postcard::to_stdvec(&value.to_record()).expect("records serialise to memory"))
}

pub(crate) fn decode<T: Layout>(bytes: &[u8]) -> Result<T, LayoutError> {
    match postcard::take_from_bytes(bytes) {
        Ok((record, [])) => T::from_record(record),
        Ok((_, rest)) => Err(LayoutError(format!("{} trailing bytes", rest.len()))),
        Err(error) => Err(LayoutError(error.to_string())),
    }
}

/// Serializes an openraft type in this module's stable format. This function and [`deserialize`]
/// implement `#[serde(with = "raft_layout")]`.
pub(crate) fn serialize<S: Serializer>(
    value: &impl Layout,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.to_record().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Layout, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::from_record(T::Record::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// A serialized log ID: term, leader ID and index.
type LogIdRecord = (u64, NodeId, u64);
/// A serialized vote: term, candidate ID and whether a quorum granted the vote.
type VoteRecord = (u64, NodeId, bool);
/// A serialized membership: the voter sets and all nodes.
type MembershipRecord = (Vec<BTreeSet<NodeId>>, BTreeMap<NodeId, KeyServerNode>);

#[derive(Serialize, Deserialize)]
pub(crate) enum PayloadRecord {
    Blank,
    Command(CommandBytes),
    Membership(MembershipRecord),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponseRecord {
    Success,
    PartialSuccess(Option<LogIdRecord>),
    Conflict,
    HigherVote(VoteRecord),
}

/// A serialized leadership transfer error. Each variant holds the expected and the actual value.
#[derive(Serialize, Deserialize)]
pub(crate) enum TransferErrorRecord {
    VoteChanged(VoteRecord, VoteRecord),
    LogNotFlushed(Option<LogIdRecord>, Option<LogIdRecord>),
}

impl<T: Layout> Layout for Option<T> {
    type Record = Option<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.as_ref().map(T::to_record)
    }

    fn from_record(record: Self::Record) -> Result<Self, LayoutError> {
        record.map(T::from_record).transpose()
    }
}

impl Layout for LogId {
    type Record = LogIdRecord;

    fn to_record(&self) -> LogIdRecord {
        let leader = self.committed_leader_id();
        (leader.term, leader.node_id, self.index())
    }

    fn from_record((term, node_id, index): LogIdRecord) -> Result<Self, LayoutError> {
        Ok(Self::new(CommittedLeaderId { term, node_id }, index))
    }
}

impl Layout for Vote {
    type Record = VoteRecord;

    fn to_record(&self) -> VoteRecord {
        (self.leader_id.term, self.leader_id.node_id, self.committed)
    }

    fn from_record((term, node_id, committed): VoteRecord) -> Result<Self, LayoutError> {
        Ok(Self {
            leader_id: CommittedLeaderId { term, node_id },
            committed,
        })
    }
}

impl Layout for Membership {
    type Record = MembershipRecord;

    fn to_record(&self) -> MembershipRecord {
        let nodes = self.nodes().map(|(id, node)| (*id, node.clone()));
        (self.get_joint_config().clone(), nodes.collect())
    }

    fn from_record((voters, nodes): MembershipRecord) -> Result<Self, LayoutError> {
        if voters.is_empty() && nodes.is_empty() {
            return Ok(Self::default());
        }
        Self::new(voters, nodes).map_err(|error| LayoutError(error.to_string()))
    }
}

impl Layout for Entry {
    type Record = (LogIdRecord, PayloadRecord);

    fn to_record(&self) -> Self::Record {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadRecord::Blank,
            EntryPayload::Normal(command) => PayloadRecord::Command(command.clone()),
            EntryPayload::Membership(membership) => {
                PayloadRecord::Membership(membership.to_record())
            }
        };
        (self.log_id.to_record(), payload)
    }

    fn from_record((position, payload): Self::Record) -> Result<Self, LayoutError> {
        let log_id = LogId::from_record(position)?;
        let payload = match payload {
            PayloadRecord::Blank => EntryPayload::Blank,
            PayloadRecord::Command(command) => EntryPayload::Normal(command),
            PayloadRecord::Membership(it) => EntryPayload::Membership(Layout::from_record(it)?),
        };
        Ok(Self { log_id, payload })
    }
}

impl Layout for SnapshotMeta {
    type Record = (Option<LogIdRecord>, Option<LogIdRecord>, MembershipRecord);

    fn to_record(&self) -> Self::Record {
        let stored = &self.last_membership;
        let (since, membership) = (stored.log_id().to_record(), stored.membership().to_record());
        (self.last_log_id.to_record(), since, membership)
    }

    fn from_record((last, since, membership): Self::Record) -> Result<Self, LayoutError> {
        let (since, membership) = (
            Layout::from_record(since)?,
            Layout::from_record(membership)?,
        );
        Ok(Self {
            last_log_id: Layout::from_record(last)?,
            last_membership: StoredMembership::new(since, membership),
        })
    }
}

impl Layout for AppendEntriesRequest<Types> {
    type Record = (
        VoteRecord,
        Option<LogIdRecord>,
        Vec<(LogIdRecord, PayloadRecord)>,
        Option<LogIdRecord>,
    );

    fn to_record(&self) -> Self::Record {
        let entries = self.entries.iter().map(Entry::to_record).collect();
        let (previous, committed) = (self.prev_log_id.to_record(), self.leader_commit.to_record());
        (self.vote.to_record(), previous, entries, committed)
    }

    fn from_record(
        (vote, previous, entries, committed): Self::Record,
    ) -> Result<Self, LayoutError> {
        let entries = entries.into_iter().map(Entry::from_record);
        Ok(Self {
            vote: Layout::from_record(vote)?,
            prev_log_id: Layout::from_record(previous)?,
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: Layout::from_record(committed)?,
        })
    }
}

impl Layout for AppendEntriesResponse<Types> {
    type Record = AppendResponseRecord;

    fn to_record(&self) -> AppendResponseRecord {
        match self {
            Self::Success => AppendResponseRecord::Success,
            Self::PartialSuccess(matched) => {
                AppendResponseRecord::PartialSuccess(matched.to_record())
            }
            Self::Conflict => AppendResponseRecord::Conflict,
            Self::HigherVote(vote) => AppendResponseRecord::HigherVote(vote.to_record()),
        }
    }

    fn from_record(record: AppendResponseRecord) -> Result<Self, LayoutError> {
        Ok(match record {
            AppendResponseRecord::Success => Self::Success,
            AppendResponseRecord::PartialSuccess(matched) => {
                Self::PartialSuccess(Layout::from_record(matched)?)
            }
            AppendResponseRecord::Conflict => Self::Conflict,
            AppendResponseRecord::HigherVote(vote) => Self::HigherVote(Layout::from_record(vote)?),
        })
    }
}

impl Layout for VoteRequest<Types> {
    type Record = (VoteRecord, Option<LogIdRecord>, bool);

    fn to_record(&self) -> Self::Record {
        let last = self.last_log_id.to_record();
        (self.vote.to_record(), last, self.leadership_transfer)
    }

    fn from_record((vote, last, leadership_transfer): Self::Record) -> Result<Self, LayoutError> {
        Ok(Self {
            vote: Layout::from_record(vote)?,
            last_log_id: Layout::from_record(last)?,
            leadership_transfer,
        })
    }
}

impl Layout for VoteResponse<Types> {
    type Record = (VoteRecord, bool, Option<LogIdRecord>);

    fn to_record(&self) -> Self::Record {
        let last = self.last_log_id.to_record();
        (self.vote.to_record(), self.vote_granted, last)
    }

    fn from_record((vote, granted, last): Self::Record) -> Result<Self, LayoutError> {
        let vote = Vote::from_record(vote)?;
        Ok(Self::new(vote, Layout::from_record(last)?, granted))
    }
}

impl Layout for TransferLeaderRequest<Types> {
    type Record = (VoteRecord, NodeId, Option<LogIdRecord>);

    fn to_record(&self) -> Self::Record {
        let last = self.last_log_id().map(LogId::to_record);
        (self.from_leader().to_record(), *self.to_node_id(), last)
    }

    fn from_record((from, to, last): Self::Record) -> Result<Self, LayoutError> {
        Ok(Self::new(
            Vote::from_record(from)?,
            to,
            Layout::from_record(last)?,
        ))
    }
}

impl Layout for TransferLeaderResponse<Types> {
    type Record = Result<(), TransferErrorRecord>;

    fn to_record(&self) -> Self::Record {
        self.clone().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferErrorRecord::VoteChanged(expected.to_record(), actual.to_record())
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferErrorRecord::LogNotFlushed(expected.to_record(), actual.to_record())
            }
        })
    }

    fn from_record(record: Self::Record) -> Result<Self, LayoutError> {
        let Err(record) = record else {
            return Ok(Ok(()));
        };
        Ok(Err(match record {
            TransferErrorRecord::VoteChanged(expected, actual) => {
                TransferLeaderError::VoteChanged {
                    expected: Layout::from_record(expected)?,
                    actual: Layout::from_record(actual)?,
                }
            }
            TransferErrorRecord::LogNotFlushed(expected, actual) => {
                TransferLeaderError::LogNotFlushed {
                    expected: Layout::from_record(expected)?,
                    actual: Layout::from_record(actual)?,
                }
            }
        }))
    }
}

impl Layout for SnapshotResponse<Types> {
    type Record = VoteRecord;

    fn to_record(&self) -> VoteRecord {
        self.vote.to_record()
    }

    fn from_record(vote: VoteRecord) -> Result<Self, LayoutError> {
        Vote::from_record(vote).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::RetiredNode;

    #[test]
    fn retired_nodes_round_trip() {
        let node = KeyServerNode {
            name: "ks-0".to_owned(),
            retired: vec![RetiredNode {
                node_id: 7,
                name: "ks-2".to_owned(),
            }],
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
