//! Consensus among the key servers: openraft, its network and its membership.

mod cold_start;
mod consensus;
mod foreign_peers;
mod formation;
mod handover;
mod join_requests;
mod membership;
mod plan;
mod proposal;
mod removal;
mod role;
mod roster;
pub mod state_machine;
mod succession;
pub mod transport;
mod witnesses;

pub use consensus::{Consensus, ConsensusError, Links, Settings, Timing};
pub use foreign_peers::{ForeignPeer, ForeignPeers};
pub use plan::{Obstacle, Step, View, desired_voters, next_step, removal_step};
pub use proposal::ProposeError;
pub use removal::RemovalError;
pub use role::Role;
pub use roster::{InitialMember, Roster};
pub use witnesses::Witnesses;
