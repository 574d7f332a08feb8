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
    CommandOctets, CommittedLeaderId, Entry, KeyServerNode, LogId, Membership, NodeId,
    SnapshotMeta, StoredMembership, Types, Vote,
};

/// An error decoding a Raft record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed Raft record: {0}")]
pub(crate) struct LayoutError(String);

/// Conversion between an openraft type and its stable, serializable record.
pub(crate) trait Layout: Sized {
    type Record: Serialize + DeserializeOwned;

    fn record(&self) -> Self::Record;
    fn restore(record: Self::Record) -> Result<Self, LayoutError>;
}

pub(crate) fn write(value: &impl Layout) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(postcard::to_stdvec(&value.record()).expect("records serialise to memory"))
}

pub(crate) fn parse<T: Layout>(octets: &[u8]) -> Result<T, LayoutError> {
    match postcard::take_from_bytes(octets) {
        Ok((record, [])) => T::restore(record),
        Ok((_, rest)) => Err(LayoutError(format!("{} trailing bytes", rest.len()))),
        Err(error) => Err(LayoutError(error.to_string())),
    }
}

/// Serializes an openraft type as its record. Used with [`deserialize`] in
/// `#[serde(with = "raft_layout")]`.
pub(crate) fn serialize<S: Serializer>(value: &impl Layout, to: S) -> Result<S::Ok, S::Error> {
    value.record().serialize(to)
}

pub(crate) fn deserialize<'de, T: Layout, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::restore(T::Record::deserialize(from)?).map_err(D::Error::custom)
}

/// A serialized log ID: term, leader ID and index.
type Position = (u64, NodeId, u64);
/// A serialized vote: term, candidate ID and whether a quorum granted the vote.
type VoteRecord = (u64, NodeId, bool);
/// A serialized membership: the voter sets and all nodes.
type MembershipRecord = (Vec<BTreeSet<NodeId>>, BTreeMap<NodeId, KeyServerNode>);

#[derive(Serialize, Deserialize)]
pub(crate) enum PayloadRecord {
    Blank,
    Command(CommandOctets),
    Membership(MembershipRecord),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum AppendedRecord {
    Success,
    PartialSuccess(Option<Position>),
    Conflict,
    HigherVote(VoteRecord),
}

/// A serialized leadership transfer error. Each variant holds the expected and the actual value.
#[derive(Serialize, Deserialize)]
pub(crate) enum NotTransferredRecord {
    VoteChanged(VoteRecord, VoteRecord),
    LogNotFlushed(Option<Position>, Option<Position>),
}

impl<T: Layout> Layout for Option<T> {
    type Record = Option<T::Record>;

    fn record(&self) -> Self::Record {
        self.as_ref().map(T::record)
    }

    fn restore(record: Self::Record) -> Result<Self, LayoutError> {
        record.map(T::restore).transpose()
    }
}

impl Layout for LogId {
    type Record = Position;

    fn record(&self) -> Position {
        let leader = self.committed_leader_id();
        (leader.term, leader.node_id, self.index())
    }

    fn restore((term, node_id, index): Position) -> Result<Self, LayoutError> {
        Ok(Self::new(CommittedLeaderId { term, node_id }, index))
    }
}

impl Layout for Vote {
    type Record = VoteRecord;

    fn record(&self) -> VoteRecord {
        (self.leader_id.term, self.leader_id.node_id, self.committed)
    }

    fn restore((term, node_id, committed): VoteRecord) -> Result<Self, LayoutError> {
        Ok(Self {
            leader_id: CommittedLeaderId { term, node_id },
            committed,
        })
    }
}

impl Layout for Membership {
    type Record = MembershipRecord;

    fn record(&self) -> MembershipRecord {
        let nodes = self.nodes().map(|(id, node)| (*id, node.clone()));
        (self.get_joint_config().clone(), nodes.collect())
    }

    fn restore((voters, nodes): MembershipRecord) -> Result<Self, LayoutError> {
        if voters.is_empty() && nodes.is_empty() {
            return Ok(Self::default());
        }
        Self::new(voters, nodes).map_err(|error| LayoutError(error.to_string()))
    }
}

impl Layout for Entry {
    type Record = (Position, PayloadRecord);

    fn record(&self) -> Self::Record {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadRecord::Blank,
            EntryPayload::Normal(command) => PayloadRecord::Command(command.clone()),
            EntryPayload::Membership(membership) => PayloadRecord::Membership(membership.record()),
        };
        (self.log_id.record(), payload)
    }

    fn restore((position, payload): Self::Record) -> Result<Self, LayoutError> {
        let log_id = LogId::restore(position)?;
        let payload = match payload {
            PayloadRecord::Blank => EntryPayload::Blank,
            PayloadRecord::Command(command) => EntryPayload::Normal(command),
            PayloadRecord::Membership(it) => EntryPayload::Membership(Layout::restore(it)?),
        };
        Ok(Self { log_id, payload })
    }
}

impl Layout for SnapshotMeta {
    type Record = (Option<Position>, Option<Position>, MembershipRecord);

    fn record(&self) -> Self::Record {
        let stored = &self.last_membership;
        let (since, membership) = (stored.log_id().record(), stored.membership().record());
        (self.last_log_id.record(), since, membership)
    }

