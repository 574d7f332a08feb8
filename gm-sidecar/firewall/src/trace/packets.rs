//! Builds IP packets to trace. No rule checks a transport checksum, so most are not valid.

use std::net::IpAddr;

use gm_core::ip::flow::SocketPair;
use gm_core::ip::{checksum, protocol};

use crate::nft::Symbol;

/// The time to live of these packets, by which a test can tell them from others.
pub const HOP_LIMIT: u8 = 77;

/// # Panics
///
/// If the addresses have different families, or the payload does not fit.
pub fn ip(source: IpAddr, destination: IpAddr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let length =
        |header: usize| u16::try_from(header + payload.len()).expect("it fits").to_be_bytes();
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let [high, low] = length(20);
            let fixed = [0x45, 0, high, low, 0, 0, 0, 0, HOP_LIMIT, protocol, 0, 0];
            let mut packet =
                [&fixed[..], &source.octets(), &destination.octets(), payload].concat();
            let sum = checksum::finish(checksum::sum(&packet[..20]));
            packet[10..12].copy_from_slice(&sum);
            packet
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let [high, low] = length(0);
            let fixed = [0x60, 0, 0, 0, high, low, protocol, HOP_LIMIT];
            [&fixed[..], &source.octets(), &destination.octets(), payload].concat()
        }
        _ => panic!("{source} and {destination} have different families"),
    }
}

fn with_ports(sockets: SocketPair, protocol: u8, rest: &[u8]) -> Vec<u8> {
    let ports = [sockets.source.port(), sockets.destination.port()].map(u16::to_be_bytes);
    let payload = [ports.as_flattened(), rest].concat();
    ip(sockets.source.ip(), sockets.destination.ip(), protocol, &payload)
}

/// Builds a segment without options or data.
pub fn tcp(sockets: SocketPair, flags: &[Symbol], window: u16) -> Vec<u8> {
    let flags = flags.iter().fold(0, |bits, flag| bits | flag.1.to_le_bytes()[0]);
    let [high, low] = window.to_be_bytes();
    with_ports(
        sockets,
        protocol::TCP,
        &[0, 0, 0, 1, 0, 0, 0, 1, 0x50, flags, high, low, 0, 0, 0, 0],
    )
}

pub fn udp(sockets: SocketPair, payload: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(8 + payload.len()).unwrap_or(0).to_be_bytes();
    with_ports(sockets, protocol::UDP, &[&[high, low, 0xff, 0xff], payload].concat())
}

pub fn echo_request(source: IpAddr, destination: IpAddr) -> Vec<u8> {
    let (protocol, kind) =
        if source.is_ipv4() { (protocol::ICMP, 8) } else { (protocol::ICMPV6, 128) };
    ip(source, destination, protocol, &[kind, 0, 0, 0, 0, 1, 0, 1])
}

/// Builds the ICMP error "port unreachable" for the packet `quoted`.
pub fn port_unreachable(source: IpAddr, destination: IpAddr, quoted: &[u8]) -> Vec<u8> {
    let (protocol, kind, code) =
        if source.is_ipv4() { (protocol::ICMP, 3, 3) } else { (protocol::ICMPV6, 1, 4) };
    let mut message = [&[kind, code, 0, 0, 0, 0, 0, 0], quoted].concat();
    // The kernel's NAT drops an error with a wrong checksum.
    let mut covered = message.clone();
    if let (IpAddr::V6(source), IpAddr::V6(destination)) = (source, destination) {
        let length = u16::try_from(message.len()).unwrap_or(0).to_be_bytes();
        covered = [&source.octets()[..], &destination.octets(), &length, &[0, protocol], &message]
            .concat();
    }
    message[2..4].copy_from_slice(&checksum::finish(checksum::sum(&covered)));
    ip(source, destination, protocol, &message)
}
