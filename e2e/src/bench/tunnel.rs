//! Data paths between the two namespaces, and how one is brought up.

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

/// How long a data path may take to carry the first packets.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataPath {
    /// The bare veth pair: what the machine itself can do.
    Veth,
    /// Two members of a group, ESP in UDP.
    Getvpn,
    /// Two members of a group, ESP as an IP protocol.
    GetvpnRaw,
    /// Two members of a group whose packet paths have two queues.
    GetvpnTwoQueues,
    Peer(Peer),
}

impl DataPath {
    /// Its name in tables and in the JSON.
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

/// A data path that carries packets until it is dropped.
pub(super) enum Tunnel {
    None,
    Ours(Members),
    Theirs(Daemons),
}

impl Tunnel {
    /// Brings a data path up over a fresh link and waits until it carries packets.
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
                let program = &installed.context("it is not installed")?.program;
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

    /// Where packets of the near end have to go to come to the far end through it.
    pub(super) fn destination(&self) -> Ipv4Addr {
        match self {
            Self::None => FAR.outer,
            Self::Ours(members) => members.destination,
            Self::Theirs(_) => FAR.inner,
        }
    }

    /// The processes whose processor time is the data path's.
    pub(super) fn daemons(&self) -> Vec<u32> {
        match self {
            Self::None => Vec::new(),
            Self::Ours(members) => members.ids.clone(),
            Self::Theirs(daemons) => daemons.ids(),
        }
    }

    /// Three echo requests have to be answered: a path that answers only some is not up yet.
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
                    return Err(error).context("it carries no packets");
                }
                Ok(text) if Instant::now() > deadline => anyhow::bail!("it loses packets: {text}"),
                Ok(_) | Err(_) => {}
            }
        }
    }
}
