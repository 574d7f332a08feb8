//! An HTTP/1.1 server that limits the connections, time and memory that a client can consume.
//!
//! All endpoints use the same rules. Request headers and bodies each have a deadline. At the
//! connection limit, a connection without a complete request is evicted, starting with the address
//! that has the most such connections. If all connections have a request in progress, an address
//! with more connections yields to an address with fewer. Buffered request bytes are limited across
//! all connections in the same way.

mod request_body;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::clock;
use crate::connection_limiter::{Places, Room, Visit};
use crate::shutdown::Shutdown;

/// Default time for a client to send its request headers, for endpoints whose clients do not pool
/// idle connections.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// Maximum size of the request headers in bytes, and size of the buffer for reading bodies.
const LONGEST_HEAD: usize = 16 << 10;
/// Maximum number of request bytes that an endpoint buffers across all connections.
const MOST_OCTETS: usize = 16 << 20;
/// Time that a connection past its maximum age gets to finish its last request.
const LAST_REQUEST: Duration = Duration::from_secs(60);
/// Time that in-flight requests get to finish at shutdown.
const ENDING: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about too many connections, so that clients cannot flood the
/// log.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// Name and limits of an HTTP endpoint.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    /// The endpoint's name in logs.
    pub name: &'static str,
    /// Maximum number of concurrent connections.
    ///
    /// At the limit, a new connection evicts a connection without a complete request, or else a
    /// connection from an address that has more connections than the new client. If neither exists,
    /// the new connection is closed.
    pub most_connections: usize,
    /// Maximum idle time before the first request or between requests. Clients must drop pooled
    /// connections sooner, because a request sent just as the server closes is lost.
    pub longest_pause: Duration,
    /// Age after which a connection serves only one more response, which carries
    /// `Connection: close`.
    pub longest_connection: Duration,
}

impl Endpoint {
    /// Returns the age at which a connection is closed even if a request is in progress.
    fn end(&self) -> Duration {
        self.longest_connection + self.longest_pause + LAST_REQUEST
    }
}

/// The client of a connection. It is added to the extensions of every request.
#[derive(Clone, Debug)]
pub struct Caller {
    pub address: SocketAddr,
    /// The client's verified TLS certificate, if the endpoint requests one.
    pub certificate: Option<Arc<CertificateDer<'static>>>,
}

impl Caller {
    /// Creates a caller without a client certificate.
    pub(crate) const fn unproven(address: SocketAddr) -> Self {
        Self {
            address,
            certificate: None,
        }
    }
}

/// Serves `router` until shutdown, then lets in-flight requests finish. `handshake` wraps each
/// accepted connection, for example in TLS, and identifies the caller.
pub(crate) async fn serve<S, F>(
    endpoint: Endpoint,
    listener: TcpListener,
    router: Router,
    mut shutdown: Shutdown,
    handshake: impl Fn(TcpStream, SocketAddr) -> F,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Option<(S, Caller)>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    let places = Arc::new(Places::new(endpoint.most_connections, MOST_OCTETS));
    let mut told: Option<Instant> = None;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.wait() => break,
        };
        while tasks.try_join_next().is_some() {}
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(endpoint = endpoint.name, %error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let room = places.make_room(peer.ip());
        if room != Room::Free {
            let now = clock::now();
            if told.is_none_or(|at| now.saturating_duration_since(at) >= TELL_EVERY) {
                told = Some(now);
                tracing::warn!(endpoint = endpoint.name, %peer, "too many connections; closing an idle connection, a connection of the busiest client, or the new connection");
            }
            if room == Room::None {
                continue;
            }
        }
        // Disable Nagle's algorithm, so that small messages on upgraded connections are not
        // delayed. This fails only if the peer has disconnected.
        let _ = stream.set_nodelay(true);
        let visit = Arc::<Visit>::default();
        let handshake = handshake(stream, peer);
        let guest = (Arc::clone(&places), Arc::clone(&visit));
        let (router, shutdown) = (router.clone(), shutdown.clone());
        let connection = async move {
            if let Some((stream, caller)) = handshake.await {
                answer(endpoint, stream, caller, router, guest, shutdown).await;
            }
        };
        let task = tasks.spawn(async move {
            if tokio::time::timeout(endpoint.end(), connection)
                .await
                .is_err()
            {
                tracing::debug!(endpoint = endpoint.name, %peer, "closing a connection that was open too long");
            }
        });
        places.enter(peer.ip(), visit, task);
    }
    let finished = async { while tasks.join_next().await.is_some() {} };
    // Requests that outlast the grace period are aborted.
    let _ = tokio::time::timeout(ENDING, finished).await;
}

async fn answer(
    endpoint: Endpoint,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    caller: Caller,
    router: Router,
    (places, visit): (Arc<Places>, Arc<Visit>),
    mut shutdown: Shutdown,
) {
    let router = TowerToHyperService::new(router);
    let peer = caller.address;
    let last_from = clock::now() + endpoint.longest_connection;
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        let under_way = request_body::Request::new(Arc::clone(&places), Arc::clone(&visit));
        let answer = router.call(request.map(|body| under_way.body(body)));
        async move {
            let mut answer = answer.await;
            drop(under_way);
            if let Ok(answer) = &mut answer
                && clock::now() >= last_from
            {
                let close = HeaderValue::from_static("close");
                answer.headers_mut().insert(CONNECTION, close);
            }
            answer
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(endpoint.longest_pause)
        .max_buf_size(LONGEST_HEAD)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut served = pin!(served);
    let ended = tokio::select! {
        ended = served.as_mut() => ended,
        () = shutdown.wait() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(endpoint = endpoint.name, %peer, %error, "a connection failed");
    }
}
