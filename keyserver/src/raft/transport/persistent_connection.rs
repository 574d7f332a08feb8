//! A persistent connection to a peer. It reconnects after a failure and is replaced before it
//! expires. A connection never outlives the peer's certificate.
//!
//! The connection is replaced when the peer requests it or the local credentials change. The new
//! connection opens before the old one closes (make before break). Pending requests complete on the
//! old connection.
//!
//! New connections may fail until all key servers have the new credentials. The old connection
//! therefore stays in use for up to [`CREDENTIAL_GRACE_PERIOD`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use runtime::happy_eyeballs::connect_any;
use runtime::log_event;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use super::connection::{Connection, configure_socket};
use super::resolver::Resolver;
use super::stats::TrafficCounter;
use crate::{certificates, messages};

/// A class of Raft traffic that has its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TrafficClass {
    /// Votes, heartbeats, leadership transfers and identity queries.
    Control,
    Log,
    Snapshot,
    /// Commands forwarded to the leader.
    Proposals,
}

/// Combined timeout for the DNS lookup, TCP connect and TLS handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// How long an existing connection may stay open after the TLS credentials change. Kubernetes can
/// take two minutes to propagate a Secret to every node.
pub(crate) const CREDENTIAL_GRACE_PERIOD: Duration = Duration::from_secs(300);

/// The state of a persistent connection.
#[derive(Clone)]
pub(super) enum ConnectionState {
    Connecting,
    Up(Arc<Connection>),
    Down(String),
}

/// An automatically reconnecting connection to one peer for one traffic class. It is closed on
/// drop.
pub(super) struct PersistentConnection {
    pub(super) state: watch::Receiver<ConnectionState>,
    task: JoinHandle<()>,
}

impl PersistentConnection {
    /// Spawns a task that maintains a connection to `address`. Each connection attempt uses the
    /// latest TLS configuration.
    ///
    /// The task counts replaced connections in `renewed`, and messages and bytes in `counter`.
    pub(super) fn start(
        address: &str,
        channel: TrafficClass,
        resolver: Resolver,
        tls: watch::Receiver<Arc<ClientConfig>>,
        renewed: Counter,
        counter: Arc<TrafficCounter>,
    ) -> Self {
        let (sender, state) = watch::channel(ConnectionState::Connecting);
        let task = ConnectionTask {
            address: address.to_owned(),
            channel,
            tls,
            renewed,
            counter,
            state: sender,
            resolver,
            backoff: INITIAL_BACKOFF,
            logged_reachable: None,
        };
        Self { state, task: tokio::spawn(task.run()) }
    }
}

impl Drop for PersistentConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// An authenticated connection and its expiry time. The connection never outlives the peer's
/// certificate.
struct AuthenticatedConnection {
    connection: Arc<Connection>,
    expires_at: Instant,
}

struct ConnectionTask {
    address: String,
    channel: TrafficClass,
    tls: watch::Receiver<Arc<ClientConfig>>,
    renewed: Counter,
    counter: Arc<TrafficCounter>,
    state: watch::Sender<ConnectionState>,
    resolver: Resolver,
    backoff: Duration,
    /// Whether the peer was last logged as reachable. Used to log only changes. Only the `Control`
    /// connection to each peer logs reachability.
    logged_reachable: Option<bool>,
}

impl ConnectionTask {
    async fn run(mut self) {
        loop {
            let why = match self.connect().await {
                Ok(authenticated) => self.maintain_connection(authenticated).await,
                Err(why) => why,
            };
            self.log_reachability(false, &why);
            self.state.send_replace(ConnectionState::Down(why));
            self.back_off().await;
        }
    }

