//! Raft consensus between key servers: openraft integration, transport and membership management.

mod bootstrap;
mod cold_start;
mod configured_servers;
mod consensus;
mod election;
mod handles;
mod join_requests;
mod leader_priority;
mod leadership_transfer;
mod listener;
mod membership;
mod membership_changes;
mod proposal;
mod recovery;
mod rejected_peers;
mod removal;
mod role;
mod role_watcher;
mod rollback_check;
mod rpc_server;
pub mod state_machine;
pub mod transport;

pub use configured_servers::{ConfiguredKeyServers, InitialMember};
pub use consensus::{Consensus, ConsensusError, ConsensusSettings};
pub use election::VoteTracker;
pub use handles::{RaftHandle, RaftTiming};
pub use membership_changes::{
    ClusterView, MembershipStep, RemovalBlocker, desired_voter_count, next_membership_change,
    next_removal_step,
};
pub use proposal::ProposeError;
pub use recovery::RecoveryError;
pub use rejected_peers::{RejectedKeyServer, RejectedKeyServers};
pub use removal::RemovalError;
pub use role::Role;
