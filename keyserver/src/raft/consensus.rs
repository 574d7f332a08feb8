//! Starts and stops a key server's Raft node and its background tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Config, SnapshotPolicy};
use prometheus_client::metrics::counter::Counter;
use rustls::{ClientConfig, ServerConfig};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::cold_start::delay_elections_after_startup;
use super::configured_servers::ConfiguredKeyServers;
use super::election::VoteTracker;
use super::handles::{RaftHandle, RaftTiming};
use super::leader_priority::enforce_leader_priority;
use super::listener::serve_raft_connections;
use super::membership::MembershipManager;
use super::role::Role;
use super::role_watcher::watch_role;
use super::rollback_check::describe_candidate;
use super::rpc_server::RaftService;
use super::state_machine::{Application, StateMachine};
use super::transport::{Network, PeerPool};
use crate::raft::state_machine::Raft;
use crate::raft_types::SigningKeyFingerprints;
use crate::storage::Store;

/// Number of new log entries that triggers a Raft snapshot.
const SNAPSHOT_THRESHOLD_ENTRIES: u64 = 1000;
/// Log growth that triggers a Raft snapshot regardless of the number of entries, in bytes.
const SNAPSHOT_THRESHOLD_BYTES: usize = 16 << 20;
/// Interval for checking whether the log has grown by more than `SNAPSHOT_THRESHOLD_BYTES`.
const LOG_SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of log entries retained after a snapshot, so that slightly lagging followers can catch up
/// from the log.
const RETAINED_LOG_ENTRIES: u64 = 500;

/// Parameters for starting a Raft node.
pub struct ConsensusSettings {
    /// The configured key servers, and this node's own name, addresses and priority. Updated when
    /// the configuration is reloaded.
    pub configured_servers: watch::Receiver<ConfiguredKeyServers>,
    /// Listen address for Raft connections.
    pub listen: SocketAddr,
    /// Fingerprints of the current rekey signing keys in this node's replicated state.
    pub signing_keys: watch::Receiver<SigningKeyFingerprints>,
    /// Current TLS configuration for incoming connections.
    pub server_tls: watch::Receiver<Arc<ServerConfig>>,
    /// Current TLS configuration for outgoing connections.
    pub client_tls: watch::Receiver<Arc<ClientConfig>>,
    pub timing: RaftTiming,
    /// Counter of connections and messages rejected because the sender is not a key server of this
    /// cluster.
    pub peers_rejected: Counter,
    /// Counter of connections that were replaced before they expired.
    pub connections_renewed: Counter,
}

/// An error starting the Raft node.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// The listen address is in use or is not local.
    #[error(
        "cannot bind cooperative.listen {address}: {cause}; the address is in use or does not belong to this host"
    )]
    Listen {
        address: SocketAddr,
        /// The I/O error message.
        cause: String,
    },
    /// The heartbeat interval and election timeouts are inconsistent.
    #[error("timing: {0}")]
    Timing(String),
    /// The stored state could not be restored.
    #[error("the Raft state in the data directory cannot be restored: {0}")]
    Start(String),
}

pub struct Consensus<A: Application> {
    pub handle: RaftHandle<A>,
    tasks: JoinSet<()>,
}

