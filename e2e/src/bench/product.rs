//! Our own data path: `e2e/bench/product-up.sh` brings two members and their key server up.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;

use super::child::run;
use super::{FAR, NEAR, WIRE, round_trip};

/// How long the script may take: it waits for each step itself, for up to 20 s.
const LIMIT: Duration = Duration::from_secs(90);

/// Two members and their key server, until this is dropped.
pub(super) struct Members {
    /// The far member's address.
    pub(super) destination: Ipv4Addr,
    /// The members' processes; the key server's carries no traffic.
    pub(super) ids: Vec<u32>,
    /// From the start of a member's process until its first datagram was answered.
    pub(super) first_packet: Option<Duration>,
}

impl Members {
    /// Brings them up, from the programs in this directory. `encapsulation` is a word of the group's policy, `Udp` or `Raw`;
    /// `queues` are those of each member's packet path.
    pub(super) fn up(
        programs: &Path,
        encapsulation: &str,
        queues: u8,
        shutdown: &Shutdown,
    ) -> Result<Self> {
        // Made first: whatever happens from here on, `down` runs.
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
        (members.ids, members.destination) =
            read(&told).with_context(|| format!("product-up.sh says {told:?}"))?;
        members.restart(programs, shutdown)?;
        Ok(members)
    }

    /// Kills the near member and starts it again, to see how long a start takes: a member keeps no keys, so it has to
    /// register before it can send.
    fn restart(&mut self, programs: &Path, shutdown: &Shutdown) -> Result<()> {
        let mut command = script("restart");
        let told = run(command.env("GETVPN_BIN_DIR", programs), LIMIT, shutdown)?;
        let (ids, begun) = read::<u64>(&told)
            .with_context(|| format!("product-up.sh says {told:?} of a restart"))?;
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
        // Also when the user wants to end: this is how it ends.
        let (_trigger, never) = Shutdown::manual();
        if let Err(error) = run(&mut script("down"), LIMIT, &never) {
            eprintln!("the members could not be taken down: {error:#}");
        }
    }
}

fn script(action: &str) -> Command {
    let mut command =
        Command::new(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("bench/product-up.sh"));
    command.args([action, NEAR.namespace, FAR.namespace]);
    command
}

/// Lines `pid N`, and what the last line says.
fn read<Last: std::str::FromStr>(told: &str) -> Option<(Vec<u32>, Last)> {
    let ids: Vec<u32> = told
        .lines()
        .filter_map(|line| line.strip_prefix("pid ")?.parse().ok())
        .collect();
    let last = told.lines().last()?.trim().parse().ok()?;
    (!ids.is_empty()).then_some((ids, last))
}

#[cfg(test)]
mod self_tests {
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
