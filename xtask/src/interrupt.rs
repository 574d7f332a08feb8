//! Ctrl-C and SIGTERM in the midst of work that has to be cleaned up after.
//!
//! The only module of this crate with unsafe code. Blocking the signals instead would do without,
//! but child processes inherit that, and would not end either.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use nix::libc::c_int;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

static REQUESTED: AtomicBool = AtomicBool::new(false);

extern "C" fn request(_signal: c_int) {
    REQUESTED.store(true, Ordering::Relaxed);
}

/// From now on the signals do not end this program: it has to ask for them.
pub(crate) fn defer() -> Result<()> {
    let action = SigAction::new(
        SigHandler::Handler(request),
        SaFlags::SA_RESTART,
        SigSet::empty(),
    );
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the handler does nothing but store to an atomic, which signal-safety(7) allows at
        // any moment.
        unsafe { sigaction(signal, &action) }.with_context(|| format!("cannot catch {signal}"))?;
    }
    Ok(())
}

/// Whether somebody wants an end.
pub(crate) fn requested() -> bool {
    REQUESTED.load(Ordering::Relaxed)
}

pub(crate) fn check() -> Result<()> {
    ensure!(!requested(), "interrupted");
    Ok(())
}
