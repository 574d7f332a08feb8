//! Transfers leadership to the highest-priority key server after every election.
//!
//! Raft ignores priorities and elects the first up-to-date candidate. The new leader therefore
//! looks for a peer with a higher priority. A peer that comes online later does not preempt the
//! leader.

use std::time::Duration;

use keyserver_core::leadership::{self, LeaderCandidate, LeaderDecision};
use openraft::async_runtime::WatchReceiver;

use super::handles::RaftHandle;
use super::state_machine::Application;
use crate::raft_types::{KeyServerNode, Metrics, has_recent_heartbeat_ack, replication_lag};

/// Maximum replication lag for a node to take over leadership, in log entries.
const MAX_CANDIDATE_REPLICATION_LAG: u64 = 10;
/// How long a leader elected at startup waits for a higher-priority key server to come online. The
/// unit is the maximum election timeout.
const STARTUP_GRACE_PERIOD_IN_ELECTION_TIMEOUTS: u32 = 5;

/// Lists the candidates for a leadership transfer, based on the Raft metrics. A node counts as
/// lagging if it has not responded within `timeout`. Returns an empty list if this node is not the
/// leader.
pub(super) fn list_leader_candidates(metrics: &Metrics, timeout: Duration) -> Vec<LeaderCandidate> {
    if metrics.replication.is_none() || metrics.heartbeat.is_none() {
        return Vec::new();
    }
    let membership = &metrics.membership_config;
    let servers = membership.nodes().map(|(&id, node)| LeaderCandidate {
        node: id,
        priority: node.priority,
        address: tie_break_address(node),
        voter: membership.voter_ids().any(|voter| voter == id),
        caught_up: replication_lag(metrics, id) <= MAX_CANDIDATE_REPLICATION_LAG
            && has_recent_heartbeat_ack(metrics, id, timeout),
    });
    servers.collect()
}

/// Returns the IP address that breaks ties between equal priorities.
fn tie_break_address(node: &KeyServerNode) -> std::net::IpAddr {
    let highest = node.ike_addresses.iter().max().copied();
    highest.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into())
}

/// Enforces the leader priorities until Raft stops. Whenever this node wins an election, checks
/// whether another node should lead instead.
pub(super) async fn enforce_leader_priority<A: Application>(handle: RaftHandle<A>) {
    let mut metrics = handle.raft.metrics();
    let mut handled_term = None;
    loop {
        let (is_leader, term) = {
            let metrics = metrics.borrow_and_update();
            if metrics.running_state.is_err() {
                return;
            }
            (metrics.state.is_leader(), metrics.current_term)
        };
        if is_leader && handled_term != Some(term) {
            handled_term = Some(term);
            yield_to_preferred_leader(&handle, term).await;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Transfers Raft leadership to a key server with a higher priority than this node, if one becomes
/// available within a grace period.
///
/// Returns early if this node loses leadership or the term changes.
async fn yield_to_preferred_leader<A: Application>(handle: &RaftHandle<A>, term: u64) {
    let RaftHandle { raft, timing, .. } = handle;
    // Identify the previous leader from its last message. This is `None` if no leader has contacted
    // this node since startup.
    let last_contact = *handle.leader_contact.borrow();
    let elected_at = runtime::clock::now();
    let grace_period = match last_contact {
        // The previous leader contacted this node less than one election timeout ago. It therefore
        // did not fail, but handed leadership to this node on purpose. Remain the leader.
        Some(contact) if elected_at.duration_since(contact.at) < timing.election_maximum => return,
        Some(_) => timing.election_maximum,
        None => timing.election_maximum * STARTUP_GRACE_PERIOD_IN_ELECTION_TIMEOUTS,
    };
    let mut metrics = raft.metrics();
    loop {
        let decision = {
            let metrics = metrics.borrow_and_update();
            if !metrics.state.is_leader() || metrics.current_term != term {
                return;
            }
            let mut servers = list_leader_candidates(&metrics, timing.election_maximum);
            // Do not hand leadership back to the leader that just failed, even if it recovers
            // quickly.
            servers
                .retain(|server| last_contact.is_none_or(|contact| contact.leader != server.node));
            let waited = runtime::clock::now().duration_since(elected_at);
            leadership::decide_leader_transfer(&servers, metrics.id, waited < grace_period)
        };
        match decision {
            LeaderDecision::Keep => return,
            // Only a witness can hand over the keys. A successor to a primary that is still
            // replacing them would wait for witnesses again, and then repeat the reset.
            LeaderDecision::TransferTo(node) if handle.application.accepts_commands(term) => {
                tracing::info!(
                    "transferring leadership to the key server with the highest priority"
                );
                // Ignore an error. The call fails only if Raft is stopping, and another task
                // reports that.
                let _ = raft.trigger().transfer_leader(node).await;
                return;
            }
            // Wait for new Raft metrics, but with a timeout. The deadline for transferring
            // leadership can pass without any metrics change.
            LeaderDecision::Wait | LeaderDecision::TransferTo(_) => {
                let _ = tokio::time::timeout(timing.heartbeat, metrics.changed()).await;
            }
        }
    }
}
