//! The key server process: sockets, Raft consensus, storage, admin API and metrics.
//!
//! This crate performs the I/O. The decision logic is in `keyserver-core`, which has no I/O, clock
//! or source of randomness.

// Forbid `println!`, which panics on a broken pipe. Use `runtime::standard_output` instead.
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
