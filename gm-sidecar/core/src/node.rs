//! State machines for the member processes that a node agent supervises.
//!
//! [`Lifecycle`] decides when one process is started, restarted and stopped. [`Takeover`] paces the
//! replacement of a previous agent's processes.

use std::time::Duration;

mod lifecycle;
mod takeover;

pub use lifecycle::{Lifecycle, StartAction, StopAction};
pub use takeover::Takeover;

/// Maximum time that a new pod, or a whole takeover, waits for keys.
pub const KEYS_TIMEOUT: Duration = Duration::from_secs(60);
