//! One TCP connection between two network namespaces.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::namespaces::inside;

/// Timeout for connecting and for receiving a chunk.
const PATIENCE: Duration = Duration::from_secs(60);
/// Chunk size in bytes. It exceeds TCP's initial window.
const CHUNK: usize = 400_000;

/// Both ends of a TCP connection for one-way bulk transfers.
pub(crate) struct Transfer {
    from: TcpStream,
    to: TcpStream,
}

impl Transfer {
    /// Connects from the network namespace `from` to `address` in the network namespace `to`.
    pub(crate) fn open(from: &str, to: &str, address: IpAddr) -> Self {
        let listener = inside(to, move || {
            TcpListener::bind(SocketAddr::new(address, 0)).expect("the address is local")
        });
        let there = listener.local_addr().expect("bound");
        let from = inside(from, move || {
            TcpStream::connect_timeout(&there, PATIENCE).expect("the connection is established")
        });
        let (to, _) = listener.accept().expect("the connection is accepted");
        to.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Self { from, to }
    }

    /// Sends one chunk and waits until all of it is received. Returns the elapsed time.
    pub(crate) fn carry(&mut self) -> Duration {
        let begin = Instant::now();
        let mut from = self.from.try_clone().expect("a handle");
        // If the data never arrives, the writer thread exits when the connection is closed.
        let sender = std::thread::spawn(move || from.write_all(&[7; CHUNK]));
        self.to
            .read_exact(&mut vec![0; CHUNK])
            .expect("the whole chunk is received");
        sender
            .join()
            .expect("no panic")
            .expect("the chunk is written");
        begin.elapsed()
    }
}
