//! Tests that leadership moves to the key server with the highest priority, regardless of which
//! node wins the election.

use std::time::Duration;

use keyserver::raft::{Role, Timing};

use crate::support::cluster::{Cluster, PATIENT, until};

/// Raft timing that is fast enough for repeated failovers but still stable on a busy host.
const SHORT: Timing = Timing {
    heartbeat: Duration::from_millis(150),
    election_minimum: Duration::from_millis(1000),
    election_maximum: Duration::from_millis(1500),
    ..PATIENT
};

async fn leads(cluster: &Cluster, index: usize) {
    until("the highest priority leads", || {
        let node = cluster.nodes[index].as_ref()?;
        matches!(*node.consensus.links.role.borrow(), Role::Primary { .. }).then_some(())
    })
    .await;
}

// GET VPN row 63
#[tokio::test(flavor = "multi_thread")]
async fn when_all_start_together_with_their_volumes_the_highest_priority_leads_though_it_comes_last()
 {
    let mut cluster = Cluster::start_with(3, SHORT).await;
    for _ in 0..4 {
        leads(&cluster, 0).await;
        for index in 0..3 {
            cluster.kill(index).await;
        }
        for index in [2, 1, 0] {
            cluster.restart(index).await;
        }
    }
    leads(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_each_loss_the_highest_priority_of_the_others_leads_and_the_lost_one_comes_back_as_a_replica()
 {
    let mut cluster = Cluster::start_with(5, SHORT).await;
    leads(&cluster, 0).await;
    for (lost, next) in [(0, 1), (1, 0), (0, 1)] {
        cluster.kill(lost).await;
        leads(&cluster, next).await;
        cluster.restart(lost).await;
        until("the restarted key server is a replica", || {
            let role = cluster.node(lost).consensus.links.role.borrow().clone();
            matches!(role, Role::Replica { primary: Some(primary) } if primary.name == format!("ks-{next}"))
                .then_some(())
        })
        .await;
    }
}
