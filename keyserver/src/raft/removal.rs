//! Removal of a key server from the Raft cluster at an administrator's request.

use tokio::sync::oneshot;

/// An error removing a key server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemovalError {
    /// This key server is not the primary (Raft leader), so it cannot remove key servers.
    #[error("this key server is not the primary")]
    NotPrimary,
    #[error("there is no key server {0:?} in the group; check the names in the key server status")]
    NotFound(String),
    /// The leader cannot remove itself.
    #[error("key server {0:?} is the leader and must transfer leadership before it can be removed")]
    IsLeader(String),
    /// The remaining voters cannot currently commit the removal.
    #[error("the key server's removal is incomplete: {0}; repeat the request to resume it")]
    Unfinished(String),
}

/// A pending request to remove a key server.
#[derive(Debug)]
pub(super) struct RemovalRequest {
    pub(super) name: String,
    /// Whether the key server was found and its removal has started.
    pub(super) started: bool,
    pub(super) reply: oneshot::Sender<Result<(), RemovalError>>,
}
