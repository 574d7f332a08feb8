//! Delays elections on a key server that has just started, until it has compared its log with its
//! peers' logs (ADR 16).
//!
//! Two of three key servers restored from snapshots form a majority. Without this delay they could
//! elect a leader and discard entries that only the third key server still holds.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use runtime::tell;

use super::handles::Links;
use super::state_machine::Application;
use super::transport::{Answer, Request};
use crate::messages;
use crate::raft_types::{LogId, Vote};

/// Time to wait for an unresponsive voter, as a multiple of the maximum election timeout.
const SILENT_VOTER_TIMEOUT: u32 = 3;

/// Summary of the other key servers' responses to a pre-vote.
#[derive(Debug, Default)]
struct Survey {
    /// Whether a majority would vote for this node.
    electable: bool,
    /// Whether a voter has a newer log.
    voter_ahead: bool,
    voter_silent: bool,
    /// Whether any key server, learners included, has a newer log or did not respond.
    may_diverge: bool,
}

/// Enables elections when they are safe, or when waiting longer would not help. Returns once this
/// node has a leader.
pub(super) async fn control_elections<A: Application>(links: Links<A>) {
    let Links { raft, timing, .. } = &links;
    let started = runtime::clock::now();
    let mut term_raised = false;
    while !raft.is_leader() && links.heard.borrow().is_none() {
        let last = links.store.last_log_id();
        let survey = survey(&links, last).await;
        let waited = runtime::clock::now().duration_since(started);
        let timeout = match survey {
            // Wait for the voter with the newer log, which wins the election unless it cannot reach
            // a majority.
            Survey {
                voter_ahead: true, ..
            } => timing.voter_replacement,
            Survey {
                voter_silent: true, ..
            } => timing.election_maximum * SILENT_VOTER_TIMEOUT,
            _ => Duration::ZERO,
        };
        let allowed = survey.electable && waited >= timeout;
        if allowed && survey.may_diverge && !term_raised {
            term_raised = raise_term(&links, last).await;
        }
        raft.runtime_config()
            .elect(allowed && (term_raised || !survey.may_diverge));
        tokio::time::sleep(timing.heartbeat).await;
    }
    raft.runtime_config().elect(true);
}

async fn survey<A: Application>(links: &Links<A>, last: Option<LogId>) -> Survey {
    let own = links.store.node_id();
    let membership = links.membership();
    // With the highest term, the response depends only on the peer's log and on whether it has a
    // leader.
    let request = || Request::PreVote(VoteRequest::new(Vote::new(u64::MAX, own), last));
    let (mut survey, mut votes) = (Survey::default(), 1);
    for (id, response) in links.call_others(&membership, request).await {
        let response = match response {
            Some(Answer::PreVote(response)) => Some(response),
            _ => None,
        };
        let ahead = response.as_ref().is_some_and(|it| it.last_log_id > last);
        survey.may_diverge |= ahead || response.is_none();
        if membership.voter_ids().any(|voter| voter == id) {
            survey.voter_ahead |= ahead;
            survey.voter_silent |= response.is_none();
            votes += usize::from(response.is_some_and(|it| it.vote_granted));
        }
    }
    let smallest = membership
        .get_joint_config()
        .iter()
        .map(|it| it.len())
        .min();
    survey.electable = votes * 2 > smallest.unwrap_or(0);
    survey
}

/// Raises the term to the Unix time in seconds, which exceeds any term that this node may have lost
/// in a restore. New entries then cannot share a term and index with conflicting entries on another
/// key server, so the conflict is detectable.
async fn raise_term<A: Application>(links: &Links<A>, last: Option<LogId>) -> bool {
    let current = links.raft.metrics().borrow_watched().current_term;
    let term = runtime::clock::since_epoch().as_secs();
    let vote = Vote::new(term.max(current.saturating_add(1)), links.store.node_id());
    let response = links.raft.vote(VoteRequest::new(vote, last)).await;
    let raised = response.is_ok_and(|response| response.vote_granted);
    if raised {
        tell!(&messages::PARTIAL_START);
    }
    raised
}
