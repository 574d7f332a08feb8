//! Persistent connections to peers, one per peer and traffic class.
//!
//! Separate connections keep snapshots and bursts of log entries from delaying heartbeats.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use runtime::lock;
use runtime::tell;
use rustls::ClientConfig;
use tokio::sync::watch;

use super::connection::CallError;
use super::frame::{ANYONE, Answer, Hello, Introduction, Refusal, Request};
use super::peer_addresses::Sightings;
use super::persistent_connection::{Lane, PersistentConnection, State};
use super::resolver::Resolver;
use super::stats::Meters;
use crate::messages;
use crate::raft_types::NodeId;
use crate::storage::Store;

/// Pool of outgoing connections to other key servers. Clones share the pool.
#[derive(Clone)]
pub struct Peers(Arc<Shared>);

struct Shared {
    store: Store,
    tls: watch::Receiver<Arc<ClientConfig>>,
    /// Counter of connections that were replaced before they expired.
    renewed: Counter,
    meters: Meters,
    sightings: Sightings,
    /// This key server's details, sent in hello requests.
    introduction: Mutex<Option<Introduction>>,
    /// Last rejection logged for each peer, used to suppress duplicate log lines.
    refusals: Mutex<HashMap<String, String>>,
    links: Mutex<HashMap<(String, Lane), PersistentConnection>>,
}

impl Peers {
    /// Creates a pool that sends frames with the node identity of `store`. Each new connection uses
    /// the current value of `tls`. `renewed` counts connections that were replaced while still
    /// working.
    pub fn new(store: Store, tls: watch::Receiver<Arc<ClientConfig>>, renewed: Counter) -> Self {
        Self(Arc::new(Shared {
            store,
            tls,
            renewed,
            meters: Meters::default(),
            sightings: Sightings::default(),
            introduction: Mutex::default(),
            refusals: Mutex::default(),
            links: Mutex::default(),
        }))
    }

    /// Returns the per-peer traffic counters.
    pub fn meters(&self) -> Meters {
        self.0.meters.clone()
    }

    /// Returns the last observed source addresses of peers.
    pub(crate) fn sightings(&self) -> Sightings {
        self.0.sightings.clone()
    }

    /// Sets the details of this key server that are included in hello requests.
    pub fn introduce(&self, introduction: Introduction) {
        *lock(&self.0.introduction) = Some(introduction);
    }

    /// Logs that the peer at `address` rejected this key server, unless the same reason was logged
    /// last time.
    pub(crate) fn say_refused(&self, address: &str, refusal: &Refusal) {
        let words = refusal.to_string();
        let mut said = lock(&self.0.refusals);
        if said.get(address) != Some(&words) {
            tell!(&messages::REFUSED_BY_PEER, peer = address, %refusal);
            said.insert(address.to_owned(), words);
        }
    }

    /// Queries the identity of the node at `address`.
    pub async fn hello(&self, address: &str, timeout: Duration) -> Result<Hello, CallError> {
        let introduction = lock(&self.0.introduction).clone();
        let request = Request::Hello(introduction.map(Box::new));
        let answer = self.call(address, Lane::Control, ANYONE, request, timeout);
        match answer.await? {
            Answer::Hello(hello) => Ok(hello),
            _ => Err(unexpected()),
        }
    }

    /// Closes the connections to every address that is not among `addresses`.
    pub fn retain(&self, addresses: &BTreeSet<String>) {
        lock(&self.0.refusals).retain(|address, _| addresses.contains(address));
        lock(&self.0.links).retain(|(address, _), _| addresses.contains(address));
    }

    pub fn close(&self) {
        self.retain(&BTreeSet::new());
    }

    pub(crate) async fn call(
        &self,
        address: &str,
        lane: Lane,
        target: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let started = runtime::clock::now();
        let mut state = self.link(address, lane);
        // Wait for the first connection attempt to finish, but fail immediately if the connection
        // is known to be down.
        let connected = state.wait_for(|state| !matches!(state, State::Connecting));
        let connection = match tokio::time::timeout(timeout, connected).await {
            Ok(Ok(state)) => match &*state {
                State::Up(connection) => Ok(connection.clone()),
                State::Down(why) => Err(why.clone()),
                State::Connecting => Err("still connecting".to_owned()),
            },
            Ok(Err(_)) => Err("closed".to_owned()),
            Err(_) => Err("still connecting".to_owned()),
        };
        let connection = connection.map_err(CallError::Unreachable)?;
        let own = self.0.store.identity();
        let left = timeout.saturating_sub(runtime::clock::now().duration_since(started));
        connection.call(own, target, request, left).await
    }

    fn link(&self, address: &str, lane: Lane) -> watch::Receiver<State> {
        let mut links = lock(&self.0.links);
        let link = links.entry((address.to_owned(), lane)).or_insert_with(|| {
            let resolver = Resolver::new(address, self.sightings());
            let (tls, renewed) = (self.0.tls.clone(), self.0.renewed.clone());
            let meter = self.0.meters.of(address);
            PersistentConnection::start(address, lane, resolver, tls, renewed, meter)
        });
        link.state.clone()
    }
}

pub(crate) fn unexpected() -> CallError {
    CallError::Closed("the response type does not match the request".to_owned())
}