    /// Makes the connection `current` available for requests, and replaces each connection before
    /// it expires.
    ///
    /// Runs until a connection closes before it has been replaced. Returns the reason why it
    /// closed.
    async fn maintain_connection(&mut self, mut current: AuthenticatedConnection) -> String {
        loop {
            self.backoff = INITIAL_BACKOFF;
            self.state.send_replace(ConnectionState::Up(current.connection.clone()));
            self.log_reachability(true, "");
            let cause = tokio::select! {
                why = wait_for_close(&current) => return why,
                () = current.connection.wait_for_renewal_request() => "requested by the peer",
                () = wait_for_new_credentials(&mut self.tls) => {
                    current.expires_at = current.expires_at.min(runtime::clock::now() + CREDENTIAL_GRACE_PERIOD);
                    "new credentials"
                }
            };
            let next = tokio::select! {
                why = wait_for_close(&current) => return why,
                next = self.connect_with_retry() => next,
            };
            self.renewed.inc();
            log_event!(&messages::CONNECTION_RENEWED, peer = self.address, lane = ?self.channel, cause);
            current = next;
        }
    }

    /// Retries with backoff until a connection is established.
    async fn connect_with_retry(&mut self) -> AuthenticatedConnection {
        let mut logged = false;
        loop {
            match self.connect().await {
                Ok(authenticated) => return authenticated,
                Err(why) => {
                    if !logged {
                        log_event!(&messages::CONNECTION_NOT_RENEWED, peer = self.address, lane = ?self.channel, why);
                        logged = true;
                    }
                    self.back_off().await;
                }
            }
        }
    }

    /// Resolves the peer's name and connects. The name is resolved on every attempt because a pod's
    /// IP address can change.
    async fn connect(&mut self) -> Result<AuthenticatedConnection, String> {
        let limit = CONNECT_TIMEOUT.as_millis();
        match tokio::time::timeout(CONNECT_TIMEOUT, self.connect_tls()).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("connection attempt timed out after {limit} ms")),
        }
    }

    /// Opens a TLS connection and verifies the peer's certificate against the host name in the
    /// address.
    async fn connect_tls(&mut self) -> std::io::Result<AuthenticatedConnection> {
        let connector = TlsConnector::from(self.tls.borrow_and_update().clone());
        let host = certificates::extract_host_name(&self.address).to_owned();
        let name = ServerName::try_from(host).map_err(std::io::Error::other)?;
        let stream = connect_any(&self.resolver.resolve_with_fallback().await?).await?;
        configure_socket(&stream);
        let stream = connector.connect(name, stream).await?;
        let expires_at =
            certificates::peer_certificate_expiry(stream.get_ref().1.peer_certificates());
        let connection = Arc::new(Connection::start(stream, self.counter.clone()));
        Ok(AuthenticatedConnection { connection, expires_at })
    }

    /// Sleeps for 50% to 100% of the current backoff, then doubles the backoff. The jitter
    /// desynchronizes key servers that start together.
    async fn back_off(&mut self) {
        let jitter = u32::from(runtime::entropy::bytes::<1>()[0]);
        tokio::time::sleep(self.backoff / 2 + self.backoff * jitter / 512).await;
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }

    fn log_reachability(&mut self, reachable: bool, why: &str) {
        if self.channel != TrafficClass::Control || self.logged_reachable == Some(reachable) {
            return;
        }
        self.logged_reachable = Some(reachable);
        if reachable {
            log_event!(&messages::PEER_REACHABLE, peer = self.address);
        } else {
            log_event!(&messages::PEER_UNREACHABLE, peer = self.address, why);
        }
    }
}

/// Waits until the connection closes or expires, and returns the reason.
async fn wait_for_close(authenticated: &AuthenticatedConnection) -> String {
    tokio::select! {
        why = authenticated.connection.closed() => why,
        () = tokio::time::sleep_until(authenticated.expires_at.into()) => {
            let why = "the peer's certificate expired, or the local credentials changed and reconnecting failed";
            authenticated.connection.close(why);
            why.to_owned()
        }
    }
}

/// Waits until the credentials are replaced.
pub(crate) async fn wait_for_new_credentials<T>(credentials: &mut watch::Receiver<T>) {
    if credentials.changed().await.is_err() {
        // Wait forever. The watch channel has closed, so the credentials can never change again.
        std::future::pending().await
    }
}
