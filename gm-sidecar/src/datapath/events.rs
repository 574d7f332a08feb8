//! Events that the receive threads send to the control plane.

use std::net::{IpAddr, SocketAddr};

use gm_core::esp::Spi;

/// ESP arrived with an SPI that no installed SA has: perhaps a rekey was missed. Unauthenticated,
/// so at most one a second is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownSpi {
    pub spi: Spi,
    pub source: IpAddr,
    pub destination: IpAddr,
}

/// An IKE message that arrived on the ESP port (RFC 3948 §2.2), without its non-ESP marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IkeDatagram {
    /// Where it came from.
    pub source: SocketAddr,
    /// Where it was sent to.
    pub destination: SocketAddr,
    pub message: Vec<u8>,
}
