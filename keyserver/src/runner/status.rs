//! Builds the status of this key server and its peers for the admin API and the metrics.

use std::time::{Duration, Instant};

use crds::admin::status::{GroupStatus, PeerStatus, RefusedPeer, ServerRole, ServerStatus};
use keyserver_core::server::KeyServer;
use openraft::async_runtime::WatchReceiver;

use super::{RaftHandle, Runner, RunnerApplication};
use crate::raft::state_machine::Raft;
use crate::raft::transport::TrafficStats;
use crate::raft::{RejectedKeyServer, Role};
use crate::raft_types::{
    KeyServerNode, Metrics, NodeId, SigningKeyFingerprints, StoredMembership,
    has_recent_heartbeat_ack, replication_lag,
};

/// Timeout for a peer's heartbeat responses. After this timeout, the status reports the peer as
/// unreachable.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the current Raft term and the number of log entries not yet applied.
pub(super) fn read_term_and_unapplied_count(raft: &Raft<RunnerApplication>) -> (u64, u64) {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let applied = metrics.last_applied.map_or(0, |id| id.index());
    let last_index = metrics.last_log_index.unwrap_or(0);
    (metrics.current_term, last_index.saturating_sub(applied))
}

/// Counts the Raft voters as `(reachable, unreachable)`. Returns `None` if this key server is not
/// the primary (Raft leader).
pub(super) fn count_voters_by_reachability(handle: &RaftHandle) -> Option<(usize, usize)> {
    if !matches!(*handle.role.borrow(), Role::Primary { .. }) {
        return None;
    }
    let metrics = handle.raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.heartbeat.as_ref()?;
    let voters = metrics.membership_config.voter_ids();
    let (reachable, unreachable): (Vec<_>, Vec<_>) =
        voters.partition(|id| is_reachable(&metrics, *id));
    Some((reachable.len(), unreachable.len()))
}

fn is_reachable(metrics: &Metrics, id: NodeId) -> bool {
    id == metrics.id || has_recent_heartbeat_ack(metrics, id, REACHABILITY_TIMEOUT)
}

/// Returns the name and traffic statistics of each peer.
pub(super) fn collect_peer_traffic_stats(handle: &RaftHandle) -> Vec<(String, TrafficStats)> {
    let metrics = handle.raft.metrics();
    let metrics = metrics.borrow_watched();
    let nodes = metrics.membership_config.nodes();
    let traffic = handle.peers.traffic_counters();
    nodes
        .filter(|(id, _)| **id != metrics.id)
        .map(|(_, node)| (node.name.clone(), traffic.stats(&node.raft_address)))
        .collect()
}

impl Runner {
    /// Returns the status of every group.
    pub(super) fn group_statuses(&self, now: Instant) -> Vec<GroupStatus> {
        let names = self.core.group_names().into_iter();
        names.filter_map(|name| self.core.group_status(now, &name)).collect()
    }

    /// Returns the status of this key server.
    pub(crate) fn status(&self, handle: &RaftHandle) -> ServerStatus {
        let now = runtime::clock::now();
        let volume = self.volume.status();
        let role = handle.role.borrow().clone();
        let metrics = handle.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        let (role, primary, primary_admin_address) = match role {
            Role::Primary { .. } => {
                let own = members.get_node(&metrics.id);
                let address = own.map(|node| node.admin_address.clone());
                (ServerRole::Primary, Some(self.name.clone()), address)
            }
            Role::Replica { primary: Some(node) } => {
                (ServerRole::Secondary, Some(node.name), Some(node.admin_address))
            }
            Role::Replica { primary: None } | Role::Joining => (ServerRole::NoQuorum, None, None),
        };
        let is_primary = role == ServerRole::Primary;
        let cluster_id = handle.store.identity().incarnation;
        let peer = |(&id, node): (&NodeId, &KeyServerNode)| {
            let stats = handle.peers.traffic_counters().stats(&node.raft_address);
            let lag = if id == metrics.id { 0 } else { replication_lag(&metrics, id) };
            PeerStatus {
                name: node.name.clone(),
                address: node.raft_address.clone(),
                priority: node.priority,
                voter: members.voter_ids().any(|voter| voter == id),
                primary: primary.as_deref() == Some(&node.name),
                reachable: is_primary.then(|| is_reachable(&metrics, id)),
                lag: is_primary.then_some(lag),
                messages_sent: stats.messages_sent,
                messages_received: stats.messages_received,
                octets_sent: stats.bytes_sent,
                octets_received: stats.bytes_received,
            }
        };
        let mut peers: Vec<PeerStatus> = members.nodes().map(peer).collect();
        peers.sort_by(|a, b| a.name.cmp(&b.name));
        ServerStatus {
            supports_pair_keys: true,
            knows_readers: true,
            name: self.name.clone(),
            version: runtime::version::number().to_owned(),
            formation: cluster_id.map(|cluster_id| cluster_id.to_string()),
            is_being_added: cluster_id.is_some() && members.get_node(&metrics.id).is_none(),
            role,
            primary_admin_address,
            primary,
            term: metrics.current_term,
            applied_index: metrics.last_applied.map_or(0, |id| id.index()),
            peers,
            refused_peers: list_rejected_peers(&self.core, handle, members, now),
            groups: self.group_statuses(now),
            uptime_seconds: now.duration_since(self.started).as_secs(),
            volume,
        }
    }
}

