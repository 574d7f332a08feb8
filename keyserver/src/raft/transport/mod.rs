//! Raft transport between key servers: length-prefixed frames over mutual TLS, with a separate
//! connection per traffic class.

pub(super) mod connection;
pub(super) mod frame;
mod happy_eyeballs;
mod network;
mod peer_addresses;
mod peers;
pub(super) mod persistent_connection;
mod pre_vote_log;
mod resolver;
mod stats;

pub use connection::CallError;
pub(crate) use frame::{Answer, Request};
pub use frame::{Applied, Hello, Introduction, ProposalRefusal, Refusal};
pub use network::{Client, Network};
pub use peers::Peers;
pub(crate) use persistent_connection::Lane;
pub use pre_vote_log::Heard;
pub use stats::{Exchanged, Meters};
