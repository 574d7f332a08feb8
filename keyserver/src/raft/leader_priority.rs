//! Transfers leadership to the key server with the highest priority after every election.
//!
//! Raft elects the first up-to-date candidate regardless of priority. The winner therefore checks
//! its peers and transfers leadership if a peer is preferred. A key server that returns later does
//! not preempt the leader.

use std::time::Duration;

use keyserver_core::leadership::{self, Succession, View};
use openraft::async_runtime::WatchReceiver;

use super::handles::Links;
use super::state_machine::Application;
use crate::raft_types::{KeyServerNode, Metrics, answered_within, entries_behind};

/// Maximum replication lag, in log entries, of the target of a leadership transfer.
const CAUGHT_UP: u64 = 10;
/// How long the first leader after startup waits for a higher-priority key server, as a multiple of
/// the maximum election timeout. Key servers that start together may come up seconds apart.
const START: u32 = 5;

/// Builds the list of leadership candidates from the leader's `metrics`. A node that has not
/// responded within `timeout` does not count as caught up. Returns an empty list if this node is
/// not the leader.
pub(super) fn survey(metrics: &Metrics, silence: Duration) -> Vec<View> {
    if metrics.replication.is_none() || metrics.heartbeat.is_none() {
        return Vec::new();
    }
    let membership = &metrics.membership_config;
    let servers = membership.nodes().map(|(&id, node)| View {
        node: id,
        priority: node.priority,
        address: tie_break(node),
        voter: membership.voter_ids().any(|voter| voter == id),
        caught_up: entries_behind(metrics, id) <= CAUGHT_UP
            && answered_within(metrics, id, silence),
    });
    servers.collect()
}

/// Returns the IP address that breaks ties between equal priorities.
fn tie_break(node: &KeyServerNode) -> std::net::IpAddr {
    let highest = node.ike_addresses.iter().max().copied();
    highest.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into())
}

/// Checks after each election that this node wins whether another node should lead. Runs until Raft
/// stops.
pub(super) async fn watch_elections<A: Application>(links: Links<A>) {
    let mut metrics = links.raft.metrics();
    let mut settled = None;
    loop {
        let (leads, term) = {
            let metrics = metrics.borrow_and_update();
            if metrics.running_state.is_err() {
                return;
            }
            (metrics.state.is_leader(), metrics.current_term)
        };
        if leads && settled != Some(term) {
            settled = Some(term);
            settle(&links, term).await;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Transfers the leadership of `term` to a preferred key server, if one becomes available in time.
async fn settle<A: Application>(links: &Links<A>, term: u64) {
    let Links { raft, timing, .. } = links;
    // The last contact identifies the previous leader, if this process has seen one.
    let before = *links.heard.borrow();
    let elected = runtime::clock::now();
    let patience = match before {
        // An election this soon after a message from the leader must be a deliberate transfer, so
        // respect that choice.
        Some(heard) if elected.duration_since(heard.at) < timing.election_maximum => return,
        Some(_) => timing.election_maximum,
        None => timing.election_maximum * START,
    };
    let mut metrics = raft.metrics();
    loop {
        let decision = {
            let metrics = metrics.borrow_and_update();
            if !metrics.state.is_leader() || metrics.current_term != term {
                return;
            }
            let mut servers = survey(&metrics, timing.election_maximum);
            // Exclude the failed leader so that it cannot preempt its successor, even if it returns
            // quickly.
            servers.retain(|server| before.is_none_or(|heard| heard.leader != server.node));
            let waited = runtime::clock::now().duration_since(elected);
            leadership::succession(&servers, metrics.id, waited < patience)
        };
        match decision {
            Succession::Keep => return,
            Succession::HandTo(node) => {
                tracing::info!(
                    "transferring leadership to the key server with the highest priority"
                );
                // The transfer fails only if Raft is stopping, which is reported elsewhere.
                let _ = raft.trigger().transfer_leader(node).await;
                return;
            }
            // Wake periodically, because the grace period can expire without a change in the Raft
            // metrics.
            Succession::Wait => {
                let _ = tokio::time::timeout(timing.heartbeat, metrics.changed()).await;
            }
        }
    }
}
