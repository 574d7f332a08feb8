//! The process around `keyserver-core`: sockets, consensus, storage, admin endpoint, metrics.
//!
//! This crate acts; what to do is decided in `keyserver-core`, which has no input or output, clock
//! or randomness of its own.

// `println!` panics when its reader has gone; see `runtime::standard_output`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod admin;
pub mod certificates;
pub mod cli;
pub mod config;
pub mod ike;
pub mod messages;
pub mod metrics;
mod multicast;
pub mod process;
pub mod program;
pub mod raft;
mod raft_layout;
pub mod raft_types;
pub mod runner;
mod shared;
pub mod signing_key;
pub mod storage;
pub mod udp;
pub mod volume;
