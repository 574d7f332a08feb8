//! Shows the node agent that a member is not hung. A heartbeat is an empty line in the log.

use std::time::Duration;

use crate::metrics::LatestReport;

pub(crate) const INTERVAL: Duration = Duration::from_secs(3);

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

/// Sends heartbeats until the process exits. For the handover, which has its own timeout.
pub(crate) fn send_until_exit() {
    std::thread::spawn(|| {
        loop {
            runtime::print_error!("");
            std::thread::sleep(INTERVAL);
        }
    });
}
