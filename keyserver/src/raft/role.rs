//! Derives this key server's role from the Raft state.
//!
//! The leader state in openraft's metrics can be stale. A node becomes primary only after a
//! majority has confirmed its leadership and it has applied all previously committed entries. It
//! stays primary only while a majority keeps responding.

use std::fmt;

use crate::raft_types::KeyServerNode;

/// The current role of this key server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node is not yet part of a cluster, or has not caught up since it started.
    Joining,
    /// The confirmed Raft leader, which is the only key server that generates keys.
    Primary {
        /// Raft term in which this node is the leader.
        term: u64,
        /// The applied Raft log index at the time this node became primary.
        index: u64,
        /// How many elections have required new keys since this node started. A flag would get
        /// lost if the role changed again before the event loop read it.
        required_resets: u64,
    },
    /// A key server that is not the primary (Raft leader). It serves group members from the
    /// committed state.
    Replica {
        /// The current primary (Raft leader), or `None` if no leader has been heard from recently.
        primary: Option<KeyServerNode>,
    },
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joining => formatter.write_str("joining"),
            Self::Primary { term, .. } => write!(formatter, "primary of term {term}"),
            Self::Replica { primary: Some(primary) } => {
                write!(formatter, "replica of {}", primary.name)
            }
            Self::Replica { primary: None } => formatter.write_str("replica without a primary"),
        }
    }
}
