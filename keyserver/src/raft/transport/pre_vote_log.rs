//! Logs the pre-vote round that precedes an election.
//!
//! A node that stops receiving heartbeats sends a pre-vote request to every voter, including the
//! primary. A live primary rejects the request, as does every voter that still receives its
//! heartbeats. An election starts only if a majority grants the pre-vote.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use runtime::lock;
use runtime::tell;
use tokio::sync::watch;

use crate::messages;
use crate::raft_types::{KeyServerNode, NodeId};

/// The time and sender of a message received from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    pub at: Instant,
    pub leader: NodeId,
}

/// Logger for the pre-votes sent while the primary is unresponsive. Clones share the state.
#[derive(Clone)]
pub(super) struct PreVoteLog {
    heard: watch::Receiver<Option<Heard>>,
    round: Arc<Mutex<Option<Round>>>,
}

/// The pre-votes sent since the last message from the leader.
struct Round {
    silence: Heard,
    /// Whether each queried peer granted the pre-vote, by name. `None` means no response.
    asked: BTreeMap<String, Option<bool>>,
    elects: bool,
}

impl PreVoteLog {
    /// Creates a logger that reads the last message from the primary from `leader_contact`.
    pub(super) fn new(heard: watch::Receiver<Option<Heard>>) -> Self {
        Self {
            heard,
            round: Arc::default(),
        }
    }

    /// Records a pre-vote request to `node`. Each peer is logged once per primary outage.
    pub(super) fn asks(&self, target: NodeId, node: &KeyServerNode) {
        // Before the first election there is no primary whose absence could be logged.
        let Some(silence) = *self.heard.borrow() else {
            return;
        };
        let mut round = lock(&self.round);
        let round = match &mut *round {
            Some(round) if round.silence == silence => round,
            other => other.insert(Round {
                silence,
                asked: BTreeMap::new(),
                elects: false,
            }),
        };
        if round.asked.contains_key(&node.name) {
            return;
        }
        round.asked.insert(node.name.clone(), None);
        let silent_ms = silent_ms(silence);
        if target == silence.leader {
            tell!(&messages::PRIMARY_SILENT, peer = node.name, silent_ms);
        } else {
            tracing::debug!(
                peer = node.name,
                silent_ms,
                "no message from the primary; asking another key server whether it is up"
            );
        }
    }

    /// Records whether the key server `name` granted the pre-vote.
    pub(super) fn answered(&self, name: &str, votes: bool) {
        if let Some(round) = &mut *lock(&self.round)
            && let Some(answer) = round.asked.get_mut(name)
        {
            *answer = Some(votes);
        }
    }

    /// Logs the start of an election, once per primary outage.
    pub(super) fn elects(&self, term: u64) {
        let mut round = lock(&self.round);
        let Some(round) = round.as_mut().filter(|round| !round.elects) else {
            return;
        };
        round.elects = true;
        let named = |wanted: Option<bool>| {
            let those = round.asked.iter().filter(|(_, answer)| **answer == wanted);
            let names: Vec<&str> = those.map(|(name, _)| name.as_str()).collect();
            names.join(", ")
        };
        tell!(
            &messages::ELECTION,
            term,
            silent_ms = silent_ms(round.silence),
            no_answer = named(None),
            hear_nothing_either = named(Some(true)),
        );
    }
}

fn silent_ms(silence: Heard) -> u128 {
    runtime::clock::now()
        .saturating_duration_since(silence.at)
        .as_millis()
}
