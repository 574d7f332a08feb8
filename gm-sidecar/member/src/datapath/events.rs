//! Events that the receive threads send to the control plane.

use std::net::{IpAddr, SocketAddr};

use gm_core::esp::Spi;

/// Notification of an ESP packet whose SPI matches no installed SA, which may indicate a missed
/// rekey. Such packets are unauthenticated, so at most one is reported per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownSpi {
    pub spi: Spi,
    pub source: IpAddr,
    pub destination: IpAddr,
}

/// An IKE message that arrived on the NAT-T port (RFC 3948 §2.2). The non-ESP marker has been
/// removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IkeDatagram {
    /// Source address of the datagram.
    pub source: SocketAddr,
    /// Destination address of the datagram.
    pub destination: SocketAddr,
    pub message: Vec<u8>,
}
