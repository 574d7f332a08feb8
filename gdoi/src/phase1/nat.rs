//! NAT traversal (RFC 3947): does the peer see the addresses that we see?
//!
//! Nothing proves these payloads. An attacker who changes them moves the exchange to port 4500, or keeps it from there.

use std::net::{IpAddr, SocketAddr};

pub(crate) use gikev2::exchange::nat::Found;
use gikev2::wire::WriteError;

use crate::crypto::HashAlgorithm;
use crate::wire::{Chain, Cookies, PayloadType, Payloads};

/// Says in message 1 or 2 that we traverse NAT (RFC 3947 §3.1).
pub(super) const VENDOR_ID: [u8; 16] = [
    0x4a, 0x13, 0x1c, 0x81, 0x07, 0x03, 0x58, 0x45, 0x5c, 0x57, 0x28, 0xf2, 0x0e, 0x95, 0x45, 0x2f,
];

/// Whether message 1 or 2 says so.
pub(crate) fn is_announced(payloads: &Payloads<'_>) -> bool {
    let mut vendor_ids = payloads.bodies(PayloadType::VENDOR_ID);
    vendor_ids.any(|id| id == VENDOR_ID)
}

/// Both ends of main mode as one of them sees them.
pub(crate) struct Discovery {
    pub(crate) hash: HashAlgorithm,
    pub(crate) cookies: Cookies,
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
}

impl Discovery {
    /// The body of a NAT-D payload (RFC 3947 §3.2).
    fn digest(&self, end: SocketAddr) -> Vec<u8> {
        let address = match end.ip().to_canonical() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let parts: [&[u8]; 3] = [&self.cookies.spi().0, &address, &end.port().to_be_bytes()];
        self.hash.digest(&parts).as_ref().to_vec()
    }

    /// Appends the payloads of message 3 or 4: the other end first.
    pub(crate) fn push(&self, chain: &mut Chain) -> Result<(), WriteError> {
        chain.push_octets(PayloadType::NAT_DISCOVERY, &self.digest(self.remote))?;
        chain.push_octets(PayloadType::NAT_DISCOVERY, &self.digest(self.local))
    }

    /// Compares those of the peer, which may name several addresses of its own. Without them nothing is found.
    pub(crate) fn compare(&self, payloads: &Payloads<'_>) -> Found {
        let mut digests = payloads.bodies(PayloadType::NAT_DISCOVERY).peekable();
        let (Some(ours), Some(_)) = (digests.next(), digests.peek()) else {
            return Found::default();
        };
        let peer = self.digest(self.remote);
        Found {
            ourselves: ours != self.digest(self.local),
            peer: !digests.any(|digest| digest == peer),
        }
    }
}
