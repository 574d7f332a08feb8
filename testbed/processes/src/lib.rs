//! Process helpers for the lab, the tests and the development tools.
//!
//! Commands run either to completion ([`run`]) or in the background ([`Daemon`],
//! [`ProcessRecord`]). Errors include the command line and its output.

mod command;
mod kill;
mod memory;
mod process;
mod stat;

use std::path::PathBuf;
use std::time::Duration;

pub use command::{
    build_netns_command, find_executable, format_command, last_lines, run, run_cancellable,
    run_with_input, tail_file,
};
pub use kill::kill_tree;
pub use memory::count_copies_in_memory;
pub use process::{Daemon, ProcessRecord, kill_all, spawn};
pub use stat::{ProcStat, collect_process_tree};

/// An error from starting, running or stopping a process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot start `{command}`: {source}")]
    Start { command: String, source: std::io::Error },
    #[error("`{command}` failed: {message}")]
    Failed {
        command: String,
        /// The exit status and the last lines of stderr, or of stdout if stderr is empty.
        message: String,
    },
    /// The command was killed before it finished.
    #[error("`{command}` was stopped: {reason}")]
    Stopped { command: String, reason: String },
    #[error("process {pid} did not exit within {} s", after.as_secs())]
    StillRunning { pid: i32, after: Duration },
    #[error("cannot send {signal} to process {pid}: {source}")]
    Signal { signal: &'static str, pid: i32, source: nix::Error },
    #[error("cannot open {}: {source}", path.display())]
    Log { path: PathBuf, source: std::io::Error },
}
