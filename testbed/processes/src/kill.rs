//! Kills a process together with its descendants.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::stat::{ProcStat, collect_process_tree};

/// Kills a process and all its descendants.
pub fn kill_tree(pid: u32) {
    for pid in collect_process_tree(&[pid], &ProcStat::read_all()) {
        // Ignore errors, because the process may have exited already.
        let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
    }
}
