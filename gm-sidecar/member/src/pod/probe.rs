//! Implements kubelet probes by querying the member's control socket.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::control::client;

/// How long the startup probe waits for the member to become ready. Waiting avoids failed probes,
/// each of which causes a retry and a Kubernetes warning event.
const DEFAULT_STARTUP_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Kind of kubelet probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Probe {
    /// Wait for the member's keys, firewall rules and receive path, for four seconds or
    /// GETVPN_STARTUP_WAIT_SECONDS; the pod's other containers start afterwards
    Startup,
    /// Like `startup`, but without waiting
    Ready,
    /// The member responds on its control socket
    Live,
}

/// Runs `probe` against the member at `socket`. Errors: Returns a one-line reason for the failure.
pub fn run(probe: Probe, socket: &Path) -> Result<(), String> {
    let seconds = std::env::var(crds::pod::STARTUP_WAIT_SECONDS).ok();
    let seconds = seconds.and_then(|text| text.parse::<u16>().ok());
    let timeout =
        seconds.map_or(DEFAULT_STARTUP_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
    let deadline = Instant::now() + timeout;
    loop {
        let result = run_once(probe, socket);
        if result.is_ok() || probe != Probe::Startup || Instant::now() > deadline {
            return result;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn run_once(probe: Probe, socket: &Path) -> Result<(), String> {
    let report = client::fetch_status(socket).map_err(|error| error.to_string())?;
    match probe {
        Probe::Live => Ok(()),
        Probe::Startup | Probe::Ready if report.ready => Ok(()),
        Probe::Startup | Probe::Ready => {
            Err(report.not_ready.unwrap_or_else(|| "the member is not ready".to_owned()))
        }
    }
}
