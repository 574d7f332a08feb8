//! Keeps key material out of core dumps, debuggers and swap.

use std::sync::Mutex;

use nix::libc;
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::prctl;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};

static IS_LOCKED: Mutex<bool> = Mutex::new(false);

/// The hardening measures that were applied successfully.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HardeningStatus {
    /// Whether core dumps and unprivileged `ptrace` are disabled.
    pub undumpable: bool,
    /// Whether all current and future pages are locked against swapping. Requires an unlimited
    /// `memlock` limit.
    pub memory_locked: bool,
}

/// Disables core dumps and ptrace attachment, sets `no_new_privs`, and locks memory if permitted.
///
/// Memory locking is best effort: the process still runs in a container with a finite `memlock`
/// limit. The caller should log the measures that failed.
pub fn apply() -> HardeningStatus {
    let undumpable = prctl::set_dumpable(false).is_ok()
        & setrlimit(Resource::RLIMIT_CORE, 0, 0).is_ok()
        & prctl::set_no_new_privs().is_ok();
    HardeningStatus { undumpable, memory_locked: lock_memory() }
}

/// Locks all current and future memory mappings, so that keys are never swapped out. Returns
/// whether locking succeeded.
///
/// Does nothing unless `RLIMIT_MEMLOCK` can be raised to unlimited. Even untouched pages count
/// towards that limit, so a finite limit could make later allocations fail. A process with
/// `CAP_IPC_LOCK` is exempt from the limit, but a group member drops its capabilities after
/// startup.
fn lock_memory() -> bool {
    let is_locked =
        setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).is_ok() && lock_all();
    *crate::lock(&IS_LOCKED) = is_locked;
    is_locked
}

fn lock_all() -> bool {
    // Lock pages on first access (`MCL_ONFAULT`). Otherwise unused stack and heap pages would
    // become resident.
    let on_fault = MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE | on_fault).is_ok()
}

/// Unlocks the memory for the moment of `release`, because the kernel takes no locked page back.
#[cfg(target_env = "gnu")]
pub(super) fn with_unlocked_memory(release: impl FnOnce()) {
    let mut is_locked = crate::lock(&IS_LOCKED);
    let was_unlocked = *is_locked && nix::sys::mman::munlockall().is_ok();
    release();
    if was_unlocked && !lock_all() {
        *is_locked = false;
        tracing::warn!("cannot lock the memory again; keys may be written to swap");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a field of `/proc/self/status`, in KiB.
    fn proc_status_kib(field: &str) -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").expect("readable");
        let value = status.lines().find_map(|line| line.strip_prefix(field));
        let number = value.and_then(|value| value.split_whitespace().nth(1));
        number.expect("the field exists").parse().expect("a number")
    }

    #[test]
    fn future_mappings_are_locked_but_not_resident() {
        let hardening = apply();
        let locked = proc_status_kib("VmLck");
        let resident = proc_status_kib("VmRSS");
        // Allocate far more than concurrent tests do, so that they cannot affect the result.
        let later = std::hint::black_box(vec![0_u8; 1 << 30]);
        let half = 1 << 19;
        let is_locked = proc_status_kib("VmLck").saturating_sub(locked) > half;
        assert_eq!(is_locked, hardening.memory_locked);
        assert!(proc_status_kib("VmRSS").saturating_sub(resident) < half);
        drop(later);
    }
}
