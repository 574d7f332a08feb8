//! Captures ICMP "fragmentation needed" and "packet too big" errors on a gateway.
//!
//! Routers send these errors to the packet's source. If the source is a host behind this gateway,
//! the kernel forwards the error without learning the path MTU, so a thread reads the errors from
//! packet sockets. Without `CAP_NET_RAW`, or if routers send no errors, the path MTU is inferred
//! from TCP retransmissions.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::sync::Arc;

use gm_core::sad::PathReport;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::filter::{EQUAL, LOAD_16_BITS_BEHIND, LOAD_OCTET, SKIP_IPV4_HEADER, program};
use super::shared::{Shared, Side};

/// Maximum length of an ICMP error, in bytes (RFC 4443 §2.4).
const REPORT: usize = 1280;

/// State of the thread that captures ICMP path MTU errors.
pub(super) struct PathReports {
    shared: Arc<Shared>,
    sockets: Vec<Socket>,
}

impl PathReports {
    /// Opens a packet socket for each IP version. Errors: Returns the OS error, for example if
    /// `CAP_NET_RAW` is missing.
    pub(super) fn open(shared: Arc<Shared>) -> io::Result<Self> {
        let sockets = [
            (libc::ETH_P_IP, filter_v4()),
            (libc::ETH_P_IPV6, filter_v6()),
        ]
        .into_iter()
        .map(|(kind, filter)| {
            let kind = (kind as u16).to_be();
            let socket = Socket::new(
                Domain::PACKET,
                Type::DGRAM,
                Some(Protocol::from(i32::from(kind))),
            )?;
            // Unrelated packets queued before the filter is attached are harmless: the parser
            // ignores them.
            socket.attach_filter(&filter)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        })
        .collect::<io::Result<_>>()?;
        Ok(Self { shared, sockets })
    }

    /// Captures ICMP errors until the data path is stopped.
    pub(super) fn run(&self) {
        // Poll the first receive thread's eventfd to be woken on shutdown. This thread never reads
        // the eventfd, so it does not consume the wakeup.
        let wake = self.shared.wake(0, Side::In).as_fd();
        let mut sources: Vec<PollFd<'_>> = self
            .sockets
            .iter()
            .map(AsFd::as_fd)
            .chain([wake])
            .map(|source| PollFd::new(source, PollFlags::POLLIN))
            .collect();
        let mut report = [0; REPORT];
        while !self.shared.stopping() {
            // Treat an interrupted poll as a spurious wakeup.
            let _ = poll(&mut sources, PollTimeout::NONE);
            for mut socket in &self.sockets {
                while let Ok(length) = socket.read(&mut report) {
                    self.take(report.get(..length).unwrap_or_default());
                }
            }
        }
    }

    fn take(&self, packet: &[u8]) {
        if let Some(report) = PathReport::read(packet)
            && report.concerns(&self.shared.installed.load())
        {
            tracing::debug!(destination = %report.destination, octets = report.octets, "a router reported a path MTU");
            self.shared.report_path(report);
        }
    }
}

/// Returns a filter that accepts ICMP "fragmentation needed". Offsets are relative to the IP
/// header.
fn filter_v4() -> Vec<SockFilter> {
    program(&[
        (LOAD_OCTET, 9, 0),
        (EQUAL, 1, 4),
        (SKIP_IPV4_HEADER, 0, 0),
        (LOAD_16_BITS_BEHIND, 0, 0),
        (EQUAL, 0x0304, 1),
    ])
}

/// Returns a filter that accepts ICMPv6 "packet too big".
fn filter_v6() -> Vec<SockFilter> {
    program(&[
        (LOAD_OCTET, 6, 0),
        (EQUAL, 58, 3),
        (LOAD_OCTET, 40, 0),
        (EQUAL, 2, 1),
    ])
}
