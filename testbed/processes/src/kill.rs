//! Kills a process together with its descendants.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::stat::{Stat, with_descendants};

/// Kills a process and all that it started, directly or not.
pub fn kill_tree(pid: u32) {
    for pid in with_descendants(&[pid], &Stat::all()) {
        // One that has ended needs no signal.
        let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
    }
}
