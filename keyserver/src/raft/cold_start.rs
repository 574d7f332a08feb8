//! Delays elections after startup until this key server has compared its Raft log with its peers'
//! logs (ADR 16).
//!
//! Suppose that two of three key servers are restored from disk snapshots. Without the delay, these
//! two could elect a leader. The third key server's newer entries would then be lost.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use runtime::log_event;

use super::handles::RaftHandle;
use super::state_machine::Application;
use super::transport::{PeerRequest, PeerResponse};
use crate::messages;
use crate::raft_types::{LogId, Vote};

/// Time to wait for an unresponsive voter, as a multiple of the maximum election timeout.
const UNRESPONSIVE_VOTER_TIMEOUT_FACTOR: u32 = 3;

/// Summary of the other key servers' responses to a pre-vote.
#[derive(Debug, Default)]
struct PreVoteSummary {
    /// Whether a majority would vote for this node.
    electable: bool,
    /// Whether any voter has a newer Raft log than this node.
    voter_ahead: bool,
    voter_silent: bool,
    /// Whether another node might have a newer Raft log. True if any voter or learner reported a
    /// newer log or did not respond.
    may_diverge: bool,
}

/// Disables elections after startup while another voter might have a newer Raft log. A timeout
/// limits this delay. The function returns once a leader is known.
pub(super) async fn delay_elections_after_startup<A: Application>(handle: RaftHandle<A>) {
    let RaftHandle { raft, timing, .. } = &handle;
    let started = runtime::clock::now();
    let mut term_raised = false;
    while !raft.is_leader() && handle.leader_contact.borrow().is_none() {
        let last_log_id = handle.store.last_log_id();
        let survey = collect_pre_votes(&handle, last_log_id).await;
        let waited = runtime::clock::now().duration_since(started);
        let timeout = match survey {
            // Wait, because another voter has a newer log. That voter will win the election if it
            // can reach a majority.
            PreVoteSummary {
                voter_ahead: true, ..
            } => timing.voter_replacement,
            PreVoteSummary {
                voter_silent: true, ..
            } => timing.election_maximum * UNRESPONSIVE_VOTER_TIMEOUT_FACTOR,
            _ => Duration::ZERO,
        };
        let allowed = survey.electable && waited >= timeout;
        if allowed && survey.may_diverge && !term_raised {
            term_raised = raise_term(&handle, last_log_id).await;
        }
        raft.runtime_config()
            .elect(allowed && (term_raised || !survey.may_diverge));
        tokio::time::sleep(timing.heartbeat).await;
    }
    raft.runtime_config().elect(true);
}

async fn collect_pre_votes<A: Application>(
    handle: &RaftHandle<A>,
    last_log_id: Option<LogId>,
) -> PreVoteSummary {
    let own_id = handle.store.node_id();
    let membership = handle.membership();
    // Use the maximum term, so that no peer rejects the pre-vote because of its term. A rejection
    // then means that the peer has a newer log or already follows a leader.
    let request =
        || PeerRequest::PreVote(VoteRequest::new(Vote::new(u64::MAX, own_id), last_log_id));
    let (mut survey, mut votes) = (PreVoteSummary::default(), 1);
    for (id, response) in handle.broadcast(&membership, request).await {
        let response = match response {
            Some(PeerResponse::PreVote(response)) => Some(response),
            _ => None,
        };
        let ahead = response
            .as_ref()
            .is_some_and(|it| it.last_log_id > last_log_id);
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

/// Raises the Raft term to the current Unix time in seconds, which exceeds all earlier terms.
///
/// A node restored from a disk snapshot may have forgotten terms that were already used. Reusing
/// one could give two different log entries the same term and index. Raft cannot detect such a
/// conflict.
async fn raise_term<A: Application>(handle: &RaftHandle<A>, last_log_id: Option<LogId>) -> bool {
    let current = handle.raft.metrics().borrow_watched().current_term;
    let term = runtime::clock::since_epoch().as_secs();
    let vote = Vote::new(term.max(current.saturating_add(1)), handle.store.node_id());
    let response = handle.raft.vote(VoteRequest::new(vote, last_log_id)).await;
    let raised = response.is_ok_and(|response| response.vote_granted);
    if raised {
        log_event!(&messages::PARTIAL_START);
    }
    raised
}