impl<A: Application> Consensus<A> {
    /// Starts the Raft node backed by `store`: binds the listener, restores the state, and
    /// bootstraps or joins the cluster.
    pub async fn start(
        settings: ConsensusSettings,
        store: Store,
        application: A,
    ) -> Result<Self, ConsensusError> {
        let address = settings.listen;
        let timing = settings.timing;
        let listener = TcpListener::bind(address).await.map_err(|error| {
            let cause = error.to_string();
            ConsensusError::Listen { address, cause }
        })?;
        let is_cold_start = store.last_log_id().is_some();
        let config = Config { enable_elect: !is_cold_start, ..build_openraft_config(&timing)? };
        let peers = PeerPool::new(store.clone(), settings.client_tls, settings.connections_renewed);
        let (leader_contact_tx, leader_contact) = watch::channel(None);
        let node_id = store.node_id();
        let vote_tracker = Arc::new(VoteTracker::new(timing.election_maximum));
        let network =
            Network::new(peers.clone(), node_id, leader_contact.clone(), vote_tracker.clone());
        let machine = StateMachine::new(application.clone(), store.clone());
        let raft = Raft::new(node_id, Arc::new(config), network, store.clone(), machine)
            .await
            .map_err(|error| ConsensusError::Start(error.to_string()))?;
        let metrics = raft.metrics();
        let candidate = application.clone();
        vote_tracker.set_candidate(Box::new(move |term| {
            let membership = Arc::clone(&metrics.borrow_watched().membership_config);
            describe_candidate(node_id, &membership, &candidate, term)
        }));
        let (role_tx, role) = watch::channel(Role::Joining);
        let (removals, removal_rx) = mpsc::channel(16);
        let handle = RaftHandle {
            raft,
            store,
            peers,
            role,
            leader_contact,
            configured_servers: settings.configured_servers,
            rejected_peers: Arc::default(),
            wait_reason: watch::Sender::new(None),
            diverged: watch::Sender::new(false),
            recovery: watch::Sender::new(None),
            application,
            vote_tracker,
            join_requests: Arc::default(),
            removals,
            timing,
        };
        let service =
            Arc::new(RaftService::new(handle.clone(), leader_contact_tx, settings.peers_rejected));
        let lifetime = timing.connection_lifetime;
        let mut tasks = JoinSet::new();
        // Both wake on every Raft tick. Two tasks would also wake a second worker thread.
        let role_watcher = watch_role(handle.clone(), role_tx);
        let leader_priority = enforce_leader_priority(handle.clone());
        tasks.spawn(async {
            tokio::join!(role_watcher, leader_priority);
        });
        if is_cold_start {
            tasks.spawn(delay_elections_after_startup(handle.clone()));
        }
        tasks.spawn(serve_raft_connections(listener, settings.server_tls, service, lifetime));
        tasks
            .spawn(MembershipManager::new(handle.clone(), settings.signing_keys, removal_rx).run());
        tasks.spawn(limit_log_size(handle.clone()));
        Ok(Self { handle, tasks })
    }

    /// Transfers leadership, if held, and stops the Raft node.
    pub async fn shutdown(mut self) {
        self.handle.transfer_leadership().await;
        // Ignore an error, which only means that the Raft task has already exited.
        let _ = self.handle.raft.shutdown().await;
        self.handle.peers.close();
        self.tasks.shutdown().await;
    }
}

/// Triggers a Raft snapshot when the log has grown by more than `SNAPSHOT_THRESHOLD_BYTES`,
/// regardless of the number of entries.
async fn limit_log_size<A: Application>(RaftHandle { raft, store, .. }: RaftHandle<A>) {
    loop {
        tokio::time::sleep(LOG_SIZE_CHECK_INTERVAL).await;
        if store.bytes_since_snapshot() > SNAPSHOT_THRESHOLD_BYTES
            && raft.trigger().snapshot().await.is_err()
        {
            return;
        }
    }
}

fn build_openraft_config(timing: &RaftTiming) -> Result<Config, ConsensusError> {
    let milliseconds = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let election_maximum = milliseconds(timing.election_maximum);
    Config {
        cluster_name: "getvpn".to_owned(),
        heartbeat_interval: milliseconds(timing.heartbeat),
        election_timeout_min: milliseconds(timing.election_minimum),
        election_timeout_max: election_maximum,
        install_snapshot_timeout: 30_000,
        max_payload_entries: 64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_THRESHOLD_ENTRIES),
        max_in_snapshot_log_to_keep: RETAINED_LOG_ENTRIES,
        replication_lag_threshold: SNAPSHOT_THRESHOLD_ENTRIES + RETAINED_LOG_ENTRIES,
        backoff: "50ms 100ms 200ms ..500ms".to_owned(),
        // Enable pre-vote, so that a node cannot disrupt the leader with elections that it would
        // lose.
        enable_pre_vote: Some(true),
        // Require a new election after the leader restarts, because its applied state may be stale.
        enable_leader_restore: Some(false),
        // Pause the leader's heartbeats when it loses its quorum. Its remaining followers then time
        // out, so a majority that is still connected can elect a new leader.
        quorum_loss_probe_interval: Some(election_maximum.saturating_mul(2)),
        // Tolerate a follower that loses log entries because its disk was restored from a snapshot.
        // The leader resends the entries. The follower's state is not trusted until it has caught
        // up.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
    .validate()
    .map_err(|error| ConsensusError::Timing(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safety_options_are_enabled() {
        let config = build_openraft_config(&RaftTiming::default()).expect("the defaults are valid");
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert!(config.quorum_loss_probe_interval >= Some(2 * config.election_timeout_max));
    }

    #[test]
    fn rejects_inconsistent_timing() {
        let timing =
            RaftTiming { election_minimum: Duration::from_millis(100), ..RaftTiming::default() };
        assert!(matches!(build_openraft_config(&timing), Err(ConsensusError::Timing(_))));
    }
}
