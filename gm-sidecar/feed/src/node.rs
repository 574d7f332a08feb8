//! The state machines of a node agent and of the member processes that it supervises.

use std::time::Duration;

mod lifecycle;
mod succession;
mod takeover;

pub use lifecycle::{ProcessLifecycle, StartAction, StopAction};
pub use succession::{Role, Succession};
pub use takeover::{Blocker, NewMember, Node, Takeover, TakeoverAction};

/// Maximum time to wait for a new pod's member process to receive its keys.
pub const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
