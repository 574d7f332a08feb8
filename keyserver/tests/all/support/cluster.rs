//! An in-process Raft cluster on loopback, with certificates from a test CA.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use key_servers::ca::TestCa;
use key_servers::ports::Ports;
use key_servers::waiting::{TEST_TIMEOUT, wait_until};
use keyserver::raft::{
    ConfiguredKeyServers, Consensus, ConsensusSettings, InitialMember, RaftTiming, Role,
};
use keyserver::raft_types::{CommandBytes, KeyServerNode, SigningKeyFingerprints};
use prometheus_client::metrics::counter::Counter;
use runtime::tls::TlsFiles;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

pub(crate) use key_servers::RELAXED_TIMING;

use super::{Journal, open};

/// Raft timing that is fast enough for repeated failovers but still stable on a busy host.
pub(crate) const FAST_TIMING: RaftTiming = RaftTiming {
    heartbeat: Duration::from_millis(150),
    election_minimum: Duration::from_millis(1000),
    election_maximum: Duration::from_millis(1500),
    ..RELAXED_TIMING
};

/// One running key server.
pub(crate) struct Node {
    pub(crate) consensus: Consensus<Journal>,
    pub(crate) journal: Journal,
    /// Sender that simulates a configuration reload.
    pub(crate) roster: watch::Sender<ConfiguredKeyServers>,
    /// Counter of rejected peer connections and messages.
    pub(crate) rejected: Counter,
    /// Counter of connections that were replaced before they expired.
    pub(crate) renewed: Counter,
    /// Senders that replace the node's server and client TLS configurations.
    pub(crate) credentials: (watch::Sender<Arc<ServerConfig>>, watch::Sender<Arc<ClientConfig>>),
}

impl Node {
    /// Waits until this key server has rejected `count` more peer connections or messages.
    pub(crate) async fn wait_for_rejections(&self, count: u64) {
        let expected = self.rejected.get() + count;
        wait_until("the peer is rejected", || (self.rejected.get() >= expected).then_some(()))
            .await;
    }

    pub(crate) fn wait_reason(&self) -> String {
        self.consensus.handle.wait_reason.borrow().clone().unwrap_or_default()
    }
}

/// Builds a TLS server configuration from `files`.
pub(crate) fn server_tls(files: &TlsFiles) -> Arc<ServerConfig> {
    Arc::new(runtime::tls::build_server_config(files).expect("server credentials"))
}

/// Builds a TLS client configuration from `files`.
pub(crate) fn client_tls(files: &TlsFiles) -> Arc<ClientConfig> {
    Arc::new(runtime::tls::build_client_config(files).expect("client credentials"))
}

/// Returns a `watch` receiver whose value never changes.
pub(crate) fn constant_watch<T>(value: T) -> watch::Receiver<T> {
    watch::channel(value).1
}

/// A test cluster of key servers named ks-0, ks-1, and so on.
pub(crate) struct Cluster {
    _home: tempfile::TempDir,
    home: PathBuf,
    ca: TestCa,
    timing: RaftTiming,
    /// Number of key servers listed in the configuration of a newly started node.
    pub(crate) configured: usize,
    pub(crate) priorities: Vec<u8>,
    /// Advertised IKE address of each key server. The highest address breaks ties between equal
    /// priorities.
    pub(crate) ike_addresses: Vec<IpAddr>,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) nodes: Vec<Option<Node>>,
    /// Port reservations. Declared last so that they are dropped after the nodes that listen on
    /// them.
    _ports: Ports,
}

impl Cluster {
    /// Starts `count` key servers with empty data directories and [`RELAXED_TIMING`].
    pub(crate) async fn start(count: usize) -> Self {
        Self::start_with_timing(count, RELAXED_TIMING).await
    }

    /// Starts `count` key servers with the given Raft timing.
    pub(crate) async fn start_with_timing(count: usize, timing: RaftTiming) -> Self {
        let mut cluster = Self::prepare(count, timing);
        for index in 0..count {
            cluster.restart(index).await;
        }
        cluster
    }

    /// Starts `count` key servers with the given priorities.
    pub(crate) async fn start_with_priorities(count: usize, priorities: Vec<u8>) -> Self {
        let mut cluster = Self::prepare(count, RELAXED_TIMING);
        cluster.priorities = priorities;
        for index in 0..count {
            cluster.restart(index).await;
        }
        cluster
    }

    /// Allocates a directory, a CA and ports for `count` key servers without starting them.
    pub(crate) fn prepare(count: usize, timing: RaftTiming) -> Self {
        let directory = tempfile::tempdir().expect("temporary directory");
        let home = directory.path().to_owned();
        let mut ports = Ports::new();
        Self {
            ca: TestCa::new(&home.join("tls")),
            timing,
            configured: count,
            priorities: (0..count)
                .map(|index| 100 - u8::try_from(index).expect("few nodes") * 5)
                .collect(),
            ike_addresses: vec![Ipv4Addr::LOCALHOST.into(); count],
            addresses: ports.reserve_addresses(count),
            _ports: ports,
            nodes: (0..count).map(|_| None).collect(),
            _home: directory,
            home,
        }
    }

