//! Kills a process together with its descendants.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::stat::{Stat, with_descendants};

/// Kills a process and all its descendants.
pub fn kill_tree(pid: u32) {
    for pid in with_descendants(&[pid], &Stat::all()) {
        // Ignore errors, because the process may have exited already.
        let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
    }
}
