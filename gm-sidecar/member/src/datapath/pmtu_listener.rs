//! Captures ICMP "fragmentation needed" and "packet too big" errors on a gateway.
//!
//! Routers send these errors to the oversized packet's source, which can be a host behind this
//! gateway. The kernel then forwards the error without learning the path MTU. This module therefore
//! reads the errors from packet sockets.
//!
//! Capturing requires `CAP_NET_RAW`. If no errors are captured, the member infers the path MTU from
//! TCP retransmissions.

use std::io::{self, PipeReader, Read};
use std::os::fd::AsFd;
use std::sync::Arc;

use gm_core::sad::IcmpPacketTooBig;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::shared_state::DatapathState;
use super::socket_filter::{
    JUMP_UNLESS_EQUAL, LOAD_16_BITS_INDEXED, LOAD_BYTE, LOAD_IPV4_HEADER_LEN, build_filter,
};

/// Maximum length of an ICMP error, in bytes (RFC 4443 §2.4).
const MAX_ICMP_ERROR_LEN: usize = 1280;

/// State of the thread that captures ICMP path MTU errors.
pub(super) struct PmtuListener {
    shared: Arc<DatapathState>,
    sockets: Vec<Socket>,
}

impl PmtuListener {
    /// Opens a packet socket for each IP version. Errors: Returns the OS error, for example if
    /// `CAP_NET_RAW` is missing.
    pub(super) fn open(shared: Arc<DatapathState>) -> io::Result<Self> {
        let sockets = [
            (libc::ETH_P_IP, fragmentation_needed_filter()),
            (libc::ETH_P_IPV6, packet_too_big_filter()),
        ]
        .into_iter()
        .map(|(ethertype, filter)| {
            let ethertype = (ethertype as u16).to_be();
            let socket = Socket::new(
                Domain::PACKET,
                Type::DGRAM,
                Some(Protocol::from(i32::from(ethertype))),
            )?;
            // Receive only ICMP path MTU errors from now on. Other packets might already be queued,
            // but the ICMP parser ignores them.
            socket.attach_filter(&filter)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        })
        .collect::<io::Result<_>>()?;
        Ok(Self { shared, sockets })
    }

    /// Captures ICMP errors until the data path has stopped and closed the other end of `stop`.
    pub(super) fn run(&self, stop: &PipeReader) {
        let mut sources: Vec<PollFd<'_>> = self
            .sockets
            .iter()
            .map(AsFd::as_fd)
            .chain([stop.as_fd()])
            .map(|source| PollFd::new(source, PollFlags::POLLIN))
            .collect();
        let mut report = [0; MAX_ICMP_ERROR_LEN];
        while !self.shared.is_stopping() {
            // Treat an interrupted poll as a spurious wakeup.
            let _ = poll(&mut sources, PollTimeout::NONE);
            for mut socket in &self.sockets {
                while let Ok(length) = socket.read(&mut report) {
                    self.handle_packet(report.get(..length).unwrap_or_default());
                }
            }
        }
    }

    fn handle_packet(&self, packet: &[u8]) {
        if let Some(report) = IcmpPacketTooBig::parse(packet)
            && report.matches_own_traffic(&self.shared.installed.load())
        {
            tracing::debug!(destination = %report.destination, "octets" = report.mtu, "a router reported a path MTU");
            self.shared.publish_pmtu_report(report);
        }
    }
}

/// Returns a filter that accepts ICMP "fragmentation needed". Offsets are relative to the IP
/// header.
fn fragmentation_needed_filter() -> Vec<SockFilter> {
    build_filter(&[
        (LOAD_BYTE, 9, 0),
        (JUMP_UNLESS_EQUAL, 1, 4),
        (LOAD_IPV4_HEADER_LEN, 0, 0),
        (LOAD_16_BITS_INDEXED, 0, 0),
        (JUMP_UNLESS_EQUAL, 0x0304, 1),
    ])
}

/// Returns a filter that accepts ICMPv6 "packet too big".
fn packet_too_big_filter() -> Vec<SockFilter> {
    build_filter(&[
        (LOAD_BYTE, 6, 0),
        (JUMP_UNLESS_EQUAL, 58, 3),
        (LOAD_BYTE, 40, 0),
        (JUMP_UNLESS_EQUAL, 2, 1),
    ])
}
