//! State machines for the member processes that a node agent supervises.
//!
//! [`Lifecycle`] decides when to start, restart and stop one process. [`Takeover`] limits how many
//! processes are replaced at once when a new agent replaces an old one.

use std::time::Duration;

mod lifecycle;
mod takeover;

pub use lifecycle::{Lifecycle, StartAction, StopAction};
pub use takeover::Takeover;

/// Timeout for a new pod's member to receive its keys. When the node agent is replaced, all
/// restarted members share one such timeout.
pub const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
