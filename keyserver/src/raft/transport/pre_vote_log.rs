//! Logs the pre-vote round that precedes a Raft election.
//!
//! A node that stops receiving heartbeats sends a pre-vote request to every voter, including the
//! leader. A live leader rejects the request. Voters that still receive heartbeats also reject it.
//! An election starts only if a majority grants the pre-vote.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use runtime::lock;
use runtime::log_event;
use tokio::sync::watch;

use crate::messages;
use crate::raft_types::{KeyServerNode, NodeId};

/// The time and sender of a message received from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderContact {
    pub at: Instant,
    pub leader: NodeId,
}

/// Logger for the pre-votes that this node sends while the Raft leader is unresponsive. Clones
/// share the state.
#[derive(Clone)]
pub(super) struct PreVoteLogger {
    leader_contact: watch::Receiver<Option<LeaderContact>>,
    round: Arc<Mutex<Option<PreVoteRound>>>,
}

/// The pre-vote requests that this node has sent since the Raft leader stopped responding.
struct PreVoteRound {
    last_contact: LeaderContact,
    /// Pre-vote results, keyed by peer name: `Some(true)` if granted, `Some(false)` if rejected,
    /// `None` if the peer has not responded.
    responses: BTreeMap<String, Option<bool>>,
    election_logged: bool,
}

impl PreVoteLogger {
    /// Creates a pre-vote logger. The watch channel provides the time of the Raft leader's last
    /// message.
    pub(super) fn new(leader_contact: watch::Receiver<Option<LeaderContact>>) -> Self {
        Self { leader_contact, round: Arc::default() }
    }

    /// Records that a pre-vote request was sent to a peer. Logs only one request per peer during
    /// each leader outage.
    pub(super) fn record_pre_vote_request(&self, target: NodeId, node: &KeyServerNode) {
        // Skip logging if this node has never heard from a Raft leader. There is then no leader
        // outage to report.
        let Some(last_contact) = *self.leader_contact.borrow() else {
            return;
        };
        let mut round = lock(&self.round);
        let round = match &mut *round {
            Some(round) if round.last_contact == last_contact => round,
            other => other.insert(PreVoteRound {
                last_contact,
                responses: BTreeMap::new(),
                election_logged: false,
            }),
        };
        if round.responses.contains_key(&node.name) {
            return;
        }
        round.responses.insert(node.name.clone(), None);
        let silent_ms = millis_since_leader_contact(last_contact);
        if target == last_contact.leader {
            log_event!(&messages::PRIMARY_SILENT, peer = node.name, silent_ms);
        } else {
            tracing::debug!(
                peer = node.name,
                silent_ms,
                "no message from the primary; asking another key server whether it is up"
            );
        }
    }

    /// Records whether the named key server granted the pre-vote.
    pub(super) fn record_pre_vote_response(&self, name: &str, granted: bool) {
        if let Some(round) = &mut *lock(&self.round)
            && let Some(response) = round.responses.get_mut(name)
        {
            *response = Some(granted);
        }
    }

    /// Logs the start of a Raft election, but only once per leader outage.
    pub(super) fn record_election(&self, term: u64) {
        let mut round = lock(&self.round);
        let Some(round) = round.as_mut().filter(|round| !round.election_logged) else {
            return;
        };
        round.election_logged = true;
        let names_with = |expected: Option<bool>| {
            let matching = round.responses.iter().filter(|(_, response)| **response == expected);
            let names: Vec<&str> = matching.map(|(name, _)| name.as_str()).collect();
            names.join(", ")
        };
        log_event!(
            &messages::ELECTION,
            term,
            silent_ms = millis_since_leader_contact(round.last_contact),
            no_answer = names_with(None),
            hear_nothing_either = names_with(Some(true)),
        );
    }
}

fn millis_since_leader_contact(last_contact: LeaderContact) -> u128 {
    runtime::clock::now().saturating_duration_since(last_contact.at).as_millis()
}
