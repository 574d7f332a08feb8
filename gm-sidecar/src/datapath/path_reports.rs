//! The thread that reads what routers say of packets that were too large.
//!
//! They tell the sender of a packet. When that is a host behind this gateway, the kernel passes the report on and learns
//! nothing from it; so it is read from the devices. Without the capability to do that, and from routers that say nothing, a path
//! is known by what TCP sends again.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::sync::Arc;

use gm_core::sad::PathReport;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::filter::{EQUAL, LOAD_16_BITS_BEHIND, LOAD_OCTET, SKIP_IPV4_HEADER, program};
use super::shared::{Shared, Side};

/// Octets of the largest report (RFC 4443 §2.4).
const REPORT: usize = 1280;

/// What the thread works with.
pub(super) struct PathReports {
    shared: Arc<Shared>,
    sockets: Vec<Socket>,
}

impl PathReports {
    /// Opens a socket for each IP version.
    /// Errors: The kernel's answer: it takes CAP_NET_RAW.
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
            // What comes before the filter is there is read and is no report.
            socket.attach_filter(&filter)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        })
        .collect::<io::Result<_>>()?;
        Ok(Self { shared, sockets })
    }

    /// Runs until the owner stops the packet path.
    pub(super) fn run(&self) {
        // Nobody reads it, so that it wakes every thread that waits for it.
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
            // An interrupted wait is a wait that ended.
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

/// Takes ICMP "fragmentation needed"; all offsets are from the IP header.
fn filter_v4() -> Vec<SockFilter> {
    program(&[
        (LOAD_OCTET, 9, 0),
        (EQUAL, 1, 4),
        (SKIP_IPV4_HEADER, 0, 0),
        (LOAD_16_BITS_BEHIND, 0, 0),
        (EQUAL, 0x0304, 1),
    ])
}

/// Takes ICMPv6 "packet too big".
fn filter_v6() -> Vec<SockFilter> {
    program(&[
        (LOAD_OCTET, 6, 0),
        (EQUAL, 58, 3),
        (LOAD_OCTET, 40, 0),
        (EQUAL, 2, 1),
    ])
}
