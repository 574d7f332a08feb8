//! Layout of the store: tables and header. Numbers in the header are big-endian.

use redb::TableDefinition;

use super::sealing::{SealingKeyId, compute_header_checksum};
use crate::raft_types::{NodeId, RaftClusterId};

/// Version of the on-disk format. It covers both the table layout and the encoding of Raft types in
/// `raft_layout`.
pub const FORMAT_VERSION: u32 = 2;
const MAGIC: &[u8; 8] = b"GETVPNKS";
const HEADER_LENGTH: usize = 8 + 4 + 8 + 1 + 16 + 8 + 8;

/// Table that holds two copies of the store header: one in plaintext and one encrypted.
pub(super) const HEADER_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("header");
/// Table of encrypted Raft log entries, keyed by log index.
pub(super) const LOG_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Table of encrypted Raft state: the vote, the committed log ID and the purged log ID.
pub(super) const STATE_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");
/// Table that holds the latest snapshot and its metadata, both encrypted.
pub(super) const SNAPSHOT_TABLE: TableDefinition<'_, &str, &[u8]> =
    TableDefinition::new("snapshot");

pub(super) const PLAIN_HEADER_RECORD: &str = "plain";
pub(super) const SEALED_HEADER_RECORD: &str = "sealed";
pub(super) const VOTE_RECORD: &str = "vote";
pub(super) const COMMITTED_LOG_ID_RECORD: &str = "committed";
pub(super) const PURGED_LOG_ID_RECORD: &str = "purged";
/// Database key of the backup of banned (evicted) members. The key server writes the backup when it
/// has to discard its Raft log. Older releases ignore it.
pub(super) const EVICTIONS_RECORD: &str = "evictions";
pub(super) const SNAPSHOT_META_RECORD: &str = "meta";
pub(super) const SNAPSHOT_DATA_RECORD: &str = "data";

/// The node and Raft cluster that a store belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Random node ID, generated when the store is created.
    pub node_id: NodeId,
    /// ID of the Raft cluster, or `None` until the node joins a cluster.
    pub incarnation: Option<RaftClusterId>,
}

/// The contents of the store's plaintext header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) identity: NodeIdentity,
    pub(super) sealing_key: SealingKeyId,
}

/// An error parsing the store header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    BadMagic,
    Newer(u32),
    Older(u32),
    Damaged,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_LENGTH);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&FORMAT_VERSION.to_be_bytes());
        out.extend_from_slice(&self.identity.node_id.to_be_bytes());
        out.push(u8::from(self.identity.incarnation.is_some()));
        out.extend_from_slice(&self.identity.incarnation.map_or([0; 16], |it| it.0));
        out.extend_from_slice(&self.sealing_key);
        let sum = compute_header_checksum(&out);
        out.extend_from_slice(&sum);
        out
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, HeaderError> {
        let (magic, rest) = bytes.split_first_chunk::<8>().ok_or(HeaderError::BadMagic)?;
        if magic != MAGIC {
            return Err(HeaderError::BadMagic);
        }
        let (format, rest) = rest.split_first_chunk::<4>().ok_or(HeaderError::Damaged)?;
        let format = u32::from_be_bytes(*format);
        if format > FORMAT_VERSION {
            return Err(HeaderError::Newer(format));
        }
        if format > 0 && format < FORMAT_VERSION {
            return Err(HeaderError::Older(format));
        }
        let body = bytes.len().checked_sub(8).ok_or(HeaderError::Damaged)?;
        let (covered, sum) = bytes.split_at_checked(body).ok_or(HeaderError::Damaged)?;
        if format == 0 || bytes.len() != HEADER_LENGTH || compute_header_checksum(covered) != sum {
            return Err(HeaderError::Damaged);
        }
        let (node_id, rest) = rest.split_first_chunk::<8>().ok_or(HeaderError::Damaged)?;
        let (present, rest) = rest.split_first().ok_or(HeaderError::Damaged)?;
        let (incarnation, rest) = rest.split_first_chunk::<16>().ok_or(HeaderError::Damaged)?;
        let (sealing_key, _) = rest.split_first_chunk::<8>().ok_or(HeaderError::Damaged)?;
        Ok(Self {
            identity: NodeIdentity {
                node_id: NodeId::from_be_bytes(*node_id),
                incarnation: (*present == 1).then_some(RaftClusterId(*incarnation)),
            },
            sealing_key: *sealing_key,
        })
    }
}

/// Builds the AEAD associated data for a record: the node ID, the table name and the record's
/// database key.
pub(super) fn build_associated_data(node_id: NodeId, table: &str, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(9 + table.len() + key.len());
    out.extend_from_slice(&node_id.to_be_bytes());
    out.extend_from_slice(table.as_bytes());
    out.push(0);
    out.extend_from_slice(key);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            identity: NodeIdentity {
                node_id: 0x0102_0304_0506_0708,
                incarnation: Some(RaftClusterId([9; 16])),
            },
            sealing_key: [3; 8],
        }
    }

    #[test]
    fn header_round_trips() {
        assert_eq!(Header::parse(&header().encode()), Ok(header()));
        let fresh = Header {
            identity: NodeIdentity { incarnation: None, ..header().identity },
            ..header()
        };
        assert_eq!(Header::parse(&fresh.encode()), Ok(fresh));
    }

    #[test]
    fn distinguishes_damaged_foreign_and_unsupported_headers() {
        let good = header().encode();
        let mut damaged = good.clone();
        damaged[20] ^= 1;
        assert_eq!(Header::parse(&damaged), Err(HeaderError::Damaged));
        assert_eq!(Header::parse(&good[..30]), Err(HeaderError::Damaged));
        assert_eq!(Header::parse(b"SQLite format 3\0"), Err(HeaderError::BadMagic));
        let mut other = good;
        other[11] = 3;
        assert_eq!(Header::parse(&other), Err(HeaderError::Newer(3)));
        other[11] = 1;
        assert_eq!(Header::parse(&other), Err(HeaderError::Older(1)));
    }
}
