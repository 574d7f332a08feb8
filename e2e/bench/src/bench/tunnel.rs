//! The data paths that can connect the two namespaces, and their setup.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use processes::build_netns_command;
use runtime::shutdown::Shutdown;

use super::child::{check_interrupted, run};
use super::daemons::Daemons;
use super::install::{InstalledVpn, ThirdPartyVpn};
use super::product::MemberPair;
use super::{CLIENT, SERVER, kernel, libipsec, nebula, openvpn, proxies, wireguard};

/// The timeout for a new data path to start forwarding packets.
const CONNECTIVITY_TIMEOUT: Duration = Duration::from_secs(15);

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
    /// Proxies with a TLS connection for each connection of the application.
    TcpProxies,
    /// Proxies that parse HTTP and pool their TLS connections.
    HttpProxies,
    KernelWireguard,
    KernelIpsec,
    ThirdParty(ThirdPartyVpn),
    Pods(PodPath),
}

/// A path between pods of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PodPath {
    Plain,
    /// Node agents with pair keys
    NodeAgent,
    /// Node agents with the group key
    GroupKey,
    /// Node agents with pair keys and flow announcements
    Announced,
    /// A proxy container in each pod, which requests as much CPU as a node agent
    Proxies,
    /// Sidecars with pair keys
    Sidecar,
    /// Proxies with the request of a sidecar
    SmallProxies,
}

impl PodPath {
    /// What a new installation offers. Each placement takes turns with its proxies.
    pub const DEFAULT: [Self; 5] =
        [Self::Plain, Self::NodeAgent, Self::Proxies, Self::Sidecar, Self::SmallProxies];

    pub(super) fn proxy_cpu(self) -> Option<&'static str> {
        match self {
            Self::Proxies => Some("200m"),
            Self::SmallProxies => Some("50m"),
            _ => None,
        }
    }

    /// Returns the arguments of `protect`, if getvpn encrypts this path.
    pub(super) fn protect_flags(self) -> Option<&'static str> {
        match self {
            Self::NodeAgent => Some("--placement=node --keying=pairs"),
            Self::GroupKey => Some("--placement=node --keying=group"),
            Self::Announced => Some("--placement=node --keying=pairs --announce-flows"),
            Self::Sidecar => Some("--placement=sidecar --keying=pairs"),
            Self::Plain | Self::Proxies | Self::SmallProxies => None,
        }
    }
}

impl DataPath {
    /// Returns an error if the kernel lacks this data path.
    pub fn check_kernel_support(self) -> Result<()> {
        match self {
            Self::KernelWireguard => kernel::try_ip("link add wg0 type wireguard"),
            Self::KernelIpsec => kernel::try_ip(&kernel::add_state(&CLIENT, &SERVER)),
            _ => Ok(()),
        }
    }

    /// Returns the name used in tables and in the JSON report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Veth => "veth",
            Self::Getvpn => "getvpn",
            Self::GetvpnRaw => "getvpn, raw ESP",
            Self::GetvpnTwoQueues => "getvpn, two queues",
            Self::TcpProxies => "TCP proxies",
            Self::HttpProxies => "HTTP proxies",
            Self::KernelWireguard => "kernel WireGuard",
            Self::KernelIpsec => "kernel IPsec",
            Self::ThirdParty(peer) => peer.name(),
            Self::Pods(PodPath::Plain) => "unencrypted",
            Self::Pods(PodPath::NodeAgent) => "node agents",
            Self::Pods(PodPath::GroupKey) => "group key",
            Self::Pods(PodPath::Announced) => "announced",
            Self::Pods(PodPath::Sidecar) => "sidecars",
            Self::Pods(PodPath::Proxies) => "proxies at 200m",
            Self::Pods(PodPath::SmallProxies) => "proxies at 50m",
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
    Getvpn(MemberPair),
    Proxies(Daemons),
    ThirdParty(Daemons),
}

impl Tunnel {
    /// Sets up a data path over a new veth link and waits until it forwards packets.
    pub(super) fn start(
        path: DataPath,
        bin_dir: &Path,
        installed: Option<&InstalledVpn>,
        shutdown: &Shutdown,
    ) -> Result<Self> {
        let start_getvpn =
            |encapsulation, queues| MemberPair::start(bin_dir, encapsulation, queues, shutdown);
        let tunnel = match path {
            DataPath::Veth => Self::None,
            DataPath::Pods(_) => anyhow::bail!("{path} needs a cluster"),
            DataPath::KernelIpsec => kernel::start_ipsec(shutdown).map(|()| Self::None)?,
            DataPath::KernelWireguard => Self::ThirdParty(wireguard::start_tunnel(None, shutdown)?),
            DataPath::TcpProxies | DataPath::HttpProxies => {
                return proxies::start(path == DataPath::HttpProxies).map(Self::Proxies);
            }
            DataPath::Getvpn => Self::Getvpn(start_getvpn("Udp", 1)?),
            DataPath::GetvpnRaw => Self::Getvpn(start_getvpn("Raw", 1)?),
            DataPath::GetvpnTwoQueues => Self::Getvpn(start_getvpn("Udp", 2)?),
            DataPath::ThirdParty(vpn) => {
                let binary = &installed.context("the VPN is not installed")?.binary;
                Self::ThirdParty(match vpn {
                    ThirdPartyVpn::WireguardGo
                    | ThirdPartyVpn::Boringtun
                    | ThirdPartyVpn::Gotatun => {
                        wireguard::start_tunnel(Some((vpn, binary)), shutdown)?
                    }
                    ThirdPartyVpn::Nebula => nebula::start_tunnel(binary, shutdown)?,
                    ThirdPartyVpn::Openvpn => openvpn::start_tunnel(binary, shutdown)?,
                    ThirdPartyVpn::Strongswan => libipsec::start_tunnel(binary, shutdown)?,
                })
            }
        };
        tunnel.wait_for_connectivity(shutdown)?;
        Ok(tunnel)
    }

    /// Returns the address at which the client reaches the server through this tunnel.
    pub(super) fn destination(&self) -> Ipv4Addr {
        match self {
            Self::None => SERVER.outer,
            Self::Proxies(_) => Ipv4Addr::LOCALHOST,
            Self::Getvpn(members) => members.destination,
            Self::ThirdParty(_) => SERVER.inner,
        }
    }

    /// Returns the PIDs whose CPU time is attributed to this data path.
    pub(super) fn daemon_pids(&self) -> Vec<u32> {
        match self {
            Self::None => Vec::new(),
            Self::Getvpn(members) => members.pids.clone(),
            Self::Proxies(daemons) | Self::ThirdParty(daemons) => daemons.pids(),
        }
    }

    /// Waits until three pings in a row succeed. A path with partial loss is not ready yet.
    fn wait_for_connectivity(&self, shutdown: &Shutdown) -> Result<()> {
        let deadline = Instant::now() + CONNECTIVITY_TIMEOUT;
        loop {
            let mut ping = build_netns_command(CLIENT.namespace, "ping");
            ping.args(["-c", "3", "-i", "0.2", "-W", "1", "-q"])
                .arg(self.destination().to_string());
            let result = run(&mut ping, CONNECTIVITY_TIMEOUT, shutdown);
            check_interrupted(shutdown)?;
            match result {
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
