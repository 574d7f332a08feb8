//! Probes whether the operator, the key servers and the agents work.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use e2e::cluster::CLUSTER_CONFIG;
use e2e_cluster::netns;
use e2e_cluster::topology::CONTROL_MACHINE;
use k8s_openapi::api::core::v1::Pod;

use crate::application::Node;
use crate::history::{Dependency, State};
use crate::world::{World, is_endpoint, node_name};
use crate::{prometheus, requests};

const INTERVAL: Duration = Duration::from_secs(1);

/// Records [`State::Down`] until the run is over.
pub(crate) fn watch(world: &World) -> Result<()> {
    testbed::namespace::enter(&netns::name_for(&world.cluster.paths, CONTROL_MACHINE))?;
    let record =
        |dependency, works: bool| world.history().set(State::Down(dependency), !works, world.now());
    while world.tick(INTERVAL) {
        // The webhook's Service has only ready pods, and sends requests to any of them.
        let mut operators = world.pods_with_label("app.kubernetes.io/component", "operator");
        operators.retain(is_endpoint);
        let leaders = read_gauges(&operators, "getvpn_operator_leader");
        record(Dependency::Operator, leaders.contains(&Some(true)) && !leaders.contains(&None));

        let key_servers = world.pods_with_label("getvpn.dev/role", "key-server");
        record(
            Dependency::KeyServers,
            read_gauges(&key_servers, "getvpn_keyserver_primary").contains(&Some(true)),
        );

        let agents = world.pods_with_label("getvpn.dev/role", "node-agent");
        for node in Node::ALL.into_iter().filter(|_| !world.has_sidecars()) {
            let name = CLUSTER_CONFIG.node(node.0).name;
            record(
                Dependency::Agent(node),
                agents.iter().any(|pod| node_name(pod) == name && is_endpoint(pod)),
            );
        }
    }
    Ok(())
}

/// Returns for each pod whether `gauge` is 1, or `None` if it does not respond.
fn read_gauges(pods: &[Pod], gauge: &str) -> Vec<Option<bool>> {
    let read = |pod| {
        let address: SocketAddr = prometheus::target(pod)?["targets"][0].as_str()?.parse().ok()?;
        let metrics = requests::http(address, "GET /metrics HTTP/1.0\r\n\r\n").ok()?;
        let mut lines = metrics.lines();
        Some(lines.any(|line| line.split([' ', '{']).next() == Some(gauge) && line.ends_with(" 1")))
    };
    // A pod that hangs must not delay the others.
    std::thread::scope(|scope| {
        let threads: Vec<_> = pods.iter().map(|pod| scope.spawn(move || read(pod))).collect();
        threads.into_iter().map(|thread| thread.join().ok()?).collect()
    })
}
