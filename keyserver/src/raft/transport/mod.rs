//! Raft transport between key servers: length-prefixed frames over mutual TLS, with a separate
//! connection per traffic class.

pub(super) mod connection;
pub(super) mod frame;
mod meter;
mod network;
mod peers;
pub(super) mod persistent_connection;
mod pre_vote_log;
mod reach;
mod resolver;
mod sightings;

pub use connection::CallError;
pub(crate) use frame::{Answer, Request};
pub use frame::{Applied, Hello, Introduction, ProposalRefusal, Refusal};
pub use meter::{Exchanged, Meters};
pub use network::{Client, Network};
pub use peers::Peers;
pub(crate) use persistent_connection::Lane;
pub use pre_vote_log::Heard;
