//! The receiving side of the operator's feed ([`crds::feed`]).
//!
//! A [`Replica`] holds a member's copy of one group's state. [`Translations`] derives Service DNAT
//! entries from replicas. A [`Relay`] forwards one stream to all members on a node.

mod observations;
mod relay;
mod replica;
mod translations;

pub use observations::{Probes, add_flows};
pub use relay::{Output, Relay};
pub use replica::{Changes, HELLO_PORT, LEARNED_TIMEOUT, Replica};
pub use translations::{Change, Target, Translations};
