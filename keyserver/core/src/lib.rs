//! Sans-I/O core of the key server: its decision logic and replicated state. This crate performs no
//! I/O, reads no clock and has no random source of its own.
//!
//! [`server::KeyServer`] combines one [`gikev2::responder::Responder`] with the replicated
//! [`state::State`]. Every change that must persist is emitted as a
//! [`Command`](state::command::Command) for Raft to commit. Messages that depend on a command are
//! sent only after the committed command has been passed to
//! [`server::KeyServer::apply_committed_command`].
//!
//! * [`state::command`] and [`outcome`] define the replicated commands and their results.
//! * [`state`] is the state machine that applies the commands.
//! * [`log_time`] is the only source of time for the replicated state.
//! * [`rekey`] schedules, plans and delivers rekeys.
//! * [`registration`] authorises members and builds the policy and keys that they receive.
//! * [`election`] decides whether a new primary may keep the keys.
//! * [`leadership`] selects the preferred primary.

// No I/O and no clocks: see `clippy.toml`.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]

pub mod audit;
pub mod election;
pub mod error;
pub mod gdoi_policy;
pub mod group_policy;
pub mod identity;
mod ike_proposal;
pub mod keying_material;
pub mod leadership;
pub mod log_time;
pub mod outcome;
pub mod registration;
pub mod rekey;
pub mod secret;
pub mod server;
mod snapshot;
pub mod state;
pub mod wire_policy;
