//! Accepts Raft connections from peers and enforces their maximum lifetime.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use runtime::connection_limiter::{Places, Room, Visit};
use runtime::tell;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use zeroize::Zeroizing;

use super::rpc_server::Service;
use super::transport::connection::prepare;
use super::transport::frame::{self, ANYONE, Body, Frame};
use super::transport::persistent_connection::{PATIENCE, changed};
use crate::raft::state_machine::Application;
use crate::{certificates, messages};

/// Maximum number of authenticated connections. At the limit, a new connection evicts a connection
/// from an IP address that has more connections than the new connection's address.
const MOST_CONNECTIONS: usize = 128;
/// Maximum number of concurrent TLS handshakes. Any host can start a handshake, so at the limit a
/// new handshake evicts another handshake and never an authenticated connection.
const MOST_UNPROVEN: usize = 64;
/// Maximum total size of partially received frames across all connections. Above the limit, the IP
/// address that uses the most memory loses its largest frame.
const MOST_OCTETS: usize = 2 * frame::LONGEST;
const MOST_REQUESTS_PER_CONNECTION: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Error logged when a peer presents a client-only certificate, such as an administrator's.
const FOR_CLIENTS: &str = "the peer's certificate is client-only; a key server's certificate needs the serverAuth extended key usage";

/// A connection whose peer has authenticated as a key server of this group.
struct Proven {
    stream: TlsStream<TcpStream>,
    peer: SocketAddr,
    /// Receiver of the TLS configuration. The version used for the handshake is marked as seen, so
    /// later changes can be detected.
    tls: watch::Receiver<Arc<ServerConfig>>,
}

/// A connection's entry in the connection limiter. Dropping it releases the connection's reserved
/// buffer memory.
struct Guest {
    places: Arc<Places>,
    visit: Arc<Visit>,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.places.release(&self.visit);
    }
}

/// Accepts and serves authenticated peer connections until the task is dropped. Each connection is
/// closed after `lifetime` or when the peer's certificate expires, whichever comes first.
pub(super) async fn serve<A: Application>(
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    service: Arc<Service<A>>,
    lifetime: Duration,
) {
    let (mut handshakes, mut connections) = (JoinSet::new(), JoinSet::new());
    let unproven = Places::new(MOST_UNPROVEN, 0);
    let places = Arc::new(Places::new(MOST_CONNECTIONS, MOST_OCTETS));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(done) = handshakes.join_next() => {
                if let Ok(Some(proven)) = done {
                    admit(proven, &service, lifetime, &places, &mut connections);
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
        // This always frees a slot, because any pending handshake can be evicted.
        unproven.make_room(peer.ip());
        let task = handshakes.spawn(handshake(stream, peer, tls.clone(), service.clone()));
        unproven.enter(peer.ip(), Arc::default(), task);
    }
}

/// Spawns a task to serve an authenticated connection, if the connection limit allows it.
fn admit<A: Application>(
    proven: Proven,
    service: &Arc<Service<A>>,
    lifetime: Duration,
    places: &Arc<Places>,
    connections: &mut JoinSet<()>,
) {
    let peer = proven.peer;
    if places.make_room(peer.ip()) == Room::None {
        tracing::warn!(%peer, "too many connections from key servers; closing this one");
        return;
    }
    let visit = Arc::<Visit>::default();
    // Mark the connection as active so that it is not evicted while idle between requests.
    visit.arrived();
    let guest = Guest {
        places: places.clone(),
        visit: visit.clone(),
    };
    let task = connections.spawn(connection(proven, service.clone(), lifetime, guest));
    places.enter(peer.ip(), visit, task);
}

/// Counts a failed peer authentication, and logs at most one failure per second.
fn refuse<A: Application>(service: &Service<A>, peer: SocketAddr, error: &str) {
    service.refused.inc();
    match service.refusals.admit(runtime::clock::now()) {
        Some(left_out) => tell!(&messages::PEER_UNAUTHORIZED, %peer, error, left_out),
        None => messages::PEER_UNAUTHORIZED.count(),
    }
}

async fn handshake<A: Application>(
    stream: TcpStream,
    peer: SocketAddr,
    mut tls: watch::Receiver<Arc<ServerConfig>>,
    service: Arc<Service<A>>,
) -> Option<Proven> {
    // Use the latest TLS configuration, because the credentials may have been reloaded since the
    // last connection.
    let acceptor = TlsAcceptor::from(tls.borrow_and_update().clone());
    prepare(&stream);
    let refused = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        // Raft access allows writing the group's keys, which administrators must not know, so
        // reject their client-only certificates.
        Ok(Ok(stream)) if certificates::is_of_a_server(stream.get_ref().1.peer_certificates()) => {
            return Some(Proven { stream, peer, tls });
        }
        Ok(Ok(_)) => FOR_CLIENTS.to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "TLS handshake timed out".to_owned(),
    };
    refuse(&service, peer, &refused);
    None
}

