//! Defers SIGINT and SIGTERM so that interrupted work can clean up.
//!
//! This is the crate's only module with unsafe code. Blocking the signals would need none, but
//! child processes would inherit the signal mask and could not be interrupted.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use nix::libc::c_int;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

extern "C" fn handle_signal(_signal: c_int) {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Installs handlers so that SIGINT and SIGTERM set a flag instead of terminating the process. The
/// caller must poll the flag.
pub(crate) fn install_handlers() -> Result<()> {
    let action =
        SigAction::new(SigHandler::Handler(handle_signal), SaFlags::SA_RESTART, SigSet::empty());
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe (see
        // signal-safety(7)).
        unsafe { sigaction(signal, &action) }.with_context(|| format!("cannot catch {signal}"))?;
    }
    Ok(())
}

/// Returns whether SIGINT or SIGTERM has been received.
pub(crate) fn is_requested() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

pub(crate) fn check() -> Result<()> {
    ensure!(!is_requested(), "interrupted");
    Ok(())
}
