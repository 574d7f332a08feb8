//! Reserves ports so that concurrent tests do not collide.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use anyhow::{Result, bail};

/// The ports to allocate from, below the kernel's ephemeral port range.
const RANGE: Range<u16> = 10_000..30_000;
/// The address on which a port is bound to reserve it. The key server's own tests use the same
/// convention, and no key server listens on this address.
const MARK: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);

/// A set of reserved ports, released on drop.
#[derive(Default)]
pub(super) struct Ports {
    marks: Vec<TcpListener>,
    next: u16,
}

impl Ports {
    /// Reserves a port for both TCP and UDP on every loopback address.
    pub(super) fn take(&mut self) -> Result<u16> {
        let length = u32::from(RANGE.end - RANGE.start);
        let start = u16::try_from(std::process::id().wrapping_mul(97) % length)?;
        for step in self.next..u16::try_from(length)? {
            let port = RANGE.start + (start + step) % (RANGE.end - RANGE.start);
            if let Ok(mark) = TcpListener::bind((MARK, port)) {
                self.marks.push(mark);
                self.next = step + 1;
                return Ok(port);
            }
        }
        bail!("every port from {} to {} is taken", RANGE.start, RANGE.end)
    }
}
