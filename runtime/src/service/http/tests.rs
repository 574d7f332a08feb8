//! Tests of the HTTP server's limits, from the client side.

use axum::body::Bytes;
use axum::routing::{get, post};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::sync::Barrier;

use super::*;

/// Serves `router` on a loopback port with the given connection limit.
async fn start(max_connections: usize, router: Router) -> SocketAddr {
    start_with_max_age(Duration::from_secs(60), max_connections, router).await
}

async fn start_with_max_age(
    max_connection_age: Duration,
    max_connections: usize,
    router: Router,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let endpoint = EndpointLimits {
        name: "test",
        max_connections,
        idle_timeout: DEFAULT_IDLE_TIMEOUT,
        max_connection_age,
    };
    let (_, shutdown) = Shutdown::without_signal_handlers();
    tokio::spawn(serve(endpoint, listener, router, shutdown, |stream, peer| {
        std::future::ready(Some((stream, HttpClientInfo::unauthenticated(peer))))
    }));
    address
}

/// Connects to `address` from 127.0.0.`host`.
async fn connect(host: u8, address: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    let source = SocketAddr::from(([127, 0, 0, host], 0));
    socket.bind(source).expect("an address of this host");
    socket.connect(address).await.expect("connected")
}

async fn send_get(stream: &mut TcpStream) -> String {
    let request = b"GET / HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("a response");
    response
}

async fn is_closed(stream: &mut TcpStream) -> bool {
    stream.read(&mut [0]).await.expect("read succeeds") == 0
}

#[tokio::test]
async fn evicts_from_host_with_most_idle_connections() {
    let address = start(4, Router::new().route("/", get(|| async { "ok" }))).await;
    let mut other_host = connect(2, address).await;
    let mut idle = Vec::new();
    for _ in 0..3 {
        idle.push(connect(3, address).await);
    }
    assert!(send_get(&mut connect(4, address).await).await.ends_with("ok"));
    assert!(is_closed(&mut idle[0]).await);
    assert!(send_get(&mut other_host).await.ends_with("ok"));
    assert!(send_get(&mut idle[1]).await.ends_with("ok"));
}

#[tokio::test]
async fn in_flight_request_is_not_evicted_for_new_connection() {
    let barrier = Arc::new(Barrier::new(2));
    let handler_barrier = Arc::clone(&barrier);
    let handler = move || async move {
        handler_barrier.wait().await;
        handler_barrier.wait().await;
        "ok"
    };
    let address = start(1, Router::new().route("/", get(handler))).await;
    let mut first = connect(2, address).await;
    let first = tokio::spawn(async move { send_get(&mut first).await });
    barrier.wait().await;
    assert!(is_closed(&mut connect(3, address).await).await);
    barrier.wait().await;
    assert!(first.await.expect("no panic").ends_with("ok"));
}

#[tokio::test]
async fn complete_request_is_served_when_all_slots_hold_partial_requests() {
    const MAX_CONNECTIONS: usize = 256;
    let echo = post(async |body: Bytes| body);
    let address = start(MAX_CONNECTIONS, Router::new().route("/", echo)).await;
    let mut unfinished = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        let mut stream = connect(3, address).await;
        let part =
            b"POST / HTTP/1.1\r\nhost: test\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
        stream.write_all(part).await.expect("sent");
        // `100 Continue` confirms that the server has read the headers.
        let mut interim_response = [0; 25];
        stream.read_exact(&mut interim_response).await.expect("an interim response");
        assert_eq!(&interim_response, b"HTTP/1.1 100 Continue\r\n\r\n");
        stream.write_all(b"{").await.expect("sent");
        unfinished.push(stream);
    }
    // Connect from the same address, to show that completing the request is what matters.
    let mut good = connect(3, address).await;
    let request =
        b"POST / HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: 4\r\n\r\ngood";
    good.write_all(request).await.expect("sent");
    let mut response = String::new();
    good.read_to_string(&mut response).await.expect("a response");
    assert!(response.ends_with("good"), "{response:?}");
    assert!(is_closed(&mut unfinished[0]).await, "the oldest connection is evicted");
}

#[tokio::test]
async fn expired_connection_closes_only_after_response() {
    let router = Router::new().route("/", get(|| async { "ok" }));
    let address = start_with_max_age(Duration::ZERO, 4, router).await;
    let mut stream = connect(2, address).await;
    let request = b"GET / HTTP/1.1\r\nhost: test\r\n\r\n";
    stream.write_all(request).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("closed");
    assert!(response.contains("connection: close"), "{response:?}");
    assert!(response.ends_with("ok"), "{response:?}");
}
