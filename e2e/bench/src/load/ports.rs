//! Reserves ports so that concurrent tests do not collide.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use anyhow::{Result, bail};

/// The ports to allocate from, below the kernel's ephemeral port range.
const PORT_RANGE: Range<u16> = 10_000..30_000;
/// The address on which a port is bound to reserve it. The key server's own tests use the same
/// convention, and no key server listens on this address.
const RESERVATION_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);

/// A set of reserved ports, released on drop.
#[derive(Default)]
pub(super) struct PortReservations {
    listeners: Vec<TcpListener>,
    next: u16,
}

impl PortReservations {
    /// Reserves a port for both TCP and UDP on every loopback address.
    pub(super) fn reserve(&mut self) -> Result<u16> {
        let length = u32::from(PORT_RANGE.end - PORT_RANGE.start);
        let start = u16::try_from(std::process::id().wrapping_mul(97) % length)?;
        for step in self.next..u16::try_from(length)? {
            let port = PORT_RANGE.start + (start + step) % (PORT_RANGE.end - PORT_RANGE.start);
            if let Ok(listener) = TcpListener::bind((RESERVATION_ADDRESS, port)) {
                self.listeners.push(listener);
                self.next = step + 1;
                return Ok(port);
            }
        }
        bail!("every port from {} to {} is taken", PORT_RANGE.start, PORT_RANGE.end)
    }
}
