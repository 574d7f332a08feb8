//! Settings and errors for starting the data path.

use std::io;

use gm_core::sad::{GsoLimit, QueueCount};

/// Data path settings that are fixed for the lifetime of the process.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the TUN device to create.
    pub tun_name: String,
    /// MTU of the interface that carries ESP, in bytes. The TUN MTU is derived by subtracting the
    /// ESP overhead of the installed SAs.
    pub link_mtu: u16,
    pub gso_limit: GsoLimit,
    /// Firewall mark (`SO_MARK`) for all ESP sockets, or 0 to set no mark. Policy routing uses it
    /// to keep ESP packets from looping back into the TUN device.
    pub mark: u32,
    /// Port for UDP-encapsulated ESP.
    pub udp_port: u16,
    /// Whether to open UDP sockets.
    pub udp: bool,
    /// Whether to try to open raw ESP (protocol 50) sockets. The process might lack permission, so
    /// check [`super::Handle::supports_encapsulation`] after startup.
    pub raw: bool,
    /// Number of additional UDP source ports for further queues and for probes. If 0, all packets
    /// are sent from `udp_port`.
    pub extra_source_ports: u8,
    /// Interface index for outgoing multicast, or 0 to use the routing table.
    pub multicast_interface: u32,
    /// Number of TUN queues. Each queue has its own ESP sockets, send thread and receive thread.
    /// Multiple queues help only on hosts with more than two CPUs.
    pub queues: QueueCount,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            tun_name: "getvpn0".to_owned(),
            link_mtu: 1500,
            gso_limit: GsoLimit::MAX,
            mark: 0,
            udp_port: 4500,
            udp: true,
            raw: false,
            extra_source_ports: gm_feed::SOURCE_PORTS - 1,
            multicast_interface: 0,
            queues: QueueCount::ONE,
        }
    }
}

/// Error starting the data path.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The TUN device could not be created or configured.
    #[error("cannot create TUN device {name:?}")]
    Tun { name: String, source: io::Error },
    /// A socket could not be opened or configured.
    #[error("cannot open the {what} socket")]
    Socket { what: &'static str, source: io::Error },
    /// Neither UDP nor raw ESP is enabled, or no address family is available.
    #[error("cannot open any ESP socket: UDP and raw ESP are both disabled or unavailable")]
    NoEspSocket,
    /// A thread could not be started.
    #[error("cannot start the {what} packet thread")]
    Thread { what: &'static str, source: io::Error },
}
