//! The receiving side of the operator's feed ([`crds::feed`]).
//!
//! A [`Replica`] holds the state of one group on a member, [`Translations`] turns replicas into the translations of Services, and
//! a [`Relay`] passes one stream on to all members of a node.

mod observations;
mod relay;
mod replica;
mod translations;

pub use observations::{Probes, add_flows};
pub use relay::{Output, Relay};
pub use replica::{Changes, HELLO_PORT, LEARNED_TIMEOUT, Replica};
pub use translations::{Change, Target, Translations};
