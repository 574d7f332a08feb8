//! Tracks join requests from key servers with an empty data directory.
//!
//! When a StatefulSet scales up, a new replica starts before all existing replicas have reloaded
//! the configuration. The join request tells the existing replicas about the new one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use runtime::lock;

use crate::raft_types::{KeyServerNode, RaftClusterId};

/// How long a join request is kept. A joining key server repeats its request about twice a second.
const JOIN_REQUEST_TTL: Duration = Duration::from_secs(10);
/// How long a message from an existing Raft cluster keeps this key server from bootstrapping a new
/// cluster. A running leader sends messages continuously.
const EXISTING_CLUSTER_TTL: Duration = Duration::from_secs(300);
/// Maximum number of join requests kept. A cluster has at most eight key servers.
const MAX_JOIN_REQUESTS: usize = 16;

/// Recent requests to join the cluster. The transport has already authenticated the senders.
#[derive(Debug, Default)]
pub(crate) struct JoinRequests {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The latest join request from each Raft address, as `(arrival time, key server name)`.
    requests: BTreeMap<String, (Instant, String)>,
    /// The latest contact from an existing Raft cluster, as `(time, cluster ID)`. Recorded only
    /// while this key server's data directory is empty.
    existing_cluster: Option<(Instant, RaftClusterId)>,
}

impl JoinRequests {
    /// Records a join request received from `node` at `now`.
    pub(crate) fn record_join_request(&self, now: Instant, node: KeyServerNode) {
        let mut inner = lock(&self.inner);
        inner.requests.retain(|_, (at, _)| is_within_ttl(now, *at));
        if inner.requests.len() < MAX_JOIN_REQUESTS
            || inner.requests.contains_key(&node.raft_address)
        {
            inner.requests.insert(node.raft_address, (now, node.name));
        }
    }

    /// Returns the addresses and names of the key servers that recently requested to join.
    pub(crate) fn recent_requesters(&self, now: Instant) -> Vec<(String, String)> {
        let inner = lock(&self.inner);
        let recent = inner.requests.iter().filter(|(_, (at, _))| is_within_ttl(now, *at));
        recent.map(|(address, (_, name))| (address.clone(), name.clone())).collect()
    }

    /// Records that a node of an existing Raft cluster has contacted this key server.
    pub(crate) fn record_existing_cluster(&self, now: Instant, incarnation: RaftClusterId) {
        lock(&self.inner).existing_cluster = Some((now, incarnation));
    }

    /// Returns the ID of the Raft cluster that recently contacted this key server, if any.
    ///
    /// A key server does not bootstrap a new cluster while it knows of an existing one. Old
    /// contacts are ignored, so that an administrator can delete all volumes and start a new
    /// cluster.
    pub(crate) fn recently_seen_cluster_id(&self, now: Instant) -> Option<RaftClusterId> {
        let (at, incarnation) = lock(&self.inner).existing_cluster?;
        (now.saturating_duration_since(at) < EXISTING_CLUSTER_TTL).then_some(incarnation)
    }
}

fn is_within_ttl(now: Instant, at: Instant) -> bool {
    now.saturating_duration_since(at) < JOIN_REQUEST_TTL
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize) -> KeyServerNode {
        KeyServerNode {
            name: format!("ks-{number}"),
            raft_address: format!("ks-{number}.ks:9443"),
            ..KeyServerNode::default()
        }
    }

    #[test]
    fn requests_expire_and_are_bounded() {
        let join_requests = JoinRequests::default();
        let start = runtime::clock::now();
        for number in 0..MAX_JOIN_REQUESTS + 5 {
            join_requests.record_join_request(start, node(number));
        }
        assert_eq!(join_requests.recent_requesters(start).len(), MAX_JOIN_REQUESTS);
        join_requests.record_join_request(start + JOIN_REQUEST_TTL, node(0));
        assert_eq!(
            join_requests.recent_requesters(start + JOIN_REQUEST_TTL),
            [("ks-0.ks:9443".to_owned(), "ks-0".to_owned())]
        );
    }

    #[test]
    fn existing_cluster_record_expires() {
        let join_requests = JoinRequests::default();
        let start = runtime::clock::now();
        assert_eq!(join_requests.recently_seen_cluster_id(start), None);
        let incarnation = RaftClusterId([7; 16]);
        join_requests.record_existing_cluster(start, incarnation);
        let last = start + EXISTING_CLUSTER_TTL;
        assert_eq!(
            join_requests.recently_seen_cluster_id(last - JOIN_REQUEST_TTL),
            Some(incarnation)
        );
        assert_eq!(join_requests.recently_seen_cluster_id(last), None);
    }
}
