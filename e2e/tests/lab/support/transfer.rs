//! One TCP connection between two network namespaces.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::namespaces::run_in_netns;

/// Timeout for connecting and for receiving a chunk.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// Chunk size in bytes. It exceeds TCP's initial window.
const CHUNK_LEN: usize = 400_000;

/// Both ends of a TCP connection for one-way bulk transfers.
pub(crate) struct Transfer {
    sender: TcpStream,
    receiver: TcpStream,
}

impl Transfer {
    /// Connects from the network namespace `from` to `address` in the network namespace `to`.
    pub(crate) fn open(from: &str, to: &str, address: IpAddr) -> Self {
        let listener = run_in_netns(to, move || {
            TcpListener::bind(SocketAddr::new(address, 0)).expect("the address is local")
        });
        let server_address = listener.local_addr().expect("bound");
        let from = run_in_netns(from, move || {
            TcpStream::connect_timeout(&server_address, IO_TIMEOUT)
                .expect("the connection is established")
        });
        let (to, _) = listener.accept().expect("the connection is accepted");
        to.set_read_timeout(Some(IO_TIMEOUT)).expect("a timeout");
        Self { sender: from, receiver: to }
    }

    /// Sends one chunk and waits until all of it is received. Returns the elapsed time.
    pub(crate) fn send_chunk(&mut self) -> Duration {
        let started = Instant::now();
        let mut from = self.sender.try_clone().expect("a handle");
        // If the data never arrives, the writer thread exits when the connection is closed.
        let sender = std::thread::spawn(move || from.write_all(&[7; CHUNK_LEN]));
        self.receiver.read_exact(&mut vec![0; CHUNK_LEN]).expect("the whole chunk is received");
        sender.join().expect("no panic").expect("the chunk is written");
        started.elapsed()
    }
}
