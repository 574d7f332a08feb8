//! Key servers that were refused: nobody configured them, or their data directory holds the state of another formation, a
//! volume of another group or of a restored backup. With the state comes another key that signs rekeys.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use runtime::lock;

use crate::raft_types::{Incarnation, SigningKeys};

/// How long one is remembered after its last word. It speaks about twice a second.
const REMEMBERED: Duration = Duration::from_secs(30);
/// Most that are remembered.
const MOST: usize = 16;

/// One that was refused, as it describes itself. Its certificate is of the group's authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignPeer {
    pub name: String,
    pub address: String,
    /// The other formation that it belongs to; `None` for one that the configuration does not name.
    pub incarnation: Option<Incarnation>,
    /// The keys that sign rekeys in its state.
    pub signing_keys: SigningKeys,
}

/// Who was refused lately.
#[derive(Debug, Default)]
pub struct ForeignPeers {
    /// By name, with the time of the last refusal.
    refused: Mutex<BTreeMap<String, (Instant, ForeignPeer)>>,
}

impl ForeignPeers {
    /// `foreign_peer` was refused at `now`. Whether that is news.
    pub(super) fn note(&self, now: Instant, foreign_peer: ForeignPeer) -> bool {
        let mut refused = lock(&self.refused);
        refused.retain(|_, (at, _)| fresh(now, *at));
        let known = refused
            .get(&foreign_peer.name)
            .is_some_and(|(_, known)| known.incarnation == foreign_peer.incarnation);
        if refused.len() < MOST || refused.contains_key(&foreign_peer.name) {
            refused.insert(foreign_peer.name.clone(), (now, foreign_peer));
        }
        !known
    }

    /// Those that were refused lately, by name.
    pub fn recent(&self, now: Instant) -> Vec<ForeignPeer> {
        let refused = lock(&self.refused);
        let recent = refused.values().filter(|(at, _)| fresh(now, *at));
        recent
            .map(|(_, foreign_peer)| foreign_peer.clone())
            .collect()
    }
}

fn fresh(now: Instant, at: Instant) -> bool {
    now.saturating_duration_since(at) < REMEMBERED
}

#[cfg(test)]
mod tests {
    use super::*;

    fn foreign_peer(name: &str, incarnation: u8) -> ForeignPeer {
        ForeignPeer {
            name: name.to_owned(),
            address: format!("{name}.ks:9443"),
            incarnation: Some(Incarnation([incarnation; 16])),
            signing_keys: SigningKeys::new(),
        }
    }

    #[test]
    fn one_that_goes_on_asking_is_news_once_and_forgotten_when_it_stops() {
        let (foreign_peers, start) = (ForeignPeers::default(), runtime::clock::now());
        assert!(foreign_peers.note(start, foreign_peer("ks-2", 1)));
        let later = start + REMEMBERED / 2;
        assert!(!foreign_peers.note(later, foreign_peer("ks-2", 1)));
        assert!(
            foreign_peers.note(later, foreign_peer("ks-2", 2)),
            "another volume"
        );
        assert_eq!(foreign_peers.recent(later), [foreign_peer("ks-2", 2)]);
        assert_eq!(foreign_peers.recent(later + REMEMBERED), []);
        for number in 0..MOST + 5 {
            foreign_peers.note(later, foreign_peer(&format!("ks-{number}"), 1));
        }
        assert_eq!(foreign_peers.recent(later).len(), MOST);
    }
}
