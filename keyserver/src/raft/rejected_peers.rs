//! Tracks rejected key servers. A key server is rejected if it is missing from the configuration or
//! belongs to another Raft cluster.
//!
//! A key server belongs to another cluster if it was started from another group's volume or from a
//! restored backup. Its rekey signing keys then differ from this cluster's keys.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use runtime::lock;

use crate::raft_types::{RaftClusterId, SigningKeyFingerprints};

/// How long a rejected peer is tracked after its last message. Peers retry about twice a second.
const REJECTED_PEER_TTL: Duration = Duration::from_secs(30);
/// Maximum number of rejected peers that are tracked.
const MAX_REJECTED_PEERS: usize = 16;

/// Details that a rejected key server reported about itself. The key server authenticated with a
/// certificate from the group's CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedKeyServer {
    pub name: String,
    pub address: String,
    /// ID of the peer's Raft cluster. `None` if the peer was rejected for not being in the
    /// configuration.
    pub incarnation: Option<RaftClusterId>,
    /// Fingerprints of the peer's rekey signing keys.
    pub signing_keys: SigningKeyFingerprints,
}

/// Recently rejected key servers.
#[derive(Debug, Default)]
pub struct RejectedKeyServers {
    /// Rejected peers by name, with the time of the last rejection.
    rejected: Mutex<BTreeMap<String, (Instant, RejectedKeyServer)>>,
}

impl RejectedKeyServers {
    /// Records that a peer was rejected. Returns `true` if the peer is new or reports a different
    /// cluster ID than before.
    pub(super) fn record_rejection(&self, now: Instant, foreign_peer: RejectedKeyServer) -> bool {
        let mut rejected = lock(&self.rejected);
        rejected.retain(|_, (at, _)| is_within_ttl(now, *at));
        let known = rejected
            .get(&foreign_peer.name)
            .is_some_and(|(_, known)| known.incarnation == foreign_peer.incarnation);
        if rejected.len() < MAX_REJECTED_PEERS || rejected.contains_key(&foreign_peer.name) {
            rejected.insert(foreign_peer.name.clone(), (now, foreign_peer));
        }
        !known
    }

    /// Returns the recently rejected peers, sorted by name.
    pub fn recently_rejected_peers(&self, now: Instant) -> Vec<RejectedKeyServer> {
        let rejected = lock(&self.rejected);
        let recent = rejected.values().filter(|(at, _)| is_within_ttl(now, *at));
        recent.map(|(_, foreign_peer)| foreign_peer.clone()).collect()
    }
}

fn is_within_ttl(now: Instant, at: Instant) -> bool {
    now.saturating_duration_since(at) < REJECTED_PEER_TTL
}

#[cfg(test)]
mod tests {
    use super::*;

    fn foreign_peer(name: &str, incarnation: u8) -> RejectedKeyServer {
        RejectedKeyServer {
            name: name.to_owned(),
            address: format!("{name}.ks:9443"),
            incarnation: Some(RaftClusterId([incarnation; 16])),
            signing_keys: SigningKeyFingerprints::new(),
        }
    }

    #[test]
    fn rejected_peer_is_reported_once_and_expires() {
        let foreign_peers = RejectedKeyServers::default();
        let start = runtime::clock::now();
        assert!(foreign_peers.record_rejection(start, foreign_peer("ks-2", 1)));
        let later = start + REJECTED_PEER_TTL / 2;
        assert!(!foreign_peers.record_rejection(later, foreign_peer("ks-2", 1)));
        assert!(foreign_peers.record_rejection(later, foreign_peer("ks-2", 2)), "another volume");
        assert_eq!(foreign_peers.recently_rejected_peers(later), [foreign_peer("ks-2", 2)]);
        assert_eq!(foreign_peers.recently_rejected_peers(later + REJECTED_PEER_TTL), []);
        for number in 0..MAX_REJECTED_PEERS + 5 {
            foreign_peers.record_rejection(later, foreign_peer(&format!("ks-{number}"), 1));
        }
        assert_eq!(foreign_peers.recently_rejected_peers(later).len(), MAX_REJECTED_PEERS);
    }
}
