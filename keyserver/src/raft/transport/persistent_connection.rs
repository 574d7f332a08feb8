//! A connection to a peer that reconnects after a failure and is replaced before it expires.
//!
//! A connection is closed when the peer's certificate expires. It is replaced while still working
//! (make before break) when the peer requests that or the local credentials change. Pending
//! requests complete on the old connection.
//!
//! New credential files reach the key servers at different times, and new connections may fail
//! until all key servers have them. The old connection therefore stays in use for up to
//! [`CREDENTIAL_GRACE_PERIOD`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use runtime::tell;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use super::connection::{Connection, prepare};
use super::happy_eyeballs::reach;
use super::resolver::Resolver;
use super::stats::Meter;
use crate::{certificates, messages};

/// A class of Raft traffic that has its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Votes, heartbeats, leadership transfer, hello.
    Control,
    Log,
    Snapshot,
    /// Commands forwarded to the leader.
    Proposals,
}

/// Combined timeout for the DNS lookup, TCP connect and TLS handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How long a connection may stay open after the credentials it was established with are replaced.
/// Kubernetes can take two minutes to propagate a Secret to every node.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);

/// The state of a persistent connection.
#[derive(Clone)]
pub(super) enum State {
    Connecting,
    Up(Arc<Connection>),
    Down(String),
}

/// An automatically reconnecting connection to one peer for one traffic class. It is closed on
/// drop.
pub(super) struct PersistentConnection {
    pub(super) state: watch::Receiver<State>,
    keeper: JoinHandle<()>,
}

impl PersistentConnection {
    /// Spawns a task that stays connected to `address`, using `resolver` and the current
    /// credentials in `tls`. `renewed` counts connections that were replaced while still working,
    /// and `counter` counts the traffic.
    pub(super) fn start(
        address: &str,
        lane: Lane,
        resolver: Resolver,
        tls: watch::Receiver<Arc<ClientConfig>>,
        renewed: Counter,
        meter: Arc<Meter>,
    ) -> Self {
        let (sender, state) = watch::channel(State::Connecting);
        let keeper = Keeper {
            address: address.to_owned(),
            lane,
            tls,
            renewed,
            meter,
            state: sender,
            resolver,
            pause: FIRST_PAUSE,
            said: None,
        };
        Self {
            state,
            keeper: tokio::spawn(keeper.run()),
        }
    }
}

impl Drop for PersistentConnection {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

/// An authenticated connection and its deadline, which is no later than the expiry of the peer's
/// certificate.
struct Proven {
    connection: Arc<Connection>,
    ends: Instant,
}

struct Keeper {
    address: String,
    lane: Lane,
    tls: watch::Receiver<Arc<ClientConfig>>,
    renewed: Counter,
    meter: Arc<Meter>,
    state: watch::Sender<State>,
    resolver: Resolver,
    pause: Duration,
    /// The reachability that was last logged. Only the control channel logs it, and only on a
    /// change.
    said: Option<bool>,
}

impl Keeper {
    async fn run(mut self) {
        loop {
            let why = match self.connect().await {
                Ok(proven) => self.hold(proven).await,
                Err(why) => why,
            };
            self.say(false, &why);
            self.state.send_replace(State::Down(why));
            self.rest().await;
        }
    }

    /// Publishes `current` and replaces it whenever renewal is needed. Returns the reason when a
    /// connection closes without a replacement.
    async fn hold(&mut self, mut current: Proven) -> String {
        loop {
            self.pause = FIRST_PAUSE;
            self.state
                .send_replace(State::Up(current.connection.clone()));
            self.say(true, "");
            let cause = tokio::select! {
                why = end_of(&current) => return why,
                () = current.connection.renewal_asked() => "requested by the peer",
                () = changed(&mut self.tls) => {
                    current.ends = current.ends.min(runtime::clock::now() + PATIENCE);
                    "new credentials"
                }
            };
            let next = tokio::select! {
                why = end_of(&current) => return why,
                next = self.connect_at_last() => next,
            };
            self.renewed.inc();
            tell!(&messages::CONNECTION_RENEWED, peer = self.address, lane = ?self.lane, cause);
            current = next;
        }
    }

    /// Retries with backoff until a connection is established.
    async fn connect_at_last(&mut self) -> Proven {
        let mut said = false;
        loop {
            match self.connect().await {
                Ok(proven) => return proven,
                Err(why) => {
                    if !said {
                        tell!(&messages::CONNECTION_NOT_RENEWED, peer = self.address, lane = ?self.lane, why);
                        said = true;
                    }
                    self.rest().await;
                }
            }
        }
    }

    /// Resolves the peer's name and connects. The name is resolved on every attempt because a pod's
    /// IP address can change.
    async fn connect(&mut self) -> Result<Proven, String> {
        let limit = CONNECT_TIMEOUT.as_millis();
        match tokio::time::timeout(CONNECT_TIMEOUT, self.handshake()).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no connection within {limit} ms")),
        }
    }

    /// Opens a TLS connection and verifies the peer's certificate against the host name in the
    /// address.
    async fn handshake(&mut self) -> std::io::Result<Proven> {
        let connector = TlsConnector::from(self.tls.borrow_and_update().clone());
        let host = certificates::host_of(&self.address).to_owned();
        let name = ServerName::try_from(host).map_err(std::io::Error::other)?;
        let stream = reach(&self.resolver.addresses().await?).await?;
        prepare(&stream);
        let stream = connector.connect(name, stream).await?;
        let ends = certificates::end_of_peer(stream.get_ref().1.peer_certificates());
        let connection = Arc::new(Connection::start(stream, self.meter.clone()));
        Ok(Proven { connection, ends })
    }

    /// Sleeps for 50% to 100% of the current backoff, then doubles the backoff. The jitter
    /// desynchronizes key servers that start together.
    async fn rest(&mut self) {
        let jitter = u32::from(runtime::entropy::bytes::<1>()[0]);
        tokio::time::sleep(self.pause / 2 + self.pause * jitter / 512).await;
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }

    fn say(&mut self, reachable: bool, why: &str) {
        if self.lane != Lane::Control || self.said == Some(reachable) {
            return;
        }
        self.said = Some(reachable);
        if reachable {
            tell!(&messages::PEER_REACHABLE, peer = self.address);
        } else {
            tell!(&messages::PEER_UNREACHABLE, peer = self.address, why);
        }
    }
}

/// Waits until the connection closes or expires, and returns the reason.
async fn end_of(proven: &Proven) -> String {
    tokio::select! {
        why = proven.connection.closed() => why,
        () = tokio::time::sleep_until(proven.ends.into()) => {
            let why = "the peer's certificate expired, or the local credentials changed and reconnecting failed";
            proven.connection.close(why);
            why.to_owned()
        }
    }
}

/// Waits until the credentials are replaced.
pub(crate) async fn changed<T>(credentials: &mut watch::Receiver<T>) {
    if credentials.changed().await.is_err() {
        // The sender was dropped, so the credentials can never change again.
        std::future::pending().await
    }
}
