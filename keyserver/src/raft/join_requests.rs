//! Tracks join requests from key servers with an empty data directory.
//!
//! When a StatefulSet scales up, a new replica starts before all existing replicas have reloaded
//! the configuration. They learn about the new replica from its join request.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use runtime::lock;

use crate::raft_types::{Incarnation, KeyServerNode};

/// How long a join request is kept. A joining key server repeats its request about twice a second.
const REMEMBERED: Duration = Duration::from_secs(10);
/// How long a cluster is assumed to exist after it last contacted this key server. A running
/// primary makes contact continuously.
const FORMED_REMEMBERED: Duration = Duration::from_secs(300);
/// Maximum number of join requests kept. A cluster has at most eight key servers.
const MOST: usize = 16;

/// Recent requests to join the cluster. The transport has already authenticated the senders.
#[derive(Debug, Default)]
pub(crate) struct JoinRequests {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Time of the last request and name of the sender, by Raft address.
    calls: BTreeMap<String, (Instant, String)>,
    /// Last contact time and ID of an existing cluster that contacted this key server while its
    /// data directory was empty.
    formed: Option<(Instant, Incarnation)>,
}

impl JoinRequests {
    /// Records a join request received from `node` at `now`.
    pub(crate) fn note(&self, now: Instant, node: KeyServerNode) {
        let mut inner = lock(&self.inner);
        inner.calls.retain(|_, (at, _)| fresh(now, *at));
        if inner.calls.len() < MOST || inner.calls.contains_key(&node.raft_address) {
            inner.calls.insert(node.raft_address, (now, node.name));
        }
    }

    /// Returns the addresses and names of the key servers that recently requested to join.
    pub(crate) fn recent(&self, now: Instant) -> Vec<(String, String)> {
        let inner = lock(&self.inner);
        let recent = inner.calls.iter().filter(|(_, (at, _))| fresh(now, *at));
        recent
            .map(|(address, (_, name))| (address.clone(), name.clone()))
            .collect()
    }

    /// Records a hello request from a member of an existing cluster.
    pub(crate) fn heard_formed(&self, now: Instant, incarnation: Incarnation) {
        lock(&self.inner).formed = Some((now, incarnation));
    }

    /// Returns the ID of the cluster that recently contacted this key server, if any. The record
    /// expires so that a cluster whose volumes were all deleted does not block a new bootstrap.
    pub(crate) fn formed(&self, now: Instant) -> Option<Incarnation> {
        let (at, incarnation) = lock(&self.inner).formed?;
        (now.saturating_duration_since(at) < FORMED_REMEMBERED).then_some(incarnation)
    }
}

fn fresh(now: Instant, at: Instant) -> bool {
    now.saturating_duration_since(at) < REMEMBERED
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
    fn a_caller_is_forgotten_when_it_falls_silent_and_memory_stays_bounded() {
        let join_requests = JoinRequests::default();
        let start = runtime::clock::now();
        for number in 0..MOST + 5 {
            join_requests.note(start, node(number));
        }
        assert_eq!(join_requests.recent(start).len(), MOST);
        join_requests.note(start + REMEMBERED, node(0));
        assert_eq!(
            join_requests.recent(start + REMEMBERED),
            [("ks-0.ks:9443".to_owned(), "ks-0".to_owned())]
        );
    }

    #[test]
    fn a_group_that_has_gone_keeps_nobody_from_forming_another() {
        let join_requests = JoinRequests::default();
        let start = runtime::clock::now();
        assert_eq!(join_requests.formed(start), None);
        let incarnation = Incarnation([7; 16]);
        join_requests.heard_formed(start, incarnation);
        let last = start + FORMED_REMEMBERED;
        assert_eq!(join_requests.formed(last - REMEMBERED), Some(incarnation));
        assert_eq!(join_requests.formed(last), None);
    }
}
