//! Accepts Raft connections from peers and enforces their maximum lifetime.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use runtime::connection_limiter::{AdmitOutcome, ConnectionLimiter, ConnectionUsage};
use runtime::log_event;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use zeroize::Zeroizing;

use super::rpc_server::RaftService;
use super::transport::connection::configure_socket;
use super::transport::frame::{self, ANY_NODE, Body, Frame};
use super::transport::persistent_connection::{CREDENTIAL_GRACE_PERIOD, wait_for_new_credentials};
use crate::raft::state_machine::Application;
use crate::{certificates, messages};

/// Maximum number of authenticated Raft connections.
///
/// At the limit, the listener looks for an IP address with more connections than the new client's
/// address. It closes one of those connections to make room. If there is no such address, it
/// rejects the new client.
const MAX_CONNECTIONS: usize = 128;
/// Maximum number of concurrent TLS handshakes.
///
/// At the limit, the listener aborts a pending handshake to make room. Authenticated connections
/// have a separate limit, so that unauthenticated hosts cannot displace them.
const MAX_PENDING_HANDSHAKES: usize = 64;
/// Memory limit for partially received Raft frames, across all connections.
///
/// Above the limit, the listener picks the client IP address with the most buffered data. It drops
/// the largest frame from that address.
const MAX_BUFFERED_BYTES: usize = 2 * frame::MAX_FRAME_LEN;
const MAX_REQUESTS_PER_CONNECTION: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Error message for a peer certificate that allows only TLS client authentication, such as an
/// administrator certificate.
const CLIENT_ONLY_CERTIFICATE_ERROR: &str = "the peer's certificate is client-only; a key server's certificate needs the serverAuth extended key usage";

/// A connection whose peer has authenticated as a key server of this group.
struct AuthenticatedStream {
    stream: TlsStream<TcpStream>,
    peer: SocketAddr,
    /// Watch channel that reports changes to the TLS configuration since the start of the
    /// handshake.
    tls: watch::Receiver<Arc<ServerConfig>>,
}

/// A connection's entry in the connection limiter. Dropping it releases the connection's reserved
/// buffer memory.
struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    usage: Arc<ConnectionUsage>,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.release_bytes(&self.usage);
    }
}

/// Accepts and serves authenticated peer connections until the task is dropped. Each connection is
/// closed after `lifetime` or when the peer's certificate expires, whichever comes first.
pub(super) async fn serve_raft_connections<A: Application>(
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    service: Arc<RaftService<A>>,
    lifetime: Duration,
) {
    let mut handshakes = JoinSet::new();
    let mut connections = JoinSet::new();
    let handshake_limiter = ConnectionLimiter::new(MAX_PENDING_HANDSHAKES, 0);
    let limiter = Arc::new(ConnectionLimiter::new(MAX_CONNECTIONS, MAX_BUFFERED_BYTES));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(done) = handshakes.join_next() => {
                if let Ok(Some(authenticated)) = done {
                    spawn_connection(authenticated, &service, lifetime, &limiter, &mut connections);
                }
                continue;
            }
            Some(_) = connections.join_next() => continue,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection from a key server");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        // Make room for the new handshake. This always succeeds, because any pending handshake can
        // be aborted.
        handshake_limiter.admit_connection(peer.ip());
        let task =
            handshakes.spawn(accept_tls_connection(stream, peer, tls.clone(), service.clone()));
        handshake_limiter.register_connection(peer.ip(), Arc::default(), task);
    }
}

/// Spawns a task to serve an authenticated connection, if the connection limit allows it.
fn spawn_connection<A: Application>(
    authenticated: AuthenticatedStream,
    service: &Arc<RaftService<A>>,
    lifetime: Duration,
    limiter: &Arc<ConnectionLimiter>,
    connections: &mut JoinSet<()>,
) {
    let peer = authenticated.peer;
    if limiter.admit_connection(peer.ip()) == AdmitOutcome::Rejected {
        tracing::warn!(%peer, "too many connections from key servers; closing this one");
        return;
    }
    let usage = Arc::<ConnectionUsage>::default();
    // Mark the connection as busy, so that the connection limiter does not close it between
    // requests.
    usage.mark_busy();
    let permit = ConnectionPermit { limiter: limiter.clone(), usage: usage.clone() };
    let task =
        connections.spawn(serve_connection(authenticated, service.clone(), lifetime, permit));
    limiter.register_connection(peer.ip(), usage, task);
}

