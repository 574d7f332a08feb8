//! The data paths that can connect the two namespaces, and their setup.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use processes::inside;
use runtime::shutdown::Shutdown;

use super::child::{go_on, run};
use super::daemons::Daemons;
use super::install::{Installed, Peer};
use super::product::Members;
use super::{FAR, NEAR, libipsec, nebula, openvpn, wireguard};

/// The timeout for a new data path to start forwarding packets.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataPath {
    /// The veth pair without a tunnel, which is the machine's baseline.
    Veth,
    /// Two group members using UDP-encapsulated ESP.
    Getvpn,
    /// Two group members using raw ESP (IP protocol 50).
    GetvpnRaw,
    /// Two group members with two packet queues each.
    GetvpnTwoQueues,
    Peer(Peer),
}

impl DataPath {
    /// Returns the name used in tables and in the JSON report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Veth => "veth",
            Self::Getvpn => "getvpn",
            Self::GetvpnRaw => "getvpn, raw ESP",
            Self::GetvpnTwoQueues => "getvpn, two queues",
            Self::Peer(peer) => peer.name(),
        }
    }
}

impl fmt::Display for DataPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// A running data path, torn down on drop.
pub(super) enum Tunnel {
    None,
    Ours(Members),
    Theirs(Daemons),
}

impl Tunnel {
    /// Sets up a data path over a new veth link and waits until it forwards packets.
    pub(super) fn up(
        path: DataPath,
        programs: &Path,
        installed: Option<&Installed>,
        shutdown: &Shutdown,
    ) -> Result<Self> {
        let ours = |encapsulation, queues| Members::up(programs, encapsulation, queues, shutdown);
        let tunnel = match path {
            DataPath::Veth => Self::None,
            DataPath::Getvpn => Self::Ours(ours("Udp", 1)?),
            DataPath::GetvpnRaw => Self::Ours(ours("Raw", 1)?),
            DataPath::GetvpnTwoQueues => Self::Ours(ours("Udp", 2)?),
            DataPath::Peer(peer) => {
                let program = &installed.context("the VPN is not installed")?.program;
                Self::Theirs(match peer {
                    Peer::WireguardGo | Peer::Boringtun | Peer::Gotatun => {
                        wireguard::up(peer, program, shutdown)?
                    }
                    Peer::Nebula => nebula::up(program, shutdown)?,
                    Peer::Openvpn => openvpn::up(program, shutdown)?,
                    Peer::Strongswan => libipsec::up(program, shutdown)?,
                })
            }
        };
        tunnel.wait_for_packets(shutdown)?;
        Ok(tunnel)
    }

    /// Returns the address at which the client reaches the server through this tunnel.
    pub(super) fn destination(&self) -> Ipv4Addr {
        match self {
            Self::None => FAR.outer,
            Self::Ours(members) => members.destination,
            Self::Theirs(_) => FAR.inner,
        }
    }

    /// Returns the PIDs whose CPU time is attributed to this data path.
    pub(super) fn daemons(&self) -> Vec<u32> {
        match self {
            Self::None => Vec::new(),
            Self::Ours(members) => members.ids.clone(),
            Self::Theirs(daemons) => daemons.ids(),
        }
    }

    /// Waits until three pings in a row succeed. A path with partial loss is not ready yet.
    fn wait_for_packets(&self, shutdown: &Shutdown) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut ping = inside(NEAR.namespace, "ping");
            ping.args(["-c", "3", "-i", "0.2", "-W", "1", "-q"])
                .arg(self.destination().to_string());
            let answer = run(&mut ping, PATIENCE, shutdown);
            go_on(shutdown)?;
            match answer {
                Ok(text) if text.contains(" 0% packet loss") => return Ok(()),
                Err(error) if Instant::now() > deadline => {
                    return Err(error).context("ping through the tunnel failed");
                }
                Ok(text) if Instant::now() > deadline => {
                    anyhow::bail!("ping through the tunnel lost packets: {text}")
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
}
