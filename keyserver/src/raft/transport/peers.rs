//! Persistent connections to peers, one per peer and traffic class.
//!
//! Separate connections keep snapshots and bursts of log entries from delaying heartbeats.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use runtime::lock;
use runtime::log_event;
use rustls::ClientConfig;
use tokio::sync::watch;

use super::connection::CallError;
use super::frame::{
    ANY_NODE, AdvertisedNodeInfo, IdentityResponse, PeerRejection, PeerRequest, PeerResponse,
};
use super::peer_addresses::PeerSourceAddresses;
use super::persistent_connection::{ConnectionState, PersistentConnection, TrafficClass};
use super::resolver::Resolver;
use super::stats::TrafficCounters;
use crate::messages;
use crate::raft_types::NodeId;
use crate::storage::Store;

/// Pool of outgoing connections to other key servers. Clones share the pool.
#[derive(Clone)]
pub struct PeerPool(Arc<Shared>);

struct Shared {
    store: Store,
    tls: watch::Receiver<Arc<ClientConfig>>,
    /// Counter of connections that were replaced before they expired.
    renewed: Counter,
    traffic: TrafficCounters,
    peer_addresses: PeerSourceAddresses,
    /// The details about this key server that it sends to peers in every `Hello` request.
    advertised_node_info: Mutex<Option<AdvertisedNodeInfo>>,
    /// Last rejection logged for each peer, used to suppress duplicate log lines.
    logged_rejections: Mutex<HashMap<String, String>>,
    connections: Mutex<HashMap<(String, TrafficClass), PersistentConnection>>,
}

impl PeerPool {
    /// Creates a connection pool.
    ///
    /// `store` provides the node ID and cluster ID for outgoing frames. Each new connection uses
    /// the latest configuration from `tls`. `renewed` counts the connections that are replaced
    /// before they expire.
    pub fn new(store: Store, tls: watch::Receiver<Arc<ClientConfig>>, renewed: Counter) -> Self {
        Self(Arc::new(Shared {
            store,
            tls,
            renewed,
            traffic: TrafficCounters::default(),
            peer_addresses: PeerSourceAddresses::default(),
            advertised_node_info: Mutex::default(),
            logged_rejections: Mutex::default(),
            connections: Mutex::default(),
        }))
    }

    /// Returns the per-peer traffic counters.
    pub fn traffic_counters(&self) -> TrafficCounters {
        self.0.traffic.clone()
    }

    /// Returns the last observed source addresses of peers.
    pub(crate) fn peer_addresses(&self) -> PeerSourceAddresses {
        self.0.peer_addresses.clone()
    }

    /// Sets the details about this key server that it sends to peers in every `Hello` request.
    pub fn set_advertised_node_info(&self, introduction: AdvertisedNodeInfo) {
        *lock(&self.0.advertised_node_info) = Some(introduction);
    }

    /// Logs that a peer rejected this key server. Suppresses the message if the peer gave the same
    /// reason last time.
    pub(crate) fn log_rejection(&self, address: &str, refusal: &PeerRejection) {
        let message = refusal.to_string();
        let mut logged = lock(&self.0.logged_rejections);
        if logged.get(address) != Some(&message) {
            log_event!(&messages::REJECTED_BY_PEER, peer = address, %refusal);
            logged.insert(address.to_owned(), message);
        }
    }

    /// Queries the identity of the node at `address`.
    pub async fn query_identity(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<IdentityResponse, CallError> {
        let introduction = lock(&self.0.advertised_node_info).clone();
        let request = PeerRequest::Hello(introduction.map(Box::new));
        let response = self.call(address, TrafficClass::Control, ANY_NODE, request, timeout);
        match response.await? {
            PeerResponse::Hello(hello) => Ok(hello),
            _ => Err(build_response_mismatch_error()),
        }
    }

    /// Closes the connections to every address that is not among `addresses`.
    pub fn retain_connections(&self, addresses: &BTreeSet<String>) {
        lock(&self.0.logged_rejections).retain(|address, _| addresses.contains(address));
        lock(&self.0.connections).retain(|(address, _), _| addresses.contains(address));
    }

    pub fn close(&self) {
        self.retain_connections(&BTreeSet::new());
    }

    pub(crate) async fn call(
        &self,
        address: &str,
        channel: TrafficClass,
        target: NodeId,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, CallError> {
        let started = runtime::clock::now();
        let mut state = self.get_or_open_connection(address, channel);
        // Wait for the first connection attempt to finish, but fail immediately if the connection
        // is known to be down.
        let connected = state.wait_for(|state| !matches!(state, ConnectionState::Connecting));
        let connection = match tokio::time::timeout(timeout, connected).await {
            Ok(Ok(state)) => match &*state {
                ConnectionState::Up(connection) => Ok(connection.clone()),
                ConnectionState::Down(reason) => Err(reason.clone()),
                ConnectionState::Connecting => Err("still connecting".to_owned()),
            },
            Ok(Err(_)) => Err("closed".to_owned()),
            Err(_) => Err("still connecting".to_owned()),
        };
        let connection = connection.map_err(CallError::Unreachable)?;
        let identity = self.0.store.identity();
        let remaining = timeout.saturating_sub(runtime::clock::now().duration_since(started));
        connection.call(identity, target, request, remaining).await
    }

    fn get_or_open_connection(
        &self,
        address: &str,
        channel: TrafficClass,
    ) -> watch::Receiver<ConnectionState> {
        let mut connections = lock(&self.0.connections);
        let connection = connections.entry((address.to_owned(), channel)).or_insert_with(|| {
            let resolver = Resolver::new(address, self.peer_addresses());
            let tls = self.0.tls.clone();
            let renewed = self.0.renewed.clone();
            let counter = self.0.traffic.get_or_create_counter(address);
            PersistentConnection::start(address, channel, resolver, tls, renewed, counter)
        });
        connection.state.clone()
    }
}

pub(crate) fn build_response_mismatch_error() -> CallError {
    CallError::Closed("the peer's response type does not match the request".to_owned())
}
