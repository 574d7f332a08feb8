//! Who is primary, as far as this key server can prove it.
//!
//! "I lead" in openraft's metrics is no proof. A node counts as primary only after a majority
//! confirmed its leadership and everything committed before was applied here, and only as long as
//! a majority keeps answering.

use std::fmt;

use crate::raft_types::KeyServerNode;

/// What this key server is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Belongs to no formation yet, or has not caught up since its start.
    Joining,
    /// The only one that mints keys.
    Primary {
        /// Term of its leadership.
        term: u64,
        /// Everything up to this log position was applied here when it became primary.
        index: u64,
        /// Whether it is known to hold every committed entry, even if other key servers were restored from snapshots.
        witnessed: bool,
    },
    /// Serves with what is committed.
    Replica {
        /// The primary; absent when none was heard within the election timeout.
        primary: Option<KeyServerNode>,
    },
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joining => formatter.write_str("joining"),
            Self::Primary { term, .. } => write!(formatter, "primary of term {term}"),
            Self::Replica {
                primary: Some(primary),
            } => write!(formatter, "replica of {}", primary.name),
            Self::Replica { primary: None } => formatter.write_str("replica without a primary"),
        }
    }
}
