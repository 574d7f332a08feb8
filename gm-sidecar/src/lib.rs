//! The group member's process: what it does with the decisions of `gm-core`.
//!
//! [`guard`] keeps protected traffic from going unencrypted, whatever else happens; [`network`] leads it into the packet
//! path ([`datapath`]); [`ike`] carries registration and rekeys; [`runner`] moves everything; [`control`] and [`metrics`]
//! show it.

// `println!` panics when its reader has gone; see `runtime::standard_output`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod agent_api;
mod cleanup;
pub mod cli;
pub mod clone;
pub mod config;
pub mod control;
pub mod credentials;
pub mod datapath;
pub mod guard;
pub mod ike;
pub mod messages;
pub mod metrics;
mod netfilter;
mod netlink;
pub mod network;
mod network_policies;
pub mod node;
mod open_connections;
#[cfg(test)]
mod own_network;
pub mod pod;
pub mod privileges;
pub mod program;
pub mod reach;
pub mod renewal;
pub mod runner;
pub mod tables;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// The directory of a node with the agent's sockets and the files of its members.
const NODE_DIRECTORY: &str = "/run/getvpn/node";

/// One thread: the control side is never busy, and a single thread keeps its order plain.
fn executor() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

/// What `future` brings; without one, nothing ever.
async fn or_never<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// Creates a directory, and those above it, for its owner alone.
fn private_directory(path: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}
