//! Sets up the getvpn data path. `e2e/bench/product-up.sh` starts two members and their key server.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;

use super::child::run;
use super::{CLIENT, SERVER, VETH_NAME, round_trip};

/// The timeout for `product-up.sh`, which itself waits up to 20 s for each step.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(90);

/// Two running members and their key server, stopped on drop.
pub(super) struct MemberPair {
    /// The address of the member at the server endpoint.
    pub(super) destination: Ipv4Addr,
    /// The PIDs of the members. The key server is excluded because it carries no traffic.
    pub(super) pids: Vec<u32>,
    /// The time from starting a member process until its first datagram was echoed.
    pub(super) time_to_first_packet: Option<Duration>,
}

impl MemberPair {
    /// Starts the members and the key server from the binaries in `bin_dir`.
    ///
    /// `encapsulation` is the group policy value `Udp` or `Raw`. `queues` is the number of packet
    /// queues per member.
    pub(super) fn start(
        bin_dir: &Path,
        encapsulation: &str,
        queues: u8,
        shutdown: &Shutdown,
    ) -> Result<Self> {
        // Construct `Self` first so that `Drop` runs the script's `down` action on any later
        // failure.
        let mut members =
            Self { destination: SERVER.outer, pids: Vec::new(), time_to_first_packet: None };
        let mut command = script("up");
        command
            .args([CLIENT.outer, SERVER.outer].map(|address| address.to_string()))
            .env("GETVPN_BIN_DIR", bin_dir)
            .env("INTERFACE_A", VETH_NAME)
            .env("INTERFACE_B", VETH_NAME)
            .env("ENCAPSULATION", encapsulation)
            .env("PACKET_QUEUES", queues.to_string());
        let output = run(&mut command, SCRIPT_TIMEOUT, shutdown)?;
        (members.pids, members.destination) = parse_script_output(&output)
            .with_context(|| format!("unexpected output from product-up.sh: {output:?}"))?;
        members.restart(bin_dir, shutdown)?;
        Ok(members)
    }

    /// Kills and restarts the client member to measure its startup time. This includes
    /// registration, because members do not persist keys.
    fn restart(&mut self, bin_dir: &Path, shutdown: &Shutdown) -> Result<()> {
        let mut command = script("restart");
        let output = run(command.env("GETVPN_BIN_DIR", bin_dir), SCRIPT_TIMEOUT, shutdown)?;
        let (pids, started) = parse_script_output::<u64>(&output)
            .with_context(|| format!("unexpected output from product-up.sh restart: {output:?}"))?;
        if let (Some(client_pid), [new]) = (self.pids.first_mut(), pids.as_slice()) {
            *client_pid = *new;
        }
        let echoed_at =
            round_trip::wait_for_first_echo(self.destination, SCRIPT_TIMEOUT, shutdown)?;
        let started = SystemTime::UNIX_EPOCH + Duration::from_nanos(started);
        self.time_to_first_packet = echoed_at.duration_since(started).ok();
        Ok(())
    }
}

impl Drop for MemberPair {
    fn drop(&mut self) {
        // Use a shutdown signal that never fires, because cleanup must also run after an interrupt.
        let (_trigger, no_shutdown) = Shutdown::without_signal_handlers();
        if let Err(error) = run(&mut script("down"), SCRIPT_TIMEOUT, &no_shutdown) {
            eprintln!("failed to stop the members: {error:#}");
        }
    }
}

fn script(action: &str) -> Command {
    let mut command = Command::new(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("product-up.sh"));
    command.args([action, CLIENT.namespace, SERVER.namespace]);
    command
}

/// Parses the script's output into the PIDs from its `pid N` lines and the value on its last line.
fn parse_script_output<Last: std::str::FromStr>(output: &str) -> Option<(Vec<u32>, Last)> {
    let pids: Vec<u32> =
        output.lines().filter_map(|line| line.strip_prefix("pid ")?.parse().ok()).collect();
    let last = output.lines().last()?.trim().parse().ok()?;
    (!pids.is_empty()).then_some((pids, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_pids_and_last_line_of_script_output() {
        let output = "pid 17\npid 18\n10.201.0.2\n";
        assert_eq!(parse_script_output(output), Some((vec![17, 18], Ipv4Addr::new(10, 201, 0, 2))));
        assert_eq!(parse_script_output::<Ipv4Addr>("10.201.0.2\n"), None);
        assert_eq!(parse_script_output::<Ipv4Addr>("pid 17\n"), None);
        assert_eq!(parse_script_output("pid 17\n1700\n"), Some((vec![17], 1700_u64)));
    }
}
