//! Raft transport between key servers: length-prefixed frames over mutual TLS, with a separate
//! connection per traffic class.

pub(super) mod connection;
pub(super) mod frame;
mod network;
mod peer_addresses;
mod peers;
pub(super) mod persistent_connection;
mod pre_vote_log;
mod resolver;
mod stats;

pub use connection::CallError;
pub use frame::{
    AdvertisedNodeInfo, AppliedCommand, IdentityResponse, PeerRejection, ProposalFailure,
    reencode_frame,
};
pub(crate) use frame::{PeerRequest, PeerResponse};
pub use network::{Client, Network};
pub use peers::PeerPool;
pub(crate) use persistent_connection::TrafficClass;
pub use pre_vote_log::LeaderContact;
pub use stats::{TrafficCounters, TrafficStats};
