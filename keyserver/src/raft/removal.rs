//! Removing a key server from the group on purpose.

use tokio::sync::oneshot;

/// Why a key server was not removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemovalError {
    /// Only the leader removes.
    #[error("this key server is not the primary")]
    NotPrimary,
    #[error("there is no key server {0:?} in the group; the status shows the names of all")]
    Unknown(String),
    /// The leader cannot remove itself.
    #[error("key server {0:?} leads; it hands leadership on before it is removed")]
    Leads(String),
    /// The remaining voters cannot commit it now.
    #[error("it is not done yet: {0}; ask again to go on with it")]
    Unfinished(String),
}

/// One removal that is asked for.
#[derive(Debug)]
pub(super) struct Removal {
    pub(super) name: String,
    /// Whether a key server of that name was found when the removal began.
    pub(super) begun: bool,
    pub(super) reply: oneshot::Sender<Result<(), RemovalError>>,
}