/// Counts a failed peer authentication, and logs at most one failure per second.
fn record_auth_failure<A: Application>(service: &RaftService<A>, peer: SocketAddr, error: &str) {
    service.peers_rejected.inc();
    match service.rejection_log_limiter.try_acquire(runtime::clock::now()) {
        Some(left_out) => log_event!(&messages::PEER_UNAUTHORIZED, %peer, error, left_out),
        None => messages::PEER_UNAUTHORIZED.count(),
    }
}

async fn accept_tls_connection<A: Application>(
    stream: TcpStream,
    peer: SocketAddr,
    mut tls: watch::Receiver<Arc<ServerConfig>>,
    service: Arc<RaftService<A>>,
) -> Option<AuthenticatedStream> {
    // Use the latest TLS configuration, because the credentials may have been reloaded since the
    // last connection.
    let acceptor = TlsAcceptor::from(tls.borrow_and_update().clone());
    configure_socket(&stream);
    let reason = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        // The same CA issues certificates to key servers and to admin API clients. Admin clients
        // must not learn the group's keys, but Raft access would let them choose those keys.
        // Therefore accept only key server certificates, which have the `serverAuth` key usage.
        Ok(Ok(stream))
            if certificates::allows_server_auth(stream.get_ref().1.peer_certificates()) =>
        {
            return Some(AuthenticatedStream { stream, peer, tls });
        }
        Ok(Ok(_)) => CLIENT_ONLY_CERTIFICATE_ERROR.to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "TLS handshake timed out".to_owned(),
    };
    record_auth_failure(&service, peer, &reason);
    None
}

async fn serve_connection<A: Application>(
    mut authenticated: AuthenticatedStream,
    service: Arc<RaftService<A>>,
    lifetime: Duration,
    permit: ConnectionPermit,
) {
    let stream = authenticated.stream;
    let peer = authenticated.peer;
    let tls = &mut authenticated.tls;
    let certificate_expiry =
        certificates::peer_certificate_expiry(stream.get_ref().1.peer_certificates());
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (responses, mut outgoing) =
        mpsc::channel::<Zeroizing<Vec<u8>>>(MAX_REQUESTS_PER_CONNECTION);
    let slots = Arc::new(Semaphore::new(MAX_REQUESTS_PER_CONNECTION));
    let mut requests = tokio::task::JoinSet::new();
    let reading = async {
        loop {
            let reserve = |bytes| permit.limiter.reserve_bytes(&permit.usage, bytes);
            let read = frame::read(&mut reader, reserve).await;
            permit.limiter.release_bytes(&permit.usage);
            let (frame, length) = match read {
                Ok(read) => read,
                Err(error) => return error,
            };
            while requests.try_join_next().is_some() {}
            let Ok(slot) = slots.clone().acquire_owned().await else {
                continue;
            };
            let service = service.clone();
            let responses = responses.clone();
            requests.spawn(async move {
                let _slot = slot;
                let id = frame.id;
                let sender = frame.sender;
                let response = service.handle_frame(frame, peer.ip()).await;
                let body = Body::Answer(Box::new(response));
                let frame = Frame::new(service.handle.store.identity(), sender, id, body);
                match frame::encode(&frame) {
                    Ok(bytes) => {
                        service.record_traffic(sender, length, bytes.len());
                        // Ignore a send error. It means that the connection has closed, so the
                        // response is not needed.
                        drop(responses.send(bytes).await);
                    }
                    Err(error) => tracing::warn!(%error, "cannot encode a Raft response"),
                }
            });
        }
    };
    let writing = async {
        while let Some(bytes) = outgoing.recv().await {
            if let Err(error) = frame::write(&mut writer, &bytes).await {
                return Some(error);
            }
        }
        None
    };
    let expiry = wait_for_connection_expiry(
        lifetime,
        CREDENTIAL_GRACE_PERIOD,
        certificate_expiry,
        tls,
        async {
            let frame = Frame::new(service.handle.store.identity(), ANY_NODE, 0, Body::Renew);
            if let Ok(bytes) = frame::encode(&frame) {
                // Ignore a send error. It means that the connection has closed, so the peer
                // reconnects anyway.
                drop(responses.send(bytes).await);
            }
        },
    );
    tokio::select! {
        () = expiry => tracing::debug!(%peer, "connection of a key server closed"),
        error = reading => tracing::debug!(%peer, %error, "connection of a key server failed"),
        error = writing => tracing::debug!(%peer, ?error, "connection of a key server failed"),
    }
}

