//! Measures how long a group has no primary after its primary key server is stopped or killed.

use std::time::{Duration, Instant};

use anyhow::Result;
use crds::admin::status::ServerRole;
use e2e::rig::Rig;
use e2e::wait::wait_for;
use nix::sys::signal::Signal;
use testbed::admin::LabAdminClient;

use super::stats::{Latencies, format_millis};

const ROUNDS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs three key servers with the default timers, and returns one line for each signal.
pub fn run() -> Result<String> {
    let mut rig = e2e::rig::up_scaled("quickstart.yaml", "load-failover", Some(2), "1")?;
    let mut report = String::new();
    for signal in [Signal::SIGTERM, Signal::SIGKILL, Signal::SIGSTOP] {
        let times = (0..ROUNDS).map(|_| measure(&mut rig, signal));
        let times = Latencies::new(times.collect::<Result<_>>()?);
        report += &format!(
            "{signal}: a new primary after {} (median of {ROUNDS}), at most {}\n",
            format_millis(times.percentile(500)),
            format_millis(times.max_latency())
        );
    }
    Ok(report)
}

fn measure(rig: &mut Rig, signal: Signal) -> Result<Duration> {
    let admin = LabAdminClient::new(&rig.lab.name)?;
    let (old, _) = rig.primary()?;
    let started = Instant::now();
    rig.send_signal(&old, signal)?;
    let time = wait_for("a new primary", TIMEOUT, POLL_INTERVAL, || {
        for node in rig.lab.key_servers().filter(|node| node.name != old) {
            if admin.fetch_status(node)?.role == ServerRole::Primary {
                return Ok(Some(started.elapsed()));
            }
        }
        Ok(None)
    })?;
    rig.kill(&old)?;
    rig.heal(&old)?;
    Ok(time)
}
