//! The state machine for a member process that a node agent supervises.

use std::time::Duration;

mod lifecycle;

pub use lifecycle::{ProcessLifecycle, StartAction, StopAction};

/// Maximum time to wait for a new pod's member process to receive its keys.
pub const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