/// Waits until a connection must be closed. That is the earliest of three times: the end of
/// `lifetime`, the expiry of the peer's certificate, and `grace_period` after the local credentials
/// change.
///
/// Calls `request_renewal` in advance, so that the peer can open a replacement connection.
/// Certificate expiry needs no such call, because a peer reconnects when it gets a new certificate.
async fn wait_for_connection_expiry<T>(
    lifetime: Duration,
    grace_period: Duration,
    certificate_expiry: Instant,
    credentials: &mut watch::Receiver<T>,
    request_renewal: impl Future<Output = ()>,
) {
    tokio::pin!(request_renewal);
    let started = runtime::clock::now();
    // Renew the connection at a random point between 50% and 75% of its lifetime. The margin lets
    // pending requests finish on a slow network or busy host. The jitter spreads out renewals.
    let jitter = u32::from(runtime::entropy::bytes::<1>()[0]);
    let renewal = started + lifetime / 2 + lifetime / 4 * jitter / 256;
    let mut deadline = certificate_expiry.min(started + lifetime);
    let mut due = false;
    let mut requested = false;
    loop {
        tokio::select! {
            // Poll the branches in order, so that the peer is asked to reconnect before the
            // connection closes. On a busy host, several branches can be ready at once.
            biased;
            () = wait_for_new_credentials(credentials) => {
                deadline = deadline.min(runtime::clock::now() + grace_period);
                due = true;
            }
            () = tokio::time::sleep_until(renewal.into()), if !due => due = true,
            () = &mut request_renewal, if due && !requested => requested = true,
            () = tokio::time::sleep_until(deadline.into()) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);
    const SHORT: Duration = Duration::from_secs(20);

    /// Returns the elapsed times at which a connection expired and at which its renewal was
    /// requested.
    async fn measure_expiry(
        lifetime: Duration,
        certificate: Duration,
        replaced: bool,
    ) -> (Duration, Option<Duration>) {
        let started = runtime::clock::now();
        let (sender, mut credentials) = watch::channel(());
        if replaced {
            sender.send_replace(());
        }
        let mut requested = None;
        let request_renewal =
            async { requested = Some(runtime::clock::now().duration_since(started)) };
        let closed = wait_for_connection_expiry(
            lifetime,
            SHORT,
            started + certificate,
            &mut credentials,
            request_renewal,
        );
        let closed = tokio::time::timeout(Duration::from_secs(60), closed).await;
        closed.expect("the connection expires");
        (runtime::clock::now().duration_since(started), requested)
    }

    #[tokio::test(start_paused = true)]
    async fn connection_expires_by_age_certificate_or_credential_change() {
        let (closed, requested) = measure_expiry(SHORT, LONG, false).await;
        assert_eq!(closed, SHORT);
        assert!(
            requested.is_some_and(|requested| (SHORT / 2..=SHORT * 3 / 4).contains(&requested)),
            "{requested:?}"
        );
        let (closed, requested) = measure_expiry(LONG, LONG, true).await;
        assert_eq!(closed, SHORT);
        assert_eq!(requested, Some(Duration::ZERO));
        let (closed, requested) = measure_expiry(LONG, SHORT, false).await;
        assert_eq!(closed, SHORT);
        assert_eq!(requested, None, "certificate expiry must not trigger a renewal request");
    }
}
