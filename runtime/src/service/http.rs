//! An HTTP/1.1 server that limits each client's connections, time and memory. All endpoints use
//! this server.
//!
//! Request headers and bodies each have a deadline.
//!
//! At the connection limit, the server closes a connection to make room for a new client. It
//! prefers a connection without a complete request, from the address with the most such
//! connections. If all connections are busy, it picks the address with the most connections
//! overall. It does so only if that address has more connections than the new client.
//!
//! Buffer memory is also limited. At that limit, the server first closes connections from the
//! address with the most buffered bytes.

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
use crate::connection_limiter::{AdmitOutcome, ConnectionLimiter, ConnectionUsage};
use crate::shutdown::Shutdown;

/// Default idle timeout of a connection, including the time to receive request headers. It suits
/// clients without connection pooling.
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request headers, in bytes. The read buffer for request bodies has the same
/// size.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Maximum number of request bytes that an endpoint buffers across all connections.
const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// Time allowed for the last request on a connection that has exceeded `max_connection_age`.
const CONNECTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long shutdown waits for in-flight requests to finish.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about too many connections, so that clients cannot flood the
/// log.
const OVERLOAD_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Name and limits of an HTTP endpoint.
#[derive(Clone, Copy, Debug)]
pub struct EndpointLimits {
    /// The endpoint's name in logs.
    pub name: &'static str,
    /// Maximum number of concurrent connections.
    ///
    /// At the limit, the server makes room by closing a connection that is idle or still sending
    /// its request. If there is none, it closes one from a client that has more connections than
    /// the new client. If that fails too, it rejects the new connection.
    pub max_connections: usize,
    /// Idle timeout of a connection. Clients must use a shorter timeout for pooled connections.
    /// Otherwise a request can race with the server's close and be lost.
    pub idle_timeout: Duration,
    /// Maximum age of a connection. After this age, the next response carries `Connection: close`.
    pub max_connection_age: Duration,
}

impl EndpointLimits {
    /// Returns the age at which a connection is closed even if a request is in progress.
    fn forced_close_timeout(&self) -> Duration {
        self.max_connection_age + self.idle_timeout + CONNECTION_DRAIN_TIMEOUT
    }
}

/// The client of a connection. It is added to the extensions of every request.
#[derive(Clone, Debug)]
pub struct HttpClientInfo {
    pub address: SocketAddr,
    /// The client's TLS certificate, if the endpoint requests one. Its verifier has accepted it.
    pub certificate: Option<Arc<CertificateDer<'static>>>,
}

impl HttpClientInfo {
    /// Creates the record of a client that presented no TLS certificate.
    pub(crate) const fn unauthenticated(address: SocketAddr) -> Self {
        Self { address, certificate: None }
    }
}

/// Serves `router` until shutdown, then lets in-flight requests finish.
///
/// The `handshake` callback runs for each accepted connection. It can set up TLS, and it returns
/// the client's identity.
pub(crate) async fn serve<S, F>(
    endpoint: EndpointLimits,
    listener: TcpListener,
    router: Router,
    mut shutdown: Shutdown,
    handshake: impl Fn(TcpStream, SocketAddr) -> F,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Option<(S, HttpClientInfo)>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    let limiter = Arc::new(ConnectionLimiter::new(endpoint.max_connections, MAX_BUFFERED_BYTES));
    let mut last_warning: Option<Instant> = None;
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
        let admission = limiter.admit_connection(peer.ip());
        if admission != AdmitOutcome::Admitted {
            let now = clock::now();
            if last_warning
                .is_none_or(|at| now.saturating_duration_since(at) >= OVERLOAD_LOG_INTERVAL)
            {
                last_warning = Some(now);
                tracing::warn!(endpoint = endpoint.name, %peer, "too many connections; closing an idle connection, a connection of the busiest client, or the new connection");
            }
            if admission == AdmitOutcome::Rejected {
                continue;
            }
        }
        // Disable Nagle's algorithm, which would delay small messages after an HTTP upgrade. Ignore
        // errors, which occur only if the peer has disconnected.
        let _ = stream.set_nodelay(true);
        let usage = Arc::<ConnectionUsage>::default();
        let handshake = handshake(stream, peer);
        let accounting = (Arc::clone(&limiter), Arc::clone(&usage));
        let router = router.clone();
        let shutdown = shutdown.clone();
        let connection = async move {
            if let Some((stream, caller)) = handshake.await {
                serve_connection(endpoint, stream, caller, router, accounting, shutdown).await;
            }
        };
        let task = tasks.spawn(async move {
            if tokio::time::timeout(endpoint.forced_close_timeout(), connection)
                .await
                .is_err()
            {
                tracing::debug!(endpoint = endpoint.name, %peer, "closing a connection that was open too long");
            }
        });
        limiter.register_connection(peer.ip(), usage, task);
    }
    let finished = async { while tasks.join_next().await.is_some() {} };
    // Give in-flight requests a grace period to finish. Dropping `tasks` then aborts the remaining
    // requests.
    let _ = tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, finished).await;
}

async fn serve_connection(
    endpoint: EndpointLimits,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    caller: HttpClientInfo,
    router: Router,
    (limiter, usage): (Arc<ConnectionLimiter>, Arc<ConnectionUsage>),
    mut shutdown: Shutdown,
) {
    let router = TowerToHyperService::new(router);
    let peer = caller.address;
    let close_after = clock::now() + endpoint.max_connection_age;
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        let in_flight =
            request_body::InFlightRequest::new(Arc::clone(&limiter), Arc::clone(&usage));
        let response = router.call(request.map(|body| in_flight.limit_body(body)));
        async move {
            let mut response = response.await;
            drop(in_flight);
            if let Ok(response) = &mut response
                && clock::now() >= close_after
            {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            response
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(endpoint.idle_timeout)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut served = pin!(served);
    let result = tokio::select! {
        result = served.as_mut() => result,
        () = shutdown.wait() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(endpoint = endpoint.name, %peer, %error, "a connection failed");
    }
}
