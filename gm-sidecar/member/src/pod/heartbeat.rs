//! Shows the node agent that a member is not hung. A heartbeat is an empty line in the log.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use crate::metrics::LatestReport;

pub const INTERVAL: Duration = Duration::from_secs(3);

/// Sends heartbeats while the member starts, and then for as long as its event loop reports.
pub(super) async fn send_while_running(latest: LatestReport) {
    let mut reports = latest.subscribe();
    loop {
        runtime::print_error!("");
        tokio::time::sleep(INTERVAL).await;
        let has_started = !reports.borrow().version.is_empty();
        if has_started && reports.changed().await.is_err() {
            return;
        }
    }
}

/// Sends heartbeats while `work` blocks. For the handover, which has its own timeout.
pub fn send_during<T>(work: impl FnOnce() -> T) -> T {
    let (_running, done) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        while done.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            runtime::print_error!("");
        }
    });
    work()
}
