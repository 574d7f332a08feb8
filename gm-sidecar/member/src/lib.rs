//! The group member process, which performs the I/O for the state machines in `gm-core`.
//!
//! `nftables` describes the rules that keep protected traffic from passing unencrypted, [`kernel::network`]
//! the routes that lead it into the [`datapath`], and `kernel` keeps both installed. [`ike`] sends
//! and receives registrations and rekeys. [`feed`] follows the operator. [`runner`] is the event
//! loop. [`control`] and [`metrics`] expose the member's state.

// Deny `println!`, because it panics if stdout is a closed pipe. Use `runtime::standard_output`
// instead.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod agent_api;
pub mod agent_channel;
pub mod clone_detection;
pub mod config;
pub mod control;
pub mod credential_reload;
pub mod credentials;
pub mod datapath;
pub mod descriptors;
pub mod feed;
pub mod host;
pub mod host_warnings;
pub mod ike;
pub mod kernel;
mod key_server_names;
pub mod messages;
pub mod metrics;
pub mod pod;
pub mod privileges;
pub mod reachability;
pub mod requirements;
pub mod runner;
#[cfg(test)]
mod test_support;

use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

/// Host directory that holds the node agent's sockets and its members' files.
pub const NODE_DIRECTORY: &str = "/run/getvpn/node";

/// Builds a single-threaded tokio runtime. One thread is enough for the control plane and makes the
/// order of events easier to reason about.
pub fn build_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs `work` on another thread, so that the event loop keeps serving IKE. That thread has this
/// one's network namespace and capabilities.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Awaits `future`, or stays pending forever if it is `None`.
async fn await_or_pending<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// Returns the mode for a private file, given the owner's permissions. A member on a node shares
/// its files with the group root, as which an older release reads them after a rollback.
fn private_mode(owner: u32) -> u32 {
    if agent_channel::is_attached() { owner | owner >> 3 } else { owner }
}

/// Creates a private directory and its missing parents.
pub fn create_private_dir(path: &Path) -> std::io::Result<()> {
    let mode = private_mode(0o700);
    DirBuilder::new().recursive(true).mode(mode).create(path)
}

/// Replaces a file atomically by a private one, and returns it open for further writes.
pub fn replace_file(path: &Path, content: &[u8]) -> std::io::Result<File> {
    // During a handover, two processes may write the same file.
    let mut random = [0; 4];
    runtime::entropy::fill(&mut random);
    let new = path.with_extension(hex::encode(random));
    let mut options = File::options();
    let mut file = options.write(true).create_new(true).mode(private_mode(0o600)).open(&new)?;
    let result = file
        .write_all(content)
        .and_then(|()| file.sync_data())
        .and_then(|()| fs::rename(&new, path));
    if result.is_err() {
        let _ = fs::remove_file(&new);
    }
    result.map(|()| file)
}
