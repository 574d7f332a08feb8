//! State machines for the member processes that a node agent supervises.
//!
//! [`ProcessLifecycle`] decides when to start, restart and stop one process. [`RollingRestart`]
//! limits how many processes are replaced at once when a new agent replaces an old one.

use std::time::Duration;

mod lifecycle;
mod rolling_restart;

pub use lifecycle::{ProcessLifecycle, StartAction, StopAction};
pub use rolling_restart::RollingRestart;

/// Maximum time to wait for a new member process to receive its keys. When the node agent restarts
/// all its member processes, this limits the total wait rather than the wait per process.
pub const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