async fn connection<A: Application>(
    mut proven: Proven,
    service: Arc<Service<A>>,
    lifetime: Duration,
    guest: Guest,
) {
    let (stream, peer, tls) = (proven.stream, proven.peer, &mut proven.tls);
    let certificate_ends = certificates::end_of_peer(stream.get_ref().1.peer_certificates());
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (answers, mut outgoing) = mpsc::channel::<Zeroizing<Vec<u8>>>(MOST_REQUESTS_PER_CONNECTION);
    let slots = Arc::new(Semaphore::new(MOST_REQUESTS_PER_CONNECTION));
    let mut requests = tokio::task::JoinSet::new();
    let reading = async {
        loop {
            let admits = |octets| guest.places.hold(&guest.visit, octets);
            let read = frame::read(&mut reader, admits).await;
            guest.places.release(&guest.visit);
            let (frame, length) = match read {
                Ok(read) => read,
                Err(error) => return error,
            };
            while requests.try_join_next().is_some() {}
            let Ok(slot) = slots.clone().acquire_owned().await else {
                continue;
            };
            let (service, answers) = (service.clone(), answers.clone());
            requests.spawn(async move {
                let _slot = slot;
                let (id, sender) = (frame.id, frame.sender);
                let answer = service.handle(frame, peer.ip()).await;
                let body = Body::Answer(Box::new(answer));
                let frame = Frame::new(service.links.store.identity(), sender, id, body);
                match frame::encode(&frame) {
                    Ok(octets) => {
                        service.count(sender, length, octets.len());
                        // The send fails only if the connection has closed, in which case the
                        // response is not needed.
                        drop(answers.send(octets).await);
                    }
                    Err(error) => tracing::warn!(%error, "cannot encode a Raft response"),
                }
            });
        }
    };
    let writing = async {
        while let Some(octets) = outgoing.recv().await {
            if let Err(error) = frame::write(&mut writer, &octets).await {
                return Some(error);
            }
        }
        None
    };
    let over = end(lifetime, PATIENCE, certificate_ends, tls, async {
        let frame = Frame::new(service.links.store.identity(), ANYONE, 0, Body::Renew);
        if let Ok(octets) = frame::encode(&frame) {
            // The send fails only if the connection has closed, in which case the peer reconnects
            // anyway.
            drop(answers.send(octets).await);
        }
    });
    tokio::select! {
        () = over => tracing::debug!(%peer, "connection of a key server closed"),
        error = reading => tracing::debug!(%peer, %error, "connection of a key server failed"),
        error = writing => tracing::debug!(%peer, ?error, "connection of a key server failed"),
    }
}

/// Waits until a new connection must be closed: after `lifetime`, when the peer's certificate
/// expires, or `grace_period` after the local credentials change.
///
/// Runs `request_renewal` well before `lifetime` ends, or immediately when the credentials change.
/// Expiry of the peer's certificate does not trigger a request, because the peer reconnects by
/// itself once it has a new certificate.
async fn end<T>(
    lifetime: Duration,
    patience: Duration,
    certificate_ends: Instant,
    credentials: &mut watch::Receiver<T>,
    ask: impl Future<Output = ()>,
) {
    tokio::pin!(ask);
    let begun = runtime::clock::now();
    // Renew between 50% and 75% of the lifetime. Renewing early lets pending requests finish on a
    // slow network or busy host, and the jitter spreads renewals out.
    let jitter = u32::from(runtime::entropy::bytes::<1>()[0]);
    let renewal = begun + lifetime / 2 + lifetime / 4 * jitter / 256;
    let mut end = certificate_ends.min(begun + lifetime);
    let (mut due, mut asked) = (false, false);
    loop {
        tokio::select! {
            // On a busy host several branches can be ready at once. Poll in order so that renewal
            // is requested before the connection closes.
            biased;
            () = changed(credentials) => {
                end = end.min(runtime::clock::now() + patience);
                due = true;
            }
            () = tokio::time::sleep_until(renewal.into()), if !due => due = true,
            () = &mut ask, if due && !asked => asked = true,
            () = tokio::time::sleep_until(end.into()) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);
    const SHORT: Duration = Duration::from_millis(200);

    /// Returns the elapsed times at which a connection expired and at which its renewal was
    /// requested.
    async fn course(
        lifetime: Duration,
        certificate: Duration,
        replaced: bool,
    ) -> (Duration, Option<Duration>) {
        let begun = runtime::clock::now();
        let (sender, mut credentials) = watch::channel(());
        if replaced {
            sender.send_replace(());
        }
        let mut asked = None;
        let ask = async { asked = Some(begun.elapsed()) };
        let ended = end(lifetime, SHORT, begun + certificate, &mut credentials, ask);
        let ended = tokio::time::timeout(Duration::from_secs(60), ended).await;
        ended.expect("the connection expires");
        (begun.elapsed(), asked)
    }

    #[tokio::test]
    async fn a_connection_ends_by_age_certificate_or_credentials_and_asks_for_another_one_before() {
        let (ended, asked) = course(SHORT, LONG, false).await;
        assert!(ended >= SHORT);
        assert!(asked.is_some_and(|asked| asked >= SHORT / 2), "{asked:?}");
        let (ended, asked) = course(LONG, LONG, true).await;
        assert!(ended >= SHORT);
        assert!(asked.is_some_and(|asked| asked < ended), "{asked:?}");
        let (ended, asked) = course(LONG, SHORT, false).await;
        assert!(ended >= SHORT);
        assert_eq!(
            asked, None,
            "certificate expiry must not trigger a renewal request"
        );
    }
}
