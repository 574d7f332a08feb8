//! Layout of the store: tables and header. Numbers in the header are big-endian.

use redb::TableDefinition;

use super::sealing::{SealingKeyId, checksum};
use crate::raft_types::{Incarnation, NodeId};

/// Version of the store format, which covers this module's tables and the records of `raft_layout`.
pub const FORMAT: u32 = 2;
const MAGIC: &[u8; 8] = b"GETVPNKS";
const HEADER_LENGTH: usize = 8 + 4 + 8 + 1 + 16 + 8 + 8;

/// Table with the plaintext header and a sealed copy of it.
pub(super) const HEADER: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("header");
/// Log entries by index, sealed.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Table with the sealed vote, committed log ID and purged log ID.
pub(super) const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");
/// Table with the latest snapshot and its metadata, both sealed.
pub(super) const SNAPSHOT: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("snapshot");

pub(super) const PLAIN: &str = "plain";
pub(super) const SEALED: &str = "sealed";
pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";
/// Name of the record that preserves member evictions when the log is discarded. Older releases
/// ignore this record.
pub(super) const EVICTIONS: &str = "evictions";
pub(super) const META: &str = "meta";
pub(super) const DATA: &str = "data";

/// The node and Raft cluster that a store belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Random node ID, generated when the store is created.
    pub node_id: NodeId,
    /// ID of the Raft cluster, or `None` until the node joins a cluster.
    pub incarnation: Option<Incarnation>,
}

/// The contents of the store's plaintext header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) identity: Identity,
    pub(super) sealing_key: SealingKeyId,
}

/// An error parsing the store header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    Foreign,
    Newer(u32),
    Older(u32),
    Damaged,
}

impl Header {
    pub(super) fn write(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_LENGTH);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&FORMAT.to_be_bytes());
        out.extend_from_slice(&self.identity.node_id.to_be_bytes());
        out.push(u8::from(self.identity.incarnation.is_some()));
        out.extend_from_slice(&self.identity.incarnation.map_or([0; 16], |it| it.0));
        out.extend_from_slice(&self.sealing_key);
        let sum = checksum(&out);
        out.extend_from_slice(&sum);
        out
    }

    pub(super) fn parse(octets: &[u8]) -> Result<Self, HeaderError> {
        let (magic, rest) = octets
            .split_first_chunk::<8>()
            .ok_or(HeaderError::Foreign)?;
        if magic != MAGIC {
            return Err(HeaderError::Foreign);
        }
        let (format, rest) = rest.split_first_chunk::<4>().ok_or(HeaderError::Damaged)?;
        let format = u32::from_be_bytes(*format);
        if format > FORMAT {
            return Err(HeaderError::Newer(format));
        }
        if format > 0 && format < FORMAT {
            return Err(HeaderError::Older(format));
        }
        let body = octets.len().checked_sub(8).ok_or(HeaderError::Damaged)?;
        let (covered, sum) = octets.split_at_checked(body).ok_or(HeaderError::Damaged)?;
        if format == 0 || octets.len() != HEADER_LENGTH || checksum(covered) != sum {
            return Err(HeaderError::Damaged);
        }
        let (node_id, rest) = rest.split_first_chunk::<8>().ok_or(HeaderError::Damaged)?;
        let (present, rest) = rest.split_first().ok_or(HeaderError::Damaged)?;
        let (incarnation, rest) = rest.split_first_chunk::<16>().ok_or(HeaderError::Damaged)?;
        let (sealing_key, _) = rest.split_first_chunk::<8>().ok_or(HeaderError::Damaged)?;
        Ok(Self {
            identity: Identity {
                node_id: NodeId::from_be_bytes(*node_id),
                incarnation: (*present == 1).then_some(Incarnation(*incarnation)),
            },
            sealing_key: *sealing_key,
        })
    }
}

/// Builds the AEAD associated data that binds a sealed record to its node, table and key.
pub(super) fn context(node_id: NodeId, table: &str, key: &[u8]) -> Vec<u8> {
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
            identity: Identity {
                node_id: 0x0102_0304_0506_0708,
                incarnation: Some(Incarnation([9; 16])),
            },
            sealing_key: [3; 8],
        }
    }

    #[test]
    fn a_header_reads_back_as_written() {
        assert_eq!(Header::parse(&header().write()), Ok(header()));
        let fresh = Header {
            identity: Identity {
                incarnation: None,
                ..header().identity
            },
            ..header()
        };
        assert_eq!(Header::parse(&fresh.write()), Ok(fresh));
    }

    #[test]
    fn a_damaged_header_is_told_apart_from_a_foreign_and_a_newer_one() {
        let good = header().write();
        let mut damaged = good.clone();
        damaged[20] ^= 1;
        assert_eq!(Header::parse(&damaged), Err(HeaderError::Damaged));
        assert_eq!(Header::parse(&good[..30]), Err(HeaderError::Damaged));
        assert_eq!(
            Header::parse(b"SQLite format 3\0"),
            Err(HeaderError::Foreign)
        );
        let mut other = good;
        other[11] = 3;
        assert_eq!(Header::parse(&other), Err(HeaderError::Newer(3)));
        other[11] = 1;
        assert_eq!(Header::parse(&other), Err(HeaderError::Older(1)));
    }
}
