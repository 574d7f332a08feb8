//! Raft consensus between key servers: openraft integration, transport and membership management.

mod bootstrap;
mod cold_start;
mod consensus;
mod election;
mod foreign_peers;
mod handles;
mod handover;
mod join_requests;
mod leader_priority;
mod listener;
mod membership;
mod plan;
mod proposal;
mod removal;
mod role;
mod role_watcher;
mod roster;
mod rpc_server;
pub mod state_machine;
pub mod transport;
mod witnesses;

pub use consensus::{Consensus, ConsensusError, ConsensusSettings};
pub use election::Witnesses;
pub use foreign_peers::{ForeignPeer, ForeignPeers};
pub use handles::{RaftHandle, Timing};
pub use plan::{
    ClusterView, MembershipStep, RemovalBlocker, desired_voters, next_step, removal_step,
};
pub use proposal::ProposeError;
pub use removal::RemovalError;
pub use role::Role;
pub use roster::{InitialMember, Roster};