/// Lists recently rejected key servers, and Raft nodes that are missing from the configuration.
///
/// This function must not lock the Raft metrics to get the membership. The caller already holds the
/// read lock, and taking it twice can deadlock.
fn list_rejected_peers(
    core: &KeyServer,
    handle: &RaftHandle,
    members: &StoredMembership,
    now: Instant,
) -> Vec<RefusedPeer> {
    let own = core.signing_key_fingerprints();
    let rejected = handle.rejected_peers.recently_rejected_peers(now).into_iter();
    let rejected = rejected.map(|foreign_peer| RefusedPeer {
        reason: describe_rejection(&foreign_peer, &own),
        name: foreign_peer.name,
        address: foreign_peer.address,
    });
    let configured_servers = handle.configured_servers.borrow();
    let members = members.nodes().map(|(_, node)| node);
    let unconfigured =
        members.filter(|node| !configured_servers.allows_peer(&node.name, &node.raft_address));
    let unconfigured = unconfigured.map(|node| RefusedPeer {
        name: node.name.clone(),
        address: node.raft_address.clone(),
        reason: "it is a Raft member, but the configuration names no such key server; remove it from the cluster or add it to the configuration".to_owned(),
    });
    rejected.chain(unconfigured).collect()
}

/// Explains why a key server was rejected. It is either missing from the configuration or part of
/// another Raft cluster. In the latter case, the text also lists each group whose signing key
/// differs between the clusters.
fn describe_rejection(foreign_peer: &RejectedKeyServer, own: &SigningKeyFingerprints) -> String {
    let Some(incarnation) = foreign_peer.incarnation else {
        return "the configuration names no such key server".to_owned();
    };
    let mut reason = format!(
        "its data directory comes from another group of key servers or from a restored backup (Raft cluster {incarnation})"
    );
    for (group, ours) in own {
        if let Some(theirs) = foreign_peer.signing_keys.get(group).filter(|it| *it != ours) {
            reason.push_str(&format!(
                "; it signs rekeys of `{group}` with {theirs}, this one with {ours}"
            ));
        }
    }
    reason
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::RaftClusterId;

    // GET VPN row 219
    #[test]
    fn reachability_timeout_is_within_five_retries() {
        // GET VPN allows an interval of 10 s and five retries of 2 s each.
        assert!(REACHABILITY_TIMEOUT <= Duration::from_secs(10 + 5 * 2));
    }

    #[test]
    fn rejection_reason_lists_differing_signing_keys() {
        let keys = |voice: &str| {
            let keys = [("data", "sha256:cc"), ("voice", voice)];
            keys.map(|(group, key)| (group.to_owned(), key.to_owned())).into()
        };
        let foreign_peer = RejectedKeyServer {
            name: "ks-2".to_owned(),
            address: "ks-2.ks:9443".to_owned(),
            incarnation: Some(RaftClusterId([7; 16])),
            signing_keys: keys("sha256:bb"),
        };
        let reason = describe_rejection(&foreign_peer, &keys("sha256:aa"));
        assert!(
            reason
                .ends_with("; it signs rekeys of `voice` with sha256:bb, this one with sha256:aa"),
            "{reason}"
        );
        assert!(!describe_rejection(&foreign_peer, &keys("sha256:bb")).contains("signs"));
        let unconfigured = RejectedKeyServer { incarnation: None, ..foreign_peer };
        let reason = describe_rejection(&unconfigured, &keys("sha256:aa"));
        assert_eq!(reason, "the configuration names no such key server");
    }
}
