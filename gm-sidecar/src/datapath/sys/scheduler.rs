//! Scheduling parameters of the calling thread. New threads and processes inherit them.

use std::io;
use std::time::Duration;

use super::check_syscall;

/// A negative value needs `CAP_SYS_NICE`.
pub(crate) fn set_nice(nice: i32) -> io::Result<()> {
    // SAFETY: the call takes no pointers.
    check_syscall(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, nice) }).map(drop)
}

/// Sets the time slice, which changes when the thread runs but not how much. Linux ignores it
/// before 6.12. Does nothing if the thread has another scheduling policy than the default.
pub(in crate::datapath) fn set_time_slice(slice: Duration) -> io::Result<()> {
    // SAFETY: the structure has only integer fields.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>();
    // SAFETY: `attributes` outlives the call, and `size` is its size.
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    check_syscall(result as libc::c_int)?;
    if attributes.sched_policy != libc::SCHED_OTHER.cast_unsigned() {
        return Ok(());
    }
    attributes.sched_runtime = u64::try_from(slice.as_nanos()).unwrap_or(u64::MAX);
    // SAFETY: `attributes` outlives the call, and the kernel has stored its size in it.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    check_syscall(result as libc::c_int).map(drop)
}
