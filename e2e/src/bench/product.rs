//! Sets up the getvpn data path. `e2e/bench/product-up.sh` starts two members and their key server.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;

use super::child::run;
use super::{FAR, NEAR, WIRE, round_trip};

/// The timeout for `product-up.sh`, which itself waits up to 20 s for each step.
const LIMIT: Duration = Duration::from_secs(90);

/// Two running members and their key server, stopped on drop.
pub(super) struct Members {
    /// The address of the member at the server endpoint.
    pub(super) destination: Ipv4Addr,
    /// The PIDs of the members. The key server is excluded because it carries no traffic.
    pub(super) ids: Vec<u32>,
    /// The time from starting a member process until its first datagram was echoed.
    pub(super) first_packet: Option<Duration>,
}

impl Members {
    /// Starts the members and the key server from the binaries in `bin_dir`.
    ///
    /// `encapsulation` is the group policy value `Udp` or `Raw`. `queues` is the number of packet
    /// queues per member.
    pub(super) fn up(
        programs: &Path,
        encapsulation: &str,
        queues: u8,
        shutdown: &Shutdown,
    ) -> Result<Self> {
        // Construct `Self` first so that `Drop` runs the script's `down` action on any later
        // failure.
        let mut members = Self {
            destination: FAR.outer,
            ids: Vec::new(),
            first_packet: None,
        };
        let mut command = script("up");
        command
            .args([NEAR.outer, FAR.outer].map(|address| address.to_string()))
            .env("GETVPN_BIN_DIR", programs)
            .env("INTERFACE_A", WIRE)
            .env("INTERFACE_B", WIRE)
            .env("ENCAPSULATION", encapsulation)
            .env("PACKET_QUEUES", queues.to_string());
        let told = run(&mut command, LIMIT, shutdown)?;
        (members.ids, members.destination) = read(&told)
            .with_context(|| format!("unexpected output from product-up.sh: {told:?}"))?;
        members.restart(programs, shutdown)?;
        Ok(members)
    }

    /// Kills and restarts the client member to measure its startup time. This includes
    /// registration, because members do not persist keys.
    fn restart(&mut self, programs: &Path, shutdown: &Shutdown) -> Result<()> {
        let mut command = script("restart");
        let told = run(command.env("GETVPN_BIN_DIR", programs), LIMIT, shutdown)?;
        let (ids, begun) = read::<u64>(&told)
            .with_context(|| format!("unexpected output from product-up.sh restart: {told:?}"))?;
        if let (Some(near), [new]) = (self.ids.first_mut(), ids.as_slice()) {
            *near = *new;
        }
        let answered = round_trip::first_answer(self.destination, LIMIT, shutdown)?;
        let begun = SystemTime::UNIX_EPOCH + Duration::from_nanos(begun);
        self.first_packet = answered.duration_since(begun).ok();
        Ok(())
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        // Use a shutdown signal that never fires, because cleanup must also run after an interrupt.
        let (_trigger, never) = Shutdown::manual();
        if let Err(error) = run(&mut script("down"), LIMIT, &never) {
            eprintln!("failed to stop the members: {error:#}");
        }
    }
}

fn script(action: &str) -> Command {
    let mut command =
        Command::new(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("bench/product-up.sh"));
    command.args([action, NEAR.namespace, FAR.namespace]);
    command
}

/// Parses the script's output into the PIDs from its `pid N` lines and the value on its last line.
fn read<Last: std::str::FromStr>(told: &str) -> Option<(Vec<u32>, Last)> {
    let ids: Vec<u32> = told
        .lines()
        .filter_map(|line| line.strip_prefix("pid ")?.parse().ok())
        .collect();
    let last = told.lines().last()?.trim().parse().ok()?;
    (!ids.is_empty()).then_some((ids, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_names_processes_and_an_address() {
        let told = "pid 17\npid 18\n10.201.0.2\n";
        assert_eq!(
            read(told),
            Some((vec![17, 18], Ipv4Addr::new(10, 201, 0, 2)))
        );
        assert_eq!(read::<Ipv4Addr>("10.201.0.2\n"), None);
        assert_eq!(read::<Ipv4Addr>("pid 17\n"), None);
        assert_eq!(read("pid 17\n1700\n"), Some((vec![17], 1700_u64)));
    }
}
