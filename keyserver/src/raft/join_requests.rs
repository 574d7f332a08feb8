//! Key servers with an empty data directory that ask to be taken in.
//!
//! A grown StatefulSet starts a replica before every other one has read the new configuration;
//! the new one is known from its own words.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use runtime::lock;

use crate::raft_types::{Incarnation, KeyServerNode};

/// How long a caller is remembered after its last word. It speaks about twice a second.
const REMEMBERED: Duration = Duration::from_secs(10);
/// How long a formed group is remembered that spoke to this key server. Its own primary does so all the time.
const FORMED_REMEMBERED: Duration = Duration::from_secs(300);
/// Most requests remembered; a group has at most eight key servers.
const MOST: usize = 16;

/// Who asked to be taken in lately. Requests are authenticated by the transport before.
#[derive(Debug, Default)]
pub(crate) struct JoinRequests {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// By consensus address: since when, and the name.
    calls: BTreeMap<String, (Instant, String)>,
    /// A formation that spoke to this key server while its own data directory is empty, and when it last did.
    formed: Option<(Instant, Incarnation)>,
}

impl JoinRequests {
    /// `node` asked at `now`.
    pub(crate) fn note(&self, now: Instant, node: KeyServerNode) {
        let mut inner = lock(&self.inner);
        inner.calls.retain(|_, (at, _)| fresh(now, *at));
        if inner.calls.len() < MOST || inner.calls.contains_key(&node.raft_address) {
            inner.calls.insert(node.raft_address, (now, node.name));
        }
    }

    /// Addresses and names of those that asked lately.
    pub(crate) fn recent(&self, now: Instant) -> Vec<(String, String)> {
        let inner = lock(&self.inner);
        let recent = inner.calls.iter().filter(|(_, (at, _))| fresh(now, *at));
        recent
            .map(|(address, (_, name))| (address.clone(), name.clone()))
            .collect()
    }

    /// A key server of a formed group asked who this one is.
    pub(crate) fn heard_formed(&self, now: Instant, incarnation: Incarnation) {
        lock(&self.inner).formed = Some((now, incarnation));
    }

    /// The formed group that spoke to this key server, if one did lately. One whose last volume was deleted does so no more.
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
