//! Reserves ports so that concurrent tests do not collide.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};

/// Ports available to tests. They are below the ephemeral range, so an outgoing connection cannot
/// take a port before the key server binds it.
const PORT_RANGE: Range<u16> = 10_000..30_000;

/// Loopback address on which a listener marks a port as reserved. No test key server uses this
/// address.
const RESERVATION_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);

/// Offset of the next port to try, so that a test binary rarely reuses a port.
static NEXT_OFFSET: AtomicU16 = AtomicU16::new(0);

/// Ports reserved against all other tests, including tests in other processes, until this value is
/// dropped.
#[derive(Default)]
pub struct Ports {
    reservations: Vec<TcpListener>,
}

impl Ports {
    pub fn new() -> Self {
        Self::default()
    }

    /// Reserves a port for TCP and UDP on every loopback address.
    pub fn reserve(&mut self) -> u16 {
        let start =
            u16::try_from(std::process::id() % u32::from(PORT_RANGE.end - PORT_RANGE.start));
        let start = start.expect("below the length of the range");
        for _ in PORT_RANGE {
            let step = NEXT_OFFSET.fetch_add(1, Ordering::Relaxed);
            let port =
                PORT_RANGE.start + start.wrapping_add(step) % (PORT_RANGE.end - PORT_RANGE.start);
            let Ok(reservation) = TcpListener::bind((RESERVATION_ADDRESS, port)) else {
                continue;
            };
            // Unrelated processes ignore reservations, so check for a listener by connecting. A
            // trial bind could keep the port busy, because a child process that another test is
            // spawning briefly inherits all sockets.
            if TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
                self.reservations.push(reservation);
                return port;
            }
        }
        panic!("every port from {} to {} is taken", PORT_RANGE.start, PORT_RANGE.end);
    }

    /// Reserves `count` ports and returns them as socket addresses on 127.0.0.1.
    pub fn reserve_addresses(&mut self, count: usize) -> Vec<SocketAddr> {
        let own = |_| SocketAddr::from((Ipv4Addr::LOCALHOST, self.reserve()));
        (0..count).map(own).collect()
    }
}
