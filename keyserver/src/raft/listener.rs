//! Accepts connections of the other key servers, and ends them in time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use runtime::places::{Places, Room, Visit};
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

/// Connections of key servers at the same time. One more takes the place of one of an address that has more than its own.
const MOST_CONNECTIONS: usize = 128;
/// Connections whose peers have not proven themselves yet. Anybody can make one, so none of them takes the place of a key
/// server: one more takes that of another one like it.
const MOST_UNPROVEN: usize = 64;
/// Octets of frames that arrive at the same time, over all connections: two of the longest. When there are more, the address
/// that holds the most gives up its largest one.
const MOST_OCTETS: usize = 2 * frame::LONGEST;
const MOST_REQUESTS_PER_CONNECTION: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Said of a peer with a certificate such as administrators have.
const FOR_CLIENTS: &str =
    "its certificate is for clients alone; that of a key server is for servers too (serverAuth)";

/// A connection whose peer proved that it is a key server of this group.
struct Proven {
    stream: TlsStream<TcpStream>,
    peer: SocketAddr,
    /// Credentials of this key server, of which it has seen those that the connection was made under.
    tls: watch::Receiver<Arc<ServerConfig>>,
}

/// The place of a connection. What it holds is free when this is dropped.
struct Guest {
    places: Arc<Places>,
    visit: Arc<Visit>,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.places.release(&self.visit);
    }
}

/// Accepts connections of authenticated peers until the task is dropped. None is used for longer than `lifetime`, nor
/// than the certificate its peer proved itself with.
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
        // There always is room: each of them can make some.
        unproven.make_room(peer.ip());
        let task = handshakes.spawn(handshake(stream, peer, tls.clone(), service.clone()));
        unproven.enter(peer.ip(), Arc::default(), task);
    }
}

/// Serves a key server, if there is a place for its connection.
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
    // Between two requests it keeps its place.
    visit.arrived();
    let guest = Guest {
        places: places.clone(),
        visit: visit.clone(),
    };
    let task = connections.spawn(connection(proven, service.clone(), lifetime, guest));
    places.enter(peer.ip(), visit, task);
}

/// Counts a peer that did not prove itself, and tells of one a second.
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
    // What holds now decides: credentials may have been replaced since the last connection.
    let acceptor = TlsAcceptor::from(tls.borrow_and_update().clone());
    prepare(&stream);
    let refused = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        // Whoever gets in here can write the group's keys, and an administrator must not know them.
        Ok(Ok(stream)) if certificates::is_of_a_server(stream.get_ref().1.peer_certificates()) => {
            return Some(Proven { stream, peer, tls });
        }
        Ok(Ok(_)) => FOR_CLIENTS.to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "it did not authenticate in time".to_owned(),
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
                        // The connection may be gone; then nobody waits any more.
                        drop(answers.send(octets).await);
                    }
                    Err(error) => tracing::warn!(%error, "cannot send an answer"),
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
            // The connection may be gone; then there is another one already.
            drop(answers.send(octets).await);
        }
    });
    tokio::select! {
        () = over => tracing::debug!(%peer, "connection of a key server closed"),
        error = reading => tracing::debug!(%peer, %error, "connection of a key server failed"),
        error = writing => tracing::debug!(%peer, ?error, "connection of a key server failed"),
    }
}

/// Completes when a connection that begins now must not be used any more: it is `lifetime` old, the certificate of its
/// peer has ended, or the credentials it was made under were replaced `patience` ago. Before that, `ask` asks the peer for another
/// one: in good time when its age ends it, at once when the credentials it was made under were replaced. Nothing is
/// asked because the peer's certificate ends: only another certificate helps, and with it the peer connects by itself.
async fn end<T>(
    lifetime: Duration,
    patience: Duration,
    certificate_ends: Instant,
    credentials: &mut watch::Receiver<T>,
    ask: impl Future<Output = ()>,
) {
    tokio::pin!(ask);
    let begun = runtime::clock::now();
    // From half to three quarters of its life: early, so that a slow network or a busy machine ends nothing that is under
    // way, and not all at a time.
    let jitter = u32::from(runtime::entropy::bytes::<1>()[0]);
    let renewal = begun + lifetime / 2 + lifetime / 4 * jitter / 256;
    let mut end = certificate_ends.min(begun + lifetime);
    let (mut due, mut asked) = (false, false);
    loop {
        tokio::select! {
            // On a busy machine all of it may be due at a time. The peer is asked first nevertheless.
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

    /// After what time a connection ends, and after what time another one was asked for.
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
        ended.expect("it ends");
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
        assert_eq!(asked, None, "only another certificate helps");
    }
}
