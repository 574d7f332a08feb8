//! openraft's type configuration.
//!
//! Raft treats commands and outcomes as opaque bytes that only `keyserver-core` interprets. Their
//! `Debug` and `Display` output shows only the length, because they contain keys.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::alias::{
    CommittedLeaderIdOf, EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

/// Random Raft node ID, stored in the data directory. A key server that loses its volume gets a new
/// ID.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// openraft's type parameters for the key servers.
    pub Types:
        D = CommandBytes,
        R = OutcomeBytes,
        NodeId = NodeId,
        Node = KeyServerNode,
);

pub type Entry = EntryOf<Types>;
/// The ID of a Raft log entry.
pub type LogId = LogIdOf<Types>;
/// The term and leader ID within a log ID.
pub type CommittedLeaderId = CommittedLeaderIdOf<Types>;
/// A Raft vote.
pub type Vote = VoteOf<Types>;
/// A membership configuration and the ID of the log entry that set it.
pub type StoredMembership = StoredMembershipOf<Types>;
pub type Membership = openraft::Membership<NodeId, KeyServerNode>;
/// The last log ID and membership included in a snapshot.
pub type SnapshotMeta = SnapshotMetaOf<Types>;
/// A snapshot with its contents.
pub type Snapshot = SnapshotOf<Types, SnapshotBytes>;
/// openraft's report of a node's current state.
pub type Metrics = openraft::RaftMetrics<Types>;

/// Returns whether a node has acknowledged a Raft heartbeat within the given duration. Returns
/// `false` if this node is not the leader.
pub(crate) fn has_recent_heartbeat_ack(metrics: &Metrics, id: NodeId, window: Duration) -> bool {
    let last_ack = metrics.heartbeat.as_ref().and_then(|all| all.get(&id)?.as_ref());
    last_ack.is_some_and(|at| at.elapsed() < window)
}

/// Returns how many of the leader's log entries the given node has not acknowledged.
pub(crate) fn replication_lag(metrics: &Metrics, id: NodeId) -> u64 {
    let matched = metrics.replication.as_ref().and_then(|all| *all.get(&id)?);
    let last = metrics.last_log_index.unwrap_or(0);
    last.saturating_sub(matched.map_or(0, |it| it.index()))
}

/// Fingerprints of the rekey signing keys, by group name.
pub type SigningKeyFingerprints = BTreeMap<String, String>;

/// Metadata of a key server, stored in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyServerNode {
    /// Name of the key server, unique in the cluster.
    pub name: String,
    /// `host:port` of the Raft listener.
    pub raft_address: String,
    /// Addresses where members register.
    pub ike_addresses: Vec<IpAddr>,
    /// `host:port` of the admin API.
    pub admin_address: String,
    /// Priority from 1 to 100. The key server with the highest priority is preferred as primary.
    pub priority: u8,
    /// Nodes that an administrator removed from the Raft cluster. This list applies to the whole
    /// cluster, and is normally set only in the leader's metadata.
    #[serde(default)]
    pub retired: Vec<RemovedNode>,
}

impl KeyServerNode {
    /// Compares the metadata of two nodes, ignoring their lists of removed nodes.
    pub fn eq_ignoring_removed_nodes(&self, other: &Self) -> bool {
        let mut same = self.clone();
        same.retired.clone_from(&other.retired);
        same == *other
    }
}

/// A node that an administrator removed from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RemovedNode {
    pub node_id: NodeId,
    /// Name of the removed key server.
    pub name: String,
}

/// Returns all nodes that `membership` records as removed.
pub fn iter_removed_nodes(membership: &Membership) -> impl Iterator<Item = &RemovedNode> {
    membership.nodes().flat_map(|(_, node)| &node.retired)
}

macro_rules! bytes {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq)]
        pub struct $name(Arc<Zeroizing<Vec<u8>>>);

        impl $name {
            /// Wraps `bytes`, which are zeroized when the last clone is dropped.
            pub fn new(bytes: Vec<u8>) -> Self {
                Self(Arc::new(Zeroizing::new(bytes)))
            }

            /// Returns the wrapped bytes.
            pub fn as_slice(&self) -> &[u8] {
                &self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(formatter, concat!(stringify!($name), "({} bytes)"), self.0.len())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self, formatter)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_byte_buf(BytesVisitor).map(Self::new)
            }
        }
    };
}

bytes! {
    /// An encoded `keyserver-core` command.
    CommandBytes
}
bytes! {
    /// The encoded result of applying a command.
    OutcomeBytes
}
bytes! {
    /// The replicated state of `keyserver-core`, encoded.
    SnapshotBytes
}

struct BytesVisitor;

impl serde::de::Visitor<'_> for BytesVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }

    fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
        Ok(bytes)
    }
}

/// Random ID of a Raft cluster, generated by the key server that bootstraps it.
///
/// Data and messages from another cluster are rejected, because Raft's behaviour is undefined if
/// two clusters are mixed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RaftClusterId(pub [u8; 16]);

impl fmt::Debug for RaftClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl fmt::Display for RaftClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_formatting_hides_contents() {
        let command = CommandBytes::new(b"secret key".to_vec());
        assert_eq!(
            format!("{command} {command:?}"),
            "CommandBytes(10 bytes) CommandBytes(10 bytes)"
        );
    }

    #[test]
    fn command_round_trips() {
        let command = CommandBytes::new(vec![7; 300]);
        let wire = postcard::to_stdvec(&command).expect("encodes");
        assert_eq!(wire.len(), 302);
        assert_eq!(postcard::from_bytes::<CommandBytes>(&wire).expect("decodes"), command);
    }
}
