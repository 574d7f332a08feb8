//! One connection to a peer that is kept up: made again when it ended, and replaced before it has to end.
//!
//! A connection is worth only what its certificates are worth. It ends with the peer's certificate, and another one
//! takes its place while it still works (make before break) when the peer asks for that or when this key server's own
//! credentials changed. Requests under way end on the connection they began on.
//!
//! Files with credentials reach key servers at different times. Until all have them, new connections may fail: the old
//! one goes on for [`PATIENCE`].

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
use super::meter::Meter;
use super::reach::reach;
use super::resolver::Resolver;
use crate::{certificates, messages};

/// Kind of traffic with a connection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Votes, heartbeats, leadership transfer, hello.
    Control,
    Log,
    Snapshot,
    /// Commands forwarded to the leader.
    Proposals,
}

/// How long the look-up of a name, the connection and its handshake may take together.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How long a connection goes on that was made under credentials which were replaced since. Kubernetes may take two
/// minutes to bring a Secret to every node.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);

/// Whether requests can be made.
#[derive(Clone)]
pub(super) enum State {
    Connecting,
    Up(Arc<Connection>),
    Down(String),
}

/// The connection for one kind of traffic with one peer. It ends when dropped.
pub(super) struct PersistentConnection {
    pub(super) state: watch::Receiver<State>,
    keeper: JoinHandle<()>,
}

impl PersistentConnection {
    /// Connects to `address`, found by `resolver`, and stays connected, with the credentials that `tls` holds at the time. `renewed` counts
    /// connections that took the place of one that still worked, `meter` what is said on all of them.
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

/// A connection, and when it has to end: with the certificate that the peer proved itself with, or before.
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
    /// What the log says last: one lane speaks for all, and only when something changes.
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

    /// Keeps up a connection and those that take its place, until one ends; why it did.
    async fn hold(&mut self, mut current: Proven) -> String {
        loop {
            self.pause = FIRST_PAUSE;
            self.state
                .send_replace(State::Up(current.connection.clone()));
            self.say(true, "");
            let cause = tokio::select! {
                why = end_of(&current) => return why,
                () = current.connection.renewal_asked() => "the peer asks for it",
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

    /// Connects, however many attempts it takes.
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

    /// Connects to one of the addresses the name has now: pods keep their names and change their addresses.
    async fn connect(&mut self) -> Result<Proven, String> {
        let limit = CONNECT_TIMEOUT.as_millis();
        match tokio::time::timeout(CONNECT_TIMEOUT, self.handshake()).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no connection within {limit} ms")),
        }
    }

    /// The certificate must be for the name in the address.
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

    /// Half fixed, half random, so that key servers that start together do not stay in step.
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

/// Completes when a connection is closed or has to be; why.
async fn end_of(proven: &Proven) -> String {
    tokio::select! {
        why = proven.connection.closed() => why,
        () = tokio::time::sleep_until(proven.ends.into()) => {
            let why = "its certificate has ended, or its credentials were replaced and no other connection could be made";
            proven.connection.close(why);
            why.to_owned()
        }
    }
}

/// Completes when there are other credentials.
pub(crate) async fn changed<T>(credentials: &mut watch::Receiver<T>) {
    if credentials.changed().await.is_err() {
        // Nobody can replace them any more.
        std::future::pending().await
    }
}
