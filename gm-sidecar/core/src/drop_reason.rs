//! The exhaustive list of packet drop reasons, which also serve as metric labels.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crds::feed::FlowDirection;

use crate::ip::protocol;
use crate::recent_drops::{DroppedPackets, RecentDrops};

macro_rules! drop_reasons {
    ($($(#[$doc:meta])* $name:ident = $label:literal,)*) => {
        /// The reason for dropping a packet. The packet path assigns exactly one reason to every
        /// drop.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum DropReason {
            $($(#[$doc])* $name,)*
        }

        impl DropReason {
            /// All reasons, in the order of their declaration.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the stable label used in metrics, logs and status.
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }
        }
    };
}

drop_reasons! {
    /// Outbound: not a well-formed IPv4 or IPv6 packet.
    OutboundMalformed = "outbound_malformed",
    /// Outbound: no rule of the access list matches.
    NoPolicy = "no_policy",
    /// Outbound: the policy exempts the packet from encryption, but it was routed to the ESP data
    /// path, which cannot send plaintext.
    PolicyPlaintext = "policy_clear",
    /// Outbound: the policy requires encryption, but the group is receive-only.
    ReceiveOnly = "receive_only",
    /// Outbound: the policy requires encryption, but no key is active (none received yet, or all
    /// expired).
    NoSecurityAssociation = "no_security_association",
    /// Outbound: the IV counter for this Sender-ID and key is exhausted (RFC 6054).
    CounterExhausted = "counter_exhausted",
    /// Outbound: the key has reached its volume limit (`lifetimeKilobytes`) and no other key is
    /// available.
    VolumeExhausted = "volume_exhausted",
    /// Outbound: the SA requires an anti-replay timestamp, but the member does not know the group's
    /// shared clock (pseudotime).
    NoPseudotime = "no_pseudotime",
    /// Outbound: the packet exceeds the path MTU and must not be fragmented. The sender is notified
    /// by ICMP.
    TooBig = "too_big",
    /// Outbound: the kernel failed to send the encrypted datagram (no route, no buffer space, or
    /// filtered).
    SendFailed = "send_failed",
    /// Inbound: the packet is too short for ESP, or its length is not a multiple of 4 bytes.
    EspMalformed = "esp_malformed",
    /// Inbound: the datagram is larger than the receive buffer.
    ReceiveTruncated = "receive_truncated",
    /// Inbound: an IKE datagram arrived on the ESP port, but no IKE handler is available.
    IkeDatagram = "ike_datagram",
    /// Inbound: no SA has this SPI.
    UnknownSpi = "unknown_spi",
    /// Inbound: the SA has expired.
    SecurityAssociationExpired = "security_association_expired",
    /// Inbound: the packet is raw ESP but the SA requires ESP in UDP, or vice versa.
    WrongEncapsulation = "wrong_encapsulation",
    /// Inbound: the packet's counter is a duplicate or is older than the sender's replay window.
    Replayed = "replayed",
    /// Inbound: ICV verification failed.
    AuthenticationFailed = "authentication_failed",
    /// Inbound: the packet's timestamp is too old or too new for the time-based anti-replay window.
    OutsideTimeWindow = "outside_time_window",
    /// Inbound: the anti-replay timestamp header is missing, unexpected or malformed.
    DelayHeader = "delay_header",
    /// Inbound: the ESP trailer is not well formed.
    BadPadding = "bad_padding",
    /// Inbound: the ESP Next Header does not match the SA's address family.
    UnexpectedNextHeader = "unexpected_next_header",
    /// Inbound: a dummy packet, which receivers must discard (RFC 4303 §2.6).
    Dummy = "dummy",
    /// Inbound: the inner packet is not a well-formed IP packet.
    InnerMalformed = "inner_malformed",
    /// Inbound: the outer IP addresses differ from those of the decrypted packet. GET VPN requires
    /// them to match.
    AddressMismatch = "address_mismatch",
    /// Inbound: the decrypted packet does not match the access list rules for its SA.
    SelectorMismatch = "selector_mismatch",
    /// Inbound: the outer header is marked ECN CE, but the inner packet is not ECN-capable
    /// (RFC 6040).
    IllegalCongestionMark = "illegal_congestion_mark",
    /// Inbound: our own packet, reflected by a multicast network.
    OwnPacket = "own_packet",
    /// Inbound: writing the packet to the TUN device failed.
    TunWriteFailed = "tun_write_failed",
    /// The packet needs pair keys, and the roster has no valid key for the peer.
    NoPeerKey = "no_peer_key",
    /// Inbound: the packet needs pair keys, but has a key that all members share.
    GroupKeyRefused = "group_key_refused",
}

impl DropReason {
    /// Returns whether the member discards such packets in normal operation, and nothing is lost.
    pub const fn is_routine(self) -> bool {
        matches!(self, Self::Dummy | Self::IkeDatagram | Self::OwnPacket)
    }

    /// Describes one dropped ESP packet. Set the other fields for anything else.
    pub const fn packet(
        self,
        direction: FlowDirection,
        peer: Option<IpAddr>,
        length: usize,
        now: Instant,
    ) -> DroppedPackets {
        DroppedPackets {
            reason: self.label(),
            group_id: None,
            direction,
            peer,
            protocol: protocol::ESP,
            port: 0,
            packets: 1,
            bytes: length as u64,
            last_seen: now,
        }
    }
}

/// One counter per [`DropReason`], and the flows that were dropped last.
#[derive(Debug)]
pub struct DropCounters {
    totals: [AtomicU64; DropReason::ALL.len()],
    recent: Mutex<RecentDrops>,
}

impl Default for DropCounters {
    fn default() -> Self {
        Self { totals: std::array::from_fn(|_| AtomicU64::new(0)), recent: Mutex::default() }
    }
}

impl DropCounters {
    /// Counts packets that were dropped for `reason`.
    #[cold]
    pub fn add(&self, reason: DropReason, dropped: DroppedPackets) {
        if let Some(counter) = self.totals.get(reason as usize) {
            counter.fetch_add(dropped.packets, Ordering::Relaxed);
        }
        // A packet thread never waits. The total stays exact.
        if !reason.is_routine()
            && let Ok(mut recent) = self.recent.try_lock()
        {
            recent.add(dropped);
        }
    }

    pub fn recent(&self) -> Vec<DroppedPackets> {
        let recent = self.recent.lock();
        recent.map_or_else(|_| Vec::new(), |recent| recent.as_slice().to_vec())
    }

    /// Returns the number of packets dropped for `reason`.
    pub fn get(&self, reason: DropReason) -> u64 {
        self.totals.get(reason as usize).map_or(0, |counter| counter.load(Ordering::Relaxed))
    }

    /// Iterates over all reasons and their counts.
    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.iter().map(|&reason| (reason, self.get(reason)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_unique_metric_names() {
        let mut labels: Vec<_> = DropReason::ALL.iter().map(|reason| reason.label()).collect();
        assert!(
            labels.iter().all(|label| label.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
        );
        labels.sort_unstable();
        labels.dedup();
        assert_eq!(labels.len(), DropReason::ALL.len());
    }

    #[test]
    fn each_reason_has_its_own_counter() {
        let counters = DropCounters::default();
        for (n, &reason) in DropReason::ALL.iter().enumerate() {
            let packet = reason.packet(FlowDirection::Inbound, None, 64, Instant::now());
            (0..=n).for_each(|_| counters.add(reason, packet));
        }
        for (n, &reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(counters.get(reason), n as u64 + 1, "{}", reason.label());
        }
    }
}
