//! Framing of IKE messages with the non-ESP marker on UDP port 4500 (RFC 7296 §2.23,
//! RFC 3948 §2.2).

use std::net::SocketAddr;

use crate::Transmit;

/// The NAT traversal (NAT-T) port, which carries IKE and UDP-encapsulated ESP.
pub const NAT_TRAVERSAL_PORT: u16 = 4500;

pub use crate::wire::header::NON_ESP_MARKER;

/// Returns whether IKE messages need the non-ESP marker, which is the case if either port is 4500.
fn needs_non_esp_marker(local: SocketAddr, remote: SocketAddr) -> bool {
    local.port() == NAT_TRAVERSAL_PORT || remote.port() == NAT_TRAVERSAL_PORT
}

/// Prepends the non-ESP marker to `message` if either port is 4500.
pub fn add_non_esp_marker(local: SocketAddr, remote: SocketAddr, message: Vec<u8>) -> Vec<u8> {
    if !needs_non_esp_marker(local, remote) {
        return message;
    }
    let mut datagram = Vec::with_capacity(message.len().saturating_add(NON_ESP_MARKER.len()));
    datagram.extend_from_slice(&NON_ESP_MARKER);
    datagram.extend_from_slice(&message);
    datagram
}

impl crate::Transmit {
    /// Wraps an IKE message, and adds the non-ESP marker if the ports require it.
    pub fn ike(local: SocketAddr, remote: SocketAddr, message: Vec<u8>) -> Self {
        Self { local, remote, payload: add_non_esp_marker(local, remote, message) }
    }
}

/// Extracts the IKE message from a datagram. On port 4500, returns `None` if the datagram is ESP, a
/// NAT keepalive or too short.
pub fn strip_non_esp_marker(
    local: SocketAddr,
    remote: SocketAddr,
    datagram: &[u8],
) -> Option<&[u8]> {
    if !needs_non_esp_marker(local, remote) {
        return Some(datagram);
    }
    let stripped = datagram.strip_prefix(&NON_ESP_MARKER);
    if local.port() == NAT_TRAVERSAL_PORT {
        return stripped;
    }
    // The remote port is 4500 but the local port is not. A NAT may have mapped the peer's ordinary
    // IKE port to 4500, so accept messages with or without the non-ESP marker.
    Some(stripped.unwrap_or(datagram))
}

/// The return path for an IKE response: both addresses and whether to add the non-ESP marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyPath {
    /// The local address and port.
    pub local: SocketAddr,
    /// The peer's address and port.
    pub remote: SocketAddr,
    /// Whether the received IKE request had the non-ESP marker. This cannot be inferred from the
    /// ports, because a NAT may rewrite any source port to 4500.
    has_marker: bool,
}

impl ReplyPath {
    /// Extracts the reply path and the IKE message from a datagram. Returns `None` if
    /// [`strip_non_esp_marker`] finds no IKE message.
    pub fn from_datagram(
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) -> Option<(Self, &[u8])> {
        let message = strip_non_esp_marker(local, remote, datagram)?;
        let reply_path = Self { local, remote, has_marker: message.len() != datagram.len() };
        Some((reply_path, message))
    }

    /// Builds the reply datagram for `message`. Adds the non-ESP marker if the peer's request had
    /// one.
    pub fn build_reply(self, message: Vec<u8>) -> Transmit {
        let Self { local, remote, .. } = self;
        let payload =
            if self.has_marker { add_non_esp_marker(local, remote, message) } else { message };
        Transmit { local, remote, payload }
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
        assert_eq!(add_non_esp_marker(address(848), address(848), vec![1, 2]), vec![1, 2]);
        assert_eq!(
            add_non_esp_marker(address(4500), address(31_000), vec![1]),
            vec![0, 0, 0, 0, 1]
        );
        assert_eq!(
            add_non_esp_marker(address(31_000), address(4500), vec![1]),
            vec![0, 0, 0, 0, 1]
        );
        assert_eq!(strip_non_esp_marker(address(848), address(848), &[1, 2]), Some(&[1u8, 2][..]));
        assert_eq!(
            strip_non_esp_marker(address(4500), address(9), &[0, 0, 0, 0, 1]),
            Some(&[1u8][..])
        );
    }

    #[test]
    fn esp_and_keep_alives_are_not_ike() {
        let local = address(4500);
        let remote = address(31_000);
        assert_eq!(strip_non_esp_marker(local, remote, &[0xff]), None);
        assert_eq!(strip_non_esp_marker(local, remote, &[0xc0, 0xff, 0xee, 1, 0, 0]), None);
        assert_eq!(strip_non_esp_marker(local, remote, &[]), None);
    }
}