    fn restore((last, since, membership): Self::Record) -> Result<Self, LayoutError> {
        let (since, membership) = (Layout::restore(since)?, Layout::restore(membership)?);
        Ok(Self {
            last_log_id: Layout::restore(last)?,
            last_membership: StoredMembership::new(since, membership),
        })
    }
}

impl Layout for AppendEntriesRequest<Types> {
    type Record = (
        VoteRecord,
        Option<Position>,
        Vec<(Position, PayloadRecord)>,
        Option<Position>,
    );

    fn record(&self) -> Self::Record {
        let entries = self.entries.iter().map(Entry::record).collect();
        let (previous, committed) = (self.prev_log_id.record(), self.leader_commit.record());
        (self.vote.record(), previous, entries, committed)
    }

    fn restore((vote, previous, entries, committed): Self::Record) -> Result<Self, LayoutError> {
        let entries = entries.into_iter().map(Entry::restore);
        Ok(Self {
            vote: Layout::restore(vote)?,
            prev_log_id: Layout::restore(previous)?,
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: Layout::restore(committed)?,
        })
    }
}

impl Layout for AppendEntriesResponse<Types> {
    type Record = AppendedRecord;

    fn record(&self) -> AppendedRecord {
        match self {
            Self::Success => AppendedRecord::Success,
            Self::PartialSuccess(held) => AppendedRecord::PartialSuccess(held.record()),
            Self::Conflict => AppendedRecord::Conflict,
            Self::HigherVote(vote) => AppendedRecord::HigherVote(vote.record()),
        }
    }

    fn restore(record: AppendedRecord) -> Result<Self, LayoutError> {
        Ok(match record {
            AppendedRecord::Success => Self::Success,
            AppendedRecord::PartialSuccess(held) => Self::PartialSuccess(Layout::restore(held)?),
            AppendedRecord::Conflict => Self::Conflict,
            AppendedRecord::HigherVote(vote) => Self::HigherVote(Layout::restore(vote)?),
        })
    }
}

impl Layout for VoteRequest<Types> {
    type Record = (VoteRecord, Option<Position>, bool);

    fn record(&self) -> Self::Record {
        let last = self.last_log_id.record();
        (self.vote.record(), last, self.leadership_transfer)
    }

    fn restore((vote, last, leadership_transfer): Self::Record) -> Result<Self, LayoutError> {
        Ok(Self {
            vote: Layout::restore(vote)?,
            last_log_id: Layout::restore(last)?,
            leadership_transfer,
        })
    }
}

impl Layout for VoteResponse<Types> {
    type Record = (VoteRecord, bool, Option<Position>);

    fn record(&self) -> Self::Record {
        let last = self.last_log_id.record();
        (self.vote.record(), self.vote_granted, last)
    }

    fn restore((vote, granted, last): Self::Record) -> Result<Self, LayoutError> {
        let vote = Vote::restore(vote)?;
        Ok(Self::new(vote, Layout::restore(last)?, granted))
    }
}

impl Layout for TransferLeaderRequest<Types> {
    type Record = (VoteRecord, NodeId, Option<Position>);

    fn record(&self) -> Self::Record {
        let last = self.last_log_id().map(LogId::record);
        (self.from_leader().record(), *self.to_node_id(), last)
    }

    fn restore((from, to, last): Self::Record) -> Result<Self, LayoutError> {
        Ok(Self::new(Vote::restore(from)?, to, Layout::restore(last)?))
    }
}

impl Layout for TransferLeaderResponse<Types> {
    type Record = Result<(), NotTransferredRecord>;

    fn record(&self) -> Self::Record {
        self.clone().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                NotTransferredRecord::VoteChanged(expected.record(), actual.record())
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                NotTransferredRecord::LogNotFlushed(expected.record(), actual.record())
            }
        })
    }

    fn restore(record: Self::Record) -> Result<Self, LayoutError> {
        let Err(record) = record else {
            return Ok(Ok(()));
        };
        Ok(Err(match record {
            NotTransferredRecord::VoteChanged(expected, actual) => {
                TransferLeaderError::VoteChanged {
                    expected: Layout::restore(expected)?,
                    actual: Layout::restore(actual)?,
                }
            }
            NotTransferredRecord::LogNotFlushed(expected, actual) => {
                TransferLeaderError::LogNotFlushed {
                    expected: Layout::restore(expected)?,
                    actual: Layout::restore(actual)?,
                }
            }
        }))
    }
}

impl Layout for SnapshotResponse<Types> {
    type Record = VoteRecord;

    fn record(&self) -> VoteRecord {
        self.vote.record()
    }

    fn restore(vote: VoteRecord) -> Result<Self, LayoutError> {
        Vote::restore(vote).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::Retired;

    #[test]
    fn what_was_removed_is_still_known_after_a_restart() {
        let node = KeyServerNode {
            name: "ks-0".to_owned(),
            retired: vec![Retired {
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
        assert_eq!(parse(&write(&meta)), Ok(meta));
    }

    #[test]
    fn trailing_octets_in_a_record_are_refused() {
        let vote = Vote::new(3, 4);
        let mut record = write(&vote).to_vec();
        assert_eq!(parse(&record), Ok(vote));
        record.push(0);
        assert!(parse::<Vote>(&record).is_err());
    }
}
