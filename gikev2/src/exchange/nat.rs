//! NAT detection (RFC 7296 §2.23).
//!
//! The RFC mandates SHA-1. A weak hash is harmless here, because an attacker who can change the
//! addresses can also change the hashes.

use std::net::{IpAddr, SocketAddr};

use crate::crypto::digest::sha1;
use crate::wire::{Header, IkeSpi, Notify, NotifyType, Payload};

/// Computes the hash for a NAT_DETECTION notification.
fn compute_nat_detection_hash(
    initiator: IkeSpi,
    responder: IkeSpi,
    address: SocketAddr,
) -> [u8; 20] {
    let port = address.port().to_be_bytes();
    match address.ip().to_canonical() {
        IpAddr::V4(address) => sha1(&[&initiator.0, &responder.0, &address.octets(), &port]),
        IpAddr::V6(address) => sha1(&[&initiator.0, &responder.0, &address.octets(), &port]),
    }
}

/// Builds the two NAT_DETECTION notifications for an IKE_SA_INIT message sent from `local` to
/// `remote`.
pub(crate) fn build_nat_detection_notifications(
    initiator: IkeSpi,
    responder: IkeSpi,
    local: SocketAddr,
    remote: SocketAddr,
) -> [Payload; 2] {
    let notify = |notify_type, address| {
        let digest = compute_nat_detection_hash(initiator, responder, address);
        Payload::Notify(Notify::new(notify_type, &digest))
    };
    [
        notify(NotifyType::NAT_DETECTION_SOURCE_IP, local),
        notify(NotifyType::NAT_DETECTION_DESTINATION_IP, remote),
    ]
}

/// The result of NAT detection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NatDetection {
    /// The peer is behind a NAT.
    pub peer_behind_nat: bool,
    /// The local endpoint is behind a NAT.
    pub local_behind_nat: bool,
}

impl NatDetection {
    /// Returns whether either endpoint is behind a NAT.
    pub fn is_nat_detected(self) -> bool {
        self.peer_behind_nat || self.local_behind_nat
    }
}

/// Compares the NAT_DETECTION notifications of an IKE_SA_INIT message with the datagram's
/// addresses. Reports no NAT if the peer sent no such notifications.
pub(crate) fn detect_nat(
    header: &Header,
    local: SocketAddr,
    remote: SocketAddr,
    notifies: &[Notify],
) -> NatDetection {
    let matches = |notify_type, address| {
        let expected =
            compute_nat_detection_hash(header.initiator_spi, header.responder_spi, address);
        let mut seen =
            notifies.iter().filter(|notify| notify.notify_type == notify_type).peekable();
        seen.peek().is_none() || seen.any(|notify| notify.data == expected)
    };
    NatDetection {
        peer_behind_nat: !matches(NotifyType::NAT_DETECTION_SOURCE_IP, remote),
        local_behind_nat: !matches(NotifyType::NAT_DETECTION_DESTINATION_IP, local),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{ExchangeType, Flags, PayloadType};

    const INITIATOR: IkeSpi = IkeSpi([1, 2, 3, 4, 5, 6, 7, 8]);

    #[test]
    fn hash_matches_test_vector() {
        let address = SocketAddr::from(([192, 0, 2, 21], 500));
        let expected = hex::decode("5341d416222960f3d8bc1a5da6589eddd861136f").expect("hex");
        assert_eq!(compute_nat_detection_hash(INITIATOR, IkeSpi::ZERO, address).to_vec(), expected);
    }

    #[test]
    fn detects_which_side_is_behind_nat() {
        let member = SocketAddr::from(([192, 0, 2, 21], 848));
        let translated = SocketAddr::from(([203, 0, 113, 1], 40_000));
        let server = SocketAddr::from(([198, 51, 100, 1], 848));
        let notifies: Vec<Notify> =
            build_nat_detection_notifications(INITIATOR, IkeSpi::ZERO, member, server)
                .into_iter()
                .filter_map(|payload| match payload {
                    Payload::Notify(notify) => Some(notify),
                    _ => None,
                })
                .collect();
        let header = Header {
            initiator_spi: INITIATOR,
            responder_spi: IkeSpi::ZERO,
            next_payload: PayloadType::NONE,
            exchange: ExchangeType::IKE_SA_INIT,
            flags: Flags::INITIATOR,
            message_id: 0,
        };
        let seen = |local, remote| detect_nat(&header, local, remote, &notifies);
        assert_eq!(
            seen(server, member),
            NatDetection { peer_behind_nat: false, local_behind_nat: false }
        );
        assert_eq!(
            seen(server, translated),
            NatDetection { peer_behind_nat: true, local_behind_nat: false }
        );
        assert_eq!(
            seen(translated, member),
            NatDetection { peer_behind_nat: false, local_behind_nat: true }
        );
        assert!(!detect_nat(&header, server, member, &[]).is_nat_detected());
    }
}
