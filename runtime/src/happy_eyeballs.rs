//! Connects to the first reachable address in a list (Happy Eyeballs).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Delay before the next address is tried in parallel. An attempt to an unresponsive address takes
/// minutes to fail and must not block the remaining addresses.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// Returns the first connection that succeeds. Attempts start in the order of `addresses` and run
/// concurrently (RFC 8305 §5).
pub async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    connect_any_with(addresses, TcpStream::connect).await
}

/// Like [`connect_any`], for callers that set up their own sockets.
pub async fn connect_any_with<F>(
    addresses: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<TcpStream>
where
    F: Future<Output = io::Result<TcpStream>> + Send + 'static,
{
    let mut remaining = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error =
        io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no addresses");
    loop {
        if let Some(address) = remaining.next() {
            attempts.spawn(connect(address));
        }
        tokio::select! {
            Some(result) = attempts.join_next() => match result? {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            },
            () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if remaining.len() > 0 => {}
            else => return Err(last_error),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Returns an address at which connection attempts hang because the listen backlog is full.
    /// This lasts until the second return value is dropped.
    async fn unresponsive_address() -> (SocketAddr, impl Sized) {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
        let listener = socket.listen(1).expect("it listens");
        let address = listener.local_addr().expect("bound");
        let mut waiting = Vec::new();
        for _ in 0..2 {
            waiting.push(TcpStream::connect(address).await.expect("queued"));
        }
        (address, (listener, waiting))
    }

    #[tokio::test]
    async fn unresponsive_address_does_not_block_next_address() {
        let (first, _queue) = unresponsive_address().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let second = listener.local_addr().expect("bound");
        tokio::time::pause();
        let started = tokio::time::Instant::now();
        let stream = connect_any(&[first, second]).await;
        assert!((CONNECTION_ATTEMPT_DELAY..Duration::from_secs(1)).contains(&started.elapsed()));
        assert_eq!(stream.expect("connected").peer_addr().ok(), Some(second));
    }

    #[tokio::test]
    async fn returns_last_error_when_all_addresses_fail() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let closed = listener.local_addr().expect("bound");
        drop(listener);
        let refused = connect_any(&[closed, closed]).await.expect_err("closed");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let unknown = connect_any(&[]).await.expect_err("nowhere");
        assert_eq!(unknown.kind(), io::ErrorKind::NotFound);
    }
}
