//! Tests of the HTTP server's limits, from the client side.

use axum::body::Bytes;
use axum::routing::{get, post};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::sync::Barrier;

use super::*;

/// Serves `router` on a loopback port with the given connection limit.
async fn start(most_connections: usize, router: Router) -> SocketAddr {
    start_with(Duration::from_secs(60), most_connections, router).await
}

async fn start_with(
    longest_connection: Duration,
    most_connections: usize,
    router: Router,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let endpoint = Endpoint {
        name: "test",
        most_connections,
        longest_pause: LONGEST_PAUSE,
        longest_connection,
    };
    let (_, shutdown) = Shutdown::manual();
    tokio::spawn(serve(
        endpoint,
        listener,
        router,
        shutdown,
        |stream, peer| std::future::ready(Some((stream, Caller::unproven(peer)))),
    ));
    address
}

/// Connects to `address` from 127.0.0.`host`.
async fn connect(host: u8, address: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    let source = SocketAddr::from(([127, 0, 0, host], 0));
    socket.bind(source).expect("an address of this host");
    socket.connect(address).await.expect("connected")
}

async fn ask(stream: &mut TcpStream) -> String {
    let request = b"GET / HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.expect("sent");
    let mut answer = String::new();
    stream
        .read_to_string(&mut answer)
        .await
        .expect("a response");
    answer
}

async fn is_closed(stream: &mut TcpStream) -> bool {
    stream.read(&mut [0]).await.expect("read succeeds") == 0
}

#[tokio::test]
async fn the_host_with_the_most_silent_connections_makes_room_for_who_asks() {
    let address = start(4, Router::new().route("/", get(|| async { "ok" }))).await;
    let mut patient = connect(2, address).await;
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(connect(3, address).await);
    }
    assert!(ask(&mut connect(4, address).await).await.ends_with("ok"));
    assert!(is_closed(&mut silent[0]).await);
    assert!(ask(&mut patient).await.ends_with("ok"));
    assert!(ask(&mut silent[1]).await.ends_with("ok"));
}

#[tokio::test]
async fn a_request_under_way_is_not_cut_off_for_a_new_connection() {
    let barrier = Arc::new(Barrier::new(2));
    let held = Arc::clone(&barrier);
    let hold = move || async move {
        held.wait().await;
        held.wait().await;
        "ok"
    };
    let address = start(1, Router::new().route("/", get(hold))).await;
    let mut first = connect(2, address).await;
    let first = tokio::spawn(async move { ask(&mut first).await });
    barrier.wait().await;
    assert!(is_closed(&mut connect(3, address).await).await);
    barrier.wait().await;
    assert!(first.await.expect("no panic").ends_with("ok"));
}

#[tokio::test]
async fn whoever_asks_is_answered_while_as_many_unfinished_requests_stand_as_there_are_places() {
    const PLACES: usize = 256;
    let echo = post(async |body: Bytes| body);
    let address = start(PLACES, Router::new().route("/", echo)).await;
    let mut unfinished = Vec::new();
    for _ in 0..PLACES {
        let mut stream = connect(3, address).await;
        let part =
            b"POST / HTTP/1.1\r\nhost: test\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
        stream.write_all(part).await.expect("sent");
        // `100 Continue` confirms that the server has read the headers.
        let mut go_on = [0; 25];
        stream
            .read_exact(&mut go_on)
            .await
            .expect("an interim response");
        assert_eq!(&go_on, b"HTTP/1.1 100 Continue\r\n\r\n");
        stream.write_all(b"{").await.expect("sent");
        unfinished.push(stream);
    }
    // Connect from the same address, to show that completing the request is what matters.
    let mut good = connect(3, address).await;
    let request =
        b"POST / HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: 4\r\n\r\ngood";
    good.write_all(request).await.expect("sent");
    let mut answer = String::new();
    good.read_to_string(&mut answer).await.expect("a response");
    assert!(answer.ends_with("good"), "{answer:?}");
    assert!(
        is_closed(&mut unfinished[0]).await,
        "the oldest connection is evicted"
    );
}

#[tokio::test]
async fn a_connection_whose_time_is_over_is_closed_after_an_answer_and_not_before() {
    let router = Router::new().route("/", get(|| async { "ok" }));
    let address = start_with(Duration::ZERO, 4, router).await;
    let mut stream = connect(2, address).await;
    let request = b"GET / HTTP/1.1\r\nhost: test\r\n\r\n";
    stream.write_all(request).await.expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("closed");
    assert!(answer.contains("connection: close"), "{answer:?}");
    assert!(answer.ends_with("ok"), "{answer:?}");
}
