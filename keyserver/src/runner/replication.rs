//! Waits for committed log entries to be replicated to the other key servers.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::RunnerApplication;
use crate::raft::state_machine::Raft;
use crate::raft_types::{Metrics, has_recent_heartbeat_ack};

/// Time without a heartbeat response after which a peer counts as unreachable. The Raft leader does
/// not wait for replication to such a peer.
const PEER_CONTACT_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until every reachable key server has replicated the log up to `index`, then returns
/// `index`. Never completes if `index` is `None`.
pub(super) async fn wait_until_replicated(
    raft: &Raft<RunnerApplication>,
    index: Option<u64>,
) -> u64 {
    let Some(index) = index else {
        return std::future::pending().await;
    };
    let mut metrics = raft.metrics();
    loop {
        if is_replicated_to_reachable_peers(&metrics.borrow_and_update(), index) {
            return index;
        }
        if metrics.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

fn is_replicated_to_reachable_peers(metrics: &Metrics, index: u64) -> bool {
    // Only the Raft leader has replication metrics. Returning `false` on a follower is harmless,
    // because a follower has no rekeys that are waiting for replication.
    let (Some(replication), Some(_)) = (&metrics.replication, &metrics.heartbeat) else {
        return false;
    };
    let mut others = replication.iter().filter(|(id, _)| **id != metrics.id);
    others.all(|(id, matched)| {
        let in_contact = has_recent_heartbeat_ack(metrics, *id, PEER_CONTACT_TIMEOUT);
        !in_contact || matched.is_some_and(|matched| matched.index() >= index)
    })
}
