//! What keeps a migration or a departure from its next step.

use crds::v1alpha1::WaitingReason;

/// The error of a check, so that `?` waits and only `Ok` proceeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// `None` unless the wait ends by a decision of the user.
    pub reason: Option<WaitingReason>,
    pub message: String,
}

pub type Check = Result<(), Blocker>;

impl Blocker {
    pub fn new(message: impl Into<String>) -> Self {
        Self { reason: None, message: message.into() }
    }
}

/// Waits if there is a `problem`.
pub(crate) fn wait_for(problem: Option<String>) -> Check {
    problem.map_or(Ok(()), |message| Err(Blocker::new(message)))
}

pub(crate) fn wait_if(is_blocked: bool, message: impl Into<String>) -> Check {
    if is_blocked { Err(Blocker::new(message)) } else { Ok(()) }
}
