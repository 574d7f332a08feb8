//! Leadership for the key server with the highest priority, after every election.
//!
//! Raft elects whoever asks first and is up to date. So the one that was elected looks at the others, and hands over when
//! one of them is preferred. A key server that comes back later does not push it out.

use std::time::Duration;

use keyserver_core::cooperation::{self, Succession, View};
use openraft::async_runtime::WatchReceiver;

use super::handles::Links;
use super::state_machine::Application;
use crate::raft_types::{KeyServerNode, Metrics, answered_within, entries_behind};

/// How many entries behind a key server may be that is asked to lead.
const CAUGHT_UP: u64 = 10;
/// How long the first primary after a start waits for a preferred one, in longest election timeouts. All of a group may
/// have started together, but not to the second.
const START: u32 = 5;

/// The key servers in the words of `keyserver-core`, as the leader whose `metrics` these are sees them. Those that it has not
/// heard for `silence` are not caught up. Empty when it does not lead.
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

/// The address that decides among equal priorities.
fn tie_break(node: &KeyServerNode) -> std::net::IpAddr {
    let highest = node.ike_addresses.iter().max().copied();
    highest.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into())
}

/// Looks after each election that this node wins whether another one should lead. Works until the consensus stops.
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

/// Keeps the leadership of `term` or hands it on.
async fn settle<A: Application>(links: &Links<A>, term: u64) {
    let Links { raft, timing, .. } = links;
    // Who led until now, as far as this process knows.
    let before = *links.heard.borrow();
    let elected = runtime::clock::now();
    let patience = match before {
        // Nobody is elected so soon after a word of the leader: it handed over, and chose whom.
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
            // The one that was lost does not push out its successor, however soon it is back.
            servers.retain(|server| before.is_none_or(|heard| heard.leader != server.node));
            let waited = runtime::clock::now().duration_since(elected);
            cooperation::succession(&servers, metrics.id, waited < patience)
        };
        match decision {
            Succession::Keep => return,
            Succession::HandTo(node) => {
                tracing::info!(
                    "transferring leadership to the key server with the highest priority"
                );
                // Fails only when the consensus stops, which its own watchers report.
                let _ = raft.trigger().transfer_leader(node).await;
                return;
            }
            // Patience can end without any change of the metrics.
            Succession::Wait => {
                let _ = tokio::time::timeout(timing.heartbeat, metrics.changed()).await;
            }
        }
    }
}
