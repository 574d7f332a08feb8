//! Says in the log how a silent primary is asked before another one is elected.
//!
//! Who hears nothing from the primary asks every voter, the primary among them, whether it would vote for another one
//! (Pre-Vote). One that lives says no, and so do those that hear it. Only when a majority hears nothing either, an
//! election follows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use runtime::lock;
use runtime::tell;
use tokio::sync::watch;

use crate::messages;
use crate::raft_types::{KeyServerNode, NodeId};

/// A sign of life from the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    pub at: Instant,
    pub leader: NodeId,
}

/// What is asked while the primary is silent; clones share it.
#[derive(Clone)]
pub(super) struct PreVoteLog {
    heard: watch::Receiver<Option<Heard>>,
    round: Arc<Mutex<Option<Round>>>,
}

/// Questions about one silence.
struct Round {
    silence: Heard,
    /// Who was asked, and what it said if it answered.
    asked: BTreeMap<String, Option<bool>>,
    elects: bool,
}

impl PreVoteLog {
    /// A log about the primary that `heard` tells of.
    pub(super) fn new(heard: watch::Receiver<Option<Heard>>) -> Self {
        Self {
            heard,
            round: Arc::default(),
        }
    }

    /// The key server `node` is being asked. Each is named once for each silence.
    pub(super) fn asks(&self, target: NodeId, node: &KeyServerNode) {
        // At the first election nobody is missed.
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

    /// The key server `name` answered; `votes` says whether it would vote for another primary.
    pub(super) fn answered(&self, name: &str, votes: bool) {
        if let Some(round) = &mut *lock(&self.round)
            && let Some(answer) = round.asked.get_mut(name)
        {
            *answer = Some(votes);
        }
    }

    /// An election follows. It is told of once for each silence.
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
