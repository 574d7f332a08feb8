//! Programs that the lab, the tests and the development tools run: to their end ([`run`]), or in the background
//! ([`Daemon`], [`ProcessRecord`]). Errors say what was run and what it said.

mod command;
mod kill;
mod memory;
mod process;
mod stat;

use std::path::PathBuf;
use std::time::Duration;

pub use command::{find, inside, run, run_while, run_with_input, shown, tail, tail_of};
pub use kill::kill_tree;
pub use memory::copies_in_memory;
pub use process::{Daemon, ProcessRecord, kill_all, spawn};
pub use stat::{Stat, with_descendants};

/// Why a program did not do what it should.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot start `{command}`: {source}")]
    Start {
        command: String,
        source: std::io::Error,
    },
    #[error("`{command}` failed: {message}")]
    Failed {
        command: String,
        /// The end of what it wrote to standard error.
        message: String,
    },
    /// It was ended before it had done its work.
    #[error("`{command}` was stopped: {reason}")]
    Stopped { command: String, reason: String },
    #[error("process {pid} still runs after {} s", after.as_secs())]
    Remains { pid: i32, after: Duration },
    #[error("cannot send {signal} to process {pid}: {source}")]
    Signal {
        signal: &'static str,
        pid: i32,
        source: nix::Error,
    },
    #[error("cannot open {}: {source}", path.display())]
    Log {
        path: PathBuf,
        source: std::io::Error,
    },
}
