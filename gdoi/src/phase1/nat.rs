//! NAT detection for NAT traversal (RFC 3947).
//!
//! NAT-D payloads are unauthenticated. An attacker who modifies them can force or prevent the
//! switch to port 4500.

use std::net::{IpAddr, SocketAddr};

pub(crate) use gikev2::exchange::nat::NatDetection;
use gikev2::wire::WriteError;

use crate::crypto::HashAlgorithm;
use crate::wire::{Cookies, PayloadChain, PayloadType, Payloads};

/// Vendor ID that announces NAT traversal support in main mode message 1 or 2 (RFC 3947 §3.1).
pub(super) const NAT_T_VENDOR_ID: [u8; 16] = [
    0x4a, 0x13, 0x1c, 0x81, 0x07, 0x03, 0x58, 0x45, 0x5c, 0x57, 0x28, 0xf2, 0x0e, 0x95, 0x45, 0x2f,
];

/// Returns whether `payloads` contain the NAT traversal vendor ID.
pub(crate) fn has_nat_t_vendor_id(payloads: &Payloads<'_>) -> bool {
    let mut vendor_ids = payloads.bodies_of_type(PayloadType::VENDOR_ID);
    vendor_ids.any(|id| id == NAT_T_VENDOR_ID)
}

/// Inputs for computing NAT-D (NAT discovery) payloads. Holds the local and remote addresses as
/// this host sees them.
pub(crate) struct NatDiscovery {
    pub(crate) hash: HashAlgorithm,
    pub(crate) cookies: Cookies,
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
}

impl NatDiscovery {
    /// Computes the NAT-D payload body for an endpoint (RFC 3947 §3.2).
    fn hash_endpoint(&self, endpoint: SocketAddr) -> Vec<u8> {
        let address = match endpoint.ip().to_canonical() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let parts: [&[u8]; 3] = [&self.cookies.spi().0, &address, &endpoint.port().to_be_bytes()];
        self.hash.digest(&parts).as_ref().to_vec()
    }

    /// Appends the NAT-D payloads of main mode message 3 or 4, with the remote endpoint first.
    pub(crate) fn push_nat_d_payloads(&self, chain: &mut PayloadChain) -> Result<(), WriteError> {
        chain.push_bytes(PayloadType::NAT_DISCOVERY, &self.hash_endpoint(self.remote))?;
        chain.push_bytes(PayloadType::NAT_DISCOVERY, &self.hash_endpoint(self.local))
    }

    /// Detects NATs by comparing the address hashes in the peer's NAT-D payloads with the addresses
    /// seen locally. A multihomed peer can send several source hashes. Reports no NAT if there are
    /// no NAT-D payloads.
    pub(crate) fn detect_nat(&self, payloads: &Payloads<'_>) -> NatDetection {
        let mut digests = payloads.bodies_of_type(PayloadType::NAT_DISCOVERY).peekable();
        let (Some(local_digest), Some(_)) = (digests.next(), digests.peek()) else {
            return NatDetection::default();
        };
        let peer = self.hash_endpoint(self.remote);
        NatDetection {
            local_behind_nat: local_digest != self.hash_endpoint(self.local),
            peer_behind_nat: !digests.any(|digest| digest == peer),
        }
    }
}
