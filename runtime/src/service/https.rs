//! An HTTPS (HTTP/1.1) server that limits the connections, time and memory that a client can
//! consume.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::http;
pub use super::http::{DEFAULT_IDLE_TIMEOUT, EndpointLimits, HttpClientInfo};
use crate::clock;
use crate::log_limiter::LogRateLimiter;
use crate::shutdown::Shutdown;

/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves `router` over TLS until shutdown, then lets in-flight requests finish. Each new
/// connection uses the latest configuration from `tls`.
pub async fn serve(
    endpoint: EndpointLimits,
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    router: Router,
    shutdown: Shutdown,
) {
    let log_limiter = Arc::new(LogRateLimiter::default());
    http::serve(endpoint, listener, router, shutdown, move |stream, peer| {
        // Read the TLS configuration for each connection, because the credentials may have been
        // rotated.
        let acceptor = TlsAcceptor::from(tls.borrow().clone());
        accept_tls_connection(endpoint.name, acceptor, stream, peer, Arc::clone(&log_limiter))
    })
    .await;
}

async fn accept_tls_connection(
    endpoint: &'static str,
    acceptor: TlsAcceptor,
    stream: TcpStream,
    peer: SocketAddr,
    log_limiter: Arc<LogRateLimiter>,
) -> Option<(TlsStream<TcpStream>, HttpClientInfo)> {
    let error = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => {
            let chain = stream.get_ref().1.peer_certificates();
            let leaf = chain.and_then(<[_]>::first);
            let certificate = leaf.map(|leaf| Arc::new(leaf.clone().into_owned()));
            return Some((stream, HttpClientInfo { address: peer, certificate }));
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "TLS handshake timed out".to_owned(),
    };
    if let Some(left_out) = log_limiter.try_acquire(clock::now()) {
        tracing::info!(endpoint, %peer, error, left_out, "refused a connection");
    }
    None
}
