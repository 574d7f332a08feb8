//! The non-ESP marker in front of IKE messages on port 4500 (RFC 7296 §2.23, RFC 3948 §2.2).

use std::net::SocketAddr;

use crate::Transmit;

/// UDP port of IKE and UDP-encapsulated ESP after NAT detection.
pub const NAT_TRAVERSAL_PORT: u16 = 4500;

pub use crate::wire::header::NON_ESP_MARKER;

/// Whether IKE messages between these two carry the marker: when either speaks from port 4500.
fn carries_marker(local: SocketAddr, remote: SocketAddr) -> bool {
    local.port() == NAT_TRAVERSAL_PORT || remote.port() == NAT_TRAVERSAL_PORT
}

/// Puts the marker in front of `message` when it travels from or to port 4500.
pub fn with_marker(local: SocketAddr, remote: SocketAddr, message: Vec<u8>) -> Vec<u8> {
    if !carries_marker(local, remote) {
        return message;
    }
    let mut datagram = Vec::with_capacity(message.len().saturating_add(NON_ESP_MARKER.len()));
    datagram.extend_from_slice(&NON_ESP_MARKER);
    datagram.extend_from_slice(&message);
    datagram
}

/// The IKE message inside a datagram; `None` for ESP, keep-alives and short datagrams on port 4500.
pub fn without_marker(local: SocketAddr, remote: SocketAddr, datagram: &[u8]) -> Option<&[u8]> {
    if !carries_marker(local, remote) {
        return Some(datagram);
    }
    let stripped = datagram.strip_prefix(&NON_ESP_MARKER);
    if local.port() == NAT_TRAVERSAL_PORT {
        return stripped;
    }
    // A NAT may have chosen 4500 as the source port of a peer that speaks to our other port without marker.
    Some(stripped.unwrap_or(datagram))
}

/// The way by which a request came, and its answer goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// Our address and port.
    pub local: SocketAddr,
    /// The peer's address and port.
    pub remote: SocketAddr,
    /// Whether the request had the marker. The ports do not tell: a NAT may choose 4500 as the source port of any peer.
    marked: bool,
}

impl Arrival {
    /// How a datagram came, and the IKE message in it; `None` as for [`without_marker`].
    pub fn of(local: SocketAddr, remote: SocketAddr, datagram: &[u8]) -> Option<(Self, &[u8])> {
        let message = without_marker(local, remote, datagram)?;
        let arrival = Self {
            local,
            remote,
            marked: message.len() != datagram.len(),
        };
        Some((arrival, message))
    }

    /// The datagram that takes `message` back, in the form in which the request came.
    pub fn answer(self, message: Vec<u8>) -> Transmit {
        let Self { local, remote, .. } = self;
        let payload = if self.marked {
            with_marker(local, remote, message)
        } else {
            message
        };
        Transmit {
            local,
            remote,
            payload,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 1], port))
    }

    #[test]
    fn only_port_4500_carries_the_marker() {
        assert_eq!(
            with_marker(address(848), address(848), vec![1, 2]),
            vec![1, 2]
        );
        assert_eq!(
            with_marker(address(4500), address(31_000), vec![1]),
            vec![0, 0, 0, 0, 1]
        );
        assert_eq!(
            with_marker(address(31_000), address(4500), vec![1]),
            vec![0, 0, 0, 0, 1]
        );
        assert_eq!(
            without_marker(address(848), address(848), &[1, 2]),
            Some(&[1u8, 2][..])
        );
        assert_eq!(
            without_marker(address(4500), address(9), &[0, 0, 0, 0, 1]),
            Some(&[1u8][..])
        );
    }

    #[test]
    fn esp_and_keep_alives_are_not_ike() {
        let (local, remote) = (address(4500), address(31_000));
        assert_eq!(without_marker(local, remote, &[0xff]), None);
        assert_eq!(
            without_marker(local, remote, &[0xc0, 0xff, 0xee, 1, 0, 0]),
            None
        );
        assert_eq!(without_marker(local, remote, &[]), None);
    }
}
