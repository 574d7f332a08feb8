//! HTTP/1.1 with bounds on everything that a peer can hold on to.
//!
//! All endpoints keep one rule. The head of a request and its body each have a deadline. Until a request is there as a whole
//! its connection makes room for others, first that of the address with the most of them; when all have a request under way, an
//! address makes room for those with fewer. What requests hold in memory is bounded over all connections in the same way.

mod arriving;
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
use crate::places::{Places, Room, Visit};
use crate::shutdown::Shutdown;

/// How long a peer may take to say what it wants, as long as nobody keeps connections for later.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// Longest head of a request, in octets, and what is read of a body at a time.
const LONGEST_HEAD: usize = 16 << 10;
/// Octets of requests that an endpoint holds at the same time, over all connections.
const MOST_OCTETS: usize = 16 << 20;
/// How long a connection whose time is over may wait for the end of its last request.
const LAST_REQUEST: Duration = Duration::from_secs(60);
/// How long requests under way may take at the end.
const ENDING: Duration = Duration::from_secs(1);
/// How often the log tells of too many connections: whoever makes them must not fill it.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// What an endpoint is called in logs, and what it bears.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    /// Its name in logs.
    pub name: &'static str,
    /// Connections at the same time. One more takes the place of one without a whole request, or else of one of an address
    /// that has more than its own; when there is none, it is closed at once.
    pub most_connections: usize,
    /// How long a connection may be without a request, from the start or after another one. Clients that keep connections for
    /// later must give them up before that: a request that meets the end is lost.
    pub longest_pause: Duration,
    /// How long requests are taken on one connection. The first one after that is the last, and its answer says so.
    pub longest_connection: Duration,
}

impl Endpoint {
    /// When a connection ends, whatever is under way.
    fn end(&self) -> Duration {
        self.longest_connection + self.longest_pause + LAST_REQUEST
    }
}

/// Who is at the other end of a connection. Every request has it among its extensions.
#[derive(Clone, Debug)]
pub struct Caller {
    pub address: SocketAddr,
    /// The certificate that it proved itself with, where the endpoint asks for one.
    pub certificate: Option<Arc<CertificateDer<'static>>>,
}

impl Caller {
    /// One that was not asked who it is.
    pub(crate) const fn unproven(address: SocketAddr) -> Self {
        Self {
            address,
            certificate: None,
        }
    }
}

/// Serves `router` until shutdown, over what `handshake` makes of each connection and who it says is there; requests under
/// way are finished.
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
                tracing::warn!(endpoint = endpoint.name, %peer, "too many connections; closing an idle one, or one of the client with the most, or the new one");
            }
            if room == Room::None {
                continue;
            }
        }
        // Small messages on an upgraded connection must not wait for an acknowledgement. This fails only if the peer has gone.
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
    // What does not finish soon is cut off with the process.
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
        let under_way = arriving::Request::new(Arc::clone(&places), Arc::clone(&visit));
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