    /// Builds the current roster of key server `index`.
    pub(crate) fn roster(&self, index: usize) -> ConfiguredKeyServers {
        let priority = |index: usize| self.priorities[index];
        ConfiguredKeyServers {
            local_node: KeyServerNode {
                name: format!("ks-{index}"),
                raft_address: self.addresses[index].to_string(),
                ike_addresses: vec![self.ike_addresses[index]],
                admin_address: String::new(),
                priority: priority(index),
                retired: Vec::new(),
            },
            initial_members: (0..self.configured)
                .map(|member| InitialMember {
                    name: format!("ks-{member}"),
                    address: self.addresses[member].to_string(),
                    priority: priority(member),
                })
                .collect(),
        }
    }

    /// Returns the data directory of key server `index`.
    pub(crate) fn directory(&self, index: usize) -> PathBuf {
        self.home.join(format!("ks-{index}"))
    }

    /// Issues a certificate from the cluster's CA.
    pub(crate) fn issue(&self, name: &str) -> TlsFiles {
        self.ca.issue(name)
    }

    /// Issues an administrator's client-only certificate from the cluster's CA.
    pub(crate) fn issue_for_client(&self, name: &str) -> TlsFiles {
        self.ca.issue_for_client(name)
    }

    /// Issues a certificate from the cluster's CA that expires after `validity`.
    pub(crate) fn issue_with_validity(&self, name: &str, validity: Duration) -> TlsFiles {
        self.ca.issue_with_validity(name, validity)
    }

    /// Starts key server `index` with the current contents of its data directory.
    pub(crate) async fn spawn(&self, index: usize) -> Node {
        let files = self.ca.issue(&format!("ks-{index}"));
        self.spawn_with_tls(index, &files).await
    }

    /// Starts key server `index` with the given TLS credentials.
    pub(crate) async fn spawn_with_tls(&self, index: usize, files: &TlsFiles) -> Node {
        let journal = Journal::default();
        let (roster, current) = watch::channel(self.roster(index));
        let rejected = Counter::default();
        let renewed = Counter::default();
        let (server, server_tls) = watch::channel(server_tls(files));
        let (client, client_tls) = watch::channel(client_tls(files));
        let settings = ConsensusSettings {
            configured_servers: current,
            signing_keys: constant_watch(SigningKeyFingerprints::new()),
            listen: self.addresses[index],
            server_tls,
            client_tls,
            timing: self.timing,
            peers_rejected: rejected.clone(),
            connections_renewed: renewed.clone(),
        };
        let store = open(&self.directory(index)).expect("the store opens");
        let consensus =
            Consensus::start(settings, store, journal.clone()).await.expect("the consensus starts");
        Node { consensus, journal, roster, rejected, renewed, credentials: (server, client) }
    }

    /// Starts or restarts key server `index`.
    pub(crate) async fn restart(&mut self, index: usize) {
        let node = self.spawn(index).await;
        self.nodes[index] = Some(node);
    }

    /// Stops key server `index` abruptly, without a leadership transfer.
    pub(crate) async fn kill(&mut self, index: usize) {
        let node = self.nodes[index].take().expect("it runs");
        node.consensus.handle.raft.shutdown().await.expect("stops");
        drop(node);
        self.wait_until_released(index).await;
    }

    /// Waits until the stopped key server `index` has released its store and its port.
    pub(crate) async fn wait_until_released(&self, index: usize) {
        let lock = std::fs::File::open(self.directory(index).join("keyserver.lock")).expect("made");
        wait_until("the store is unlocked", || lock.try_lock().ok()).await;
        // Unlock explicitly. A process that another test is spawning briefly inherits the file
        // descriptor and would keep the lock held.
        lock.unlock().expect("held");
        wait_until("the Raft port is free", || TcpListener::bind(self.addresses[index]).ok()).await;
    }

    /// Returns key server `index`. Panics if it is not running.
    pub(crate) fn node(&self, index: usize) -> &Node {
        self.nodes[index].as_ref().expect("it runs")
    }

    /// Returns the running key servers with their indexes.
    pub(crate) fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| node.as_ref().map(|node| (index, node)))
    }

    /// Waits until a key server is primary and returns its index.
    pub(crate) async fn wait_for_primary(&self) -> usize {
        wait_until("a key server is primary", || {
            self.running()
                .find(|(_, node)| {
                    matches!(*node.consensus.handle.role.borrow(), Role::Primary { .. })
                })
                .map(|(index, _)| index)
        })
        .await
    }

    /// Proposes `command` at key server `index`.
    pub(crate) async fn propose(&self, index: usize, command: &str) -> Vec<u8> {
        let proposer = self.node(index).consensus.handle.clone();
        let applied = proposer
            .propose(CommandBytes::new(command.into()), TEST_TIMEOUT)
            .await
            .expect("committed");
        applied.outcome.as_slice().to_vec()
    }

    /// Waits until all running key servers applied exactly `expected`.
    pub(crate) async fn wait_until_applied(&self, expected: &[Vec<u8>]) {
        wait_until("all key servers have applied the expected commands", || {
            self.running().all(|(_, node)| node.journal.commands() == expected).then_some(())
        })
        .await;
    }
}
