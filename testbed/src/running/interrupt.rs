//! Deferred signal handling, so that an interrupted operation can clean up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::signal::unix::{SignalKind, signal};

use super::error::LabError;

static REQUESTED: AtomicBool = AtomicBool::new(false);

/// Installs handlers for SIGINT, SIGTERM and SIGHUP. These signals then make `check` fail instead
/// of terminating the process.
pub fn defer() -> Result<(), LabError> {
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .map_err(LabError::system("catch signals"))?;
        let caught = runtime.block_on(async { signal(kind) });
        let mut caught = caught.map_err(LabError::system("catch signals"))?;
        thread::spawn(move || {
            runtime.block_on(caught.recv());
            REQUESTED.store(true, Ordering::Relaxed);
        });
    }
    Ok(())
}

pub(super) fn check() -> Result<(), LabError> {
    if REQUESTED.load(Ordering::Relaxed) {
        return Err(LabError::Interrupted);
    }
    Ok(())
}
