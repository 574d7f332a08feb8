//! Deferred signal handling, so that an interrupted operation can clean up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::signal::unix::{SignalKind, signal};

use super::error::LabError;

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Catches SIGINT, SIGTERM and SIGHUP, so that they do not terminate the process. After a signal,
/// `fail_if_interrupted` returns an error.
pub fn install_signal_handlers() -> Result<(), LabError> {
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .map_err(LabError::wrap_syscall_error("catch signals"))?;
        let signals = runtime.block_on(async { signal(kind) });
        let mut signals = signals.map_err(LabError::wrap_syscall_error("catch signals"))?;
        thread::spawn(move || {
            runtime.block_on(signals.recv());
            INTERRUPTED.store(true, Ordering::Relaxed);
        });
    }
    Ok(())
}

pub fn fail_if_interrupted() -> Result<(), LabError> {
    if INTERRUPTED.load(Ordering::Relaxed) {
        return Err(LabError::Interrupted);
    }
    Ok(())
}
