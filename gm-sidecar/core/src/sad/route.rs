//! Outer header parameters of sealed packets, and the interface for sending them.

use std::net::IpAddr;

use crate::esp::Encapsulation;
use crate::ip::Family;
use crate::ip::checksum;
use crate::ip::header::IPV4_HEADER_LEN;
use crate::ip::protocol;

/// The destination and outer header fields shared by a batch of ESP packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// IP version of both the inner and the outer header.
    pub family: Family,
    /// Outer source address, copied from the inner packet.
    pub source: IpAddr,
    /// Outer destination address, copied from the inner packet.
    pub destination: IpAddr,
    /// Whether packets are sent as ESP-in-UDP or raw ESP.
    pub encapsulation: Encapsulation,
    /// ID of the SA's group. Used to look up the destinations when a multicast packet is sent as
    /// unicast copies.
    pub group_id: u32,
    /// DSCP and ECN, copied from the inner packet (RFC 6040 §4.1, normal mode).
    pub traffic_class: u8,
    /// Time to live or hop limit, copied from the inner packet.
    pub hop_limit: u8,
    /// Index into the member's pool of UDP source ports.
    pub source_port_index: u32,
    /// The outer DF flag. For IPv4 it is copied from the inner packet (RFC 4301 §8.1) and also set
    /// on path MTU probes. Always true for IPv6.
    pub dont_fragment: bool,
    /// Whether the outer packet exceeds the path MTU and must be fragmented.
    ///
    /// Set only if an ICMP error cannot make the sender use smaller packets: for IPv6 packets of at
    /// most 1280 bytes, and for packets that were redirected from an interface.
    pub fragment_outer: bool,
}

impl Route {
    /// Builds the outer IPv4 header for a raw ESP packet, with DF set. `payload` is the ESP
    /// packet's length in bytes.
    pub fn ipv4_header(&self, payload: usize) -> [u8; IPV4_HEADER_LEN] {
        let mut header = [0; IPV4_HEADER_LEN];
        let (IpAddr::V4(source), IpAddr::V4(destination)) = (self.source, self.destination) else {
            return header;
        };
        header[0] = 0x45;
        header[1] = self.traffic_class;
        let length = u16::try_from(IPV4_HEADER_LEN + payload).unwrap_or(u16::MAX);
        header[2..4].copy_from_slice(&length.to_be_bytes());
        // Set the DF flag. The IP ID can then stay zero (RFC 6864 §4.1).
        header[6] = 0x40;
        header[8] = self.hop_limit.max(1);
        header[9] = protocol::ESP;
        header[12..16].copy_from_slice(&source.octets());
        header[16..20].copy_from_slice(&destination.octets());
        let sum = checksum::finish(checksum::sum(&header));
        header[10..12].copy_from_slice(&sum);
        header
    }
}

/// The result of sending a batch of ESP packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendOutcome {
    /// The kernel accepted the packets.
    Sent,
    /// The kernel returned an error.
    Failed,
    /// The packets exceed the path MTU, which is given in bytes.
    TooBig(u16),
}

/// The destination for sealed packets and ICMP errors, implemented by the I/O layer.
pub trait PacketSink {
    /// Sends a batch of ESP packets from one contiguous buffer. `segment` is the size of each
    /// packet in bytes. The last packet may be shorter.
    fn send(&mut self, route: &Route, burst: &[u8], segment: usize) -> SendOutcome;

    /// Writes an ICMP error about an outbound packet back to the TUN device.
    fn reply(&mut self, packet: &[u8]);
}
