//! The client side of the feed, the operator's stream of group member and Service updates
//! ([`crds::feed`]).
//!
//! * A [`GroupReplica`] holds a member's copy of one group's state.
//! * A [`DnatTable`] derives Service DNAT entries from that state.
//! * A [`Relay`] forwards one stream to all members on a node.

mod relay;
mod replica;
mod service_dnat;
mod traffic_report;

pub use relay::{Output, Relay};
pub use replica::{Changes, HELLO_PORT, LEARNED_TIMEOUT, Replica};
pub use service_dnat::{Change, Target, Translations};
pub use traffic_report::{Probes, add_flows};
