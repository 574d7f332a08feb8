//! Tests that leadership moves to the key server with the highest priority, regardless of which
//! node wins the election.

use key_servers::waiting::wait_until;
use keyserver::raft::Role;

use crate::support::cluster::{Cluster, FAST_TIMING};

async fn wait_until_primary(cluster: &Cluster, index: usize) {
    wait_until("the highest priority leads", || {
        let node = cluster.nodes[index].as_ref()?;
        matches!(*node.consensus.handle.role.borrow(), Role::Primary { .. }).then_some(())
    })
    .await;
}

// GET VPN row 63
#[tokio::test(flavor = "multi_thread")]
async fn highest_priority_leads_after_restart_even_if_it_starts_last() {
    let mut cluster = Cluster::start_with_timing(3, FAST_TIMING).await;
    for _ in 0..4 {
        wait_until_primary(&cluster, 0).await;
        for index in 0..3 {
            cluster.kill(index).await;
        }
        for index in [2, 1, 0] {
            cluster.restart(index).await;
        }
    }
    wait_until_primary(&cluster, 0).await;
}

/// Tests that fail if the preferred key server stalls for one election timeout.
mod alone {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn highest_remaining_priority_takes_over_and_is_not_preempted() {
        let mut cluster = Cluster::start_with_timing(5, FAST_TIMING).await;
        wait_until_primary(&cluster, 0).await;
        for (lost, next) in [(0, 1), (1, 0), (0, 1)] {
            cluster.kill(lost).await;
            wait_until_primary(&cluster, next).await;
            cluster.restart(lost).await;
            wait_until("the restarted key server is a replica", || {
            let role = cluster.node(lost).consensus.handle.role.borrow().clone();
            matches!(role, Role::Replica { primary: Some(primary) } if primary.name == format!("ks-{next}"))
                .then_some(())
        })
        .await;
        }
    }
}
