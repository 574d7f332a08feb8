//! Delays elections after startup until this key server has compared its Raft log with its peers'
//! logs (ADR 16).
//!
//! Suppose that two of three key servers are restored from disk snapshots. Without the delay, these
//! two could elect a leader. The third key server's newer entries would then be lost.

use keyserver_core::election::{LogComparison, PreVote};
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
        let voters = handle.membership().get_joint_config().iter().map(|it| it.len()).min();
        let allowed = survey.may_stand(voters.unwrap_or(0), |voter| match voter {
            PreVote::HasNewerLog => waited >= timing.voter_replacement,
            _ => waited >= timing.election_maximum * UNRESPONSIVE_VOTER_TIMEOUT_FACTOR,
        });
        if allowed && survey.needs_unused_term() && !term_raised {
            term_raised = raise_term(&handle, last_log_id).await;
        }
        raft.runtime_config().elect(allowed && (term_raised || !survey.needs_unused_term()));
        tokio::time::sleep(timing.heartbeat).await;
    }
    raft.runtime_config().elect(true);
}

async fn collect_pre_votes<A: Application>(
    handle: &RaftHandle<A>,
    last_log_id: Option<LogId>,
) -> LogComparison {
    let own_id = handle.store.node_id();
    let membership = handle.membership();
    // Use the maximum term, so that no peer rejects the pre-vote because of its term. A rejection
    // then means that the peer has a newer log or already follows a leader.
    let request =
        || PeerRequest::PreVote(VoteRequest::new(Vote::new(u64::MAX, own_id), last_log_id));
    let mut survey = LogComparison::default();
    for (id, response) in handle.broadcast(&membership, request).await {
        let response = match response {
            Some(PeerResponse::PreVote(it)) if it.last_log_id > last_log_id => PreVote::HasNewerLog,
            Some(PeerResponse::PreVote(it)) if it.vote_granted => PreVote::Granted,
            Some(PeerResponse::PreVote(_)) => PreVote::Refused,
            _ => PreVote::Silent,
        };
        survey.record(response, membership.voter_ids().any(|voter| voter == id));
    }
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
