//! Tests `protect` in a namespace that is not healthy.

use std::net::UdpSocket;

use e2e::cluster::{Cluster, Namespace};
use serde_json::json;
use testbed::namespace::run_in;

use crate::NODES;
use crate::load::Load;
use crate::shared_group::{EchoPod, SharedGroup, TIMEOUT, pod_manifest};

#[test]
#[ignore = "needs a cluster"]
fn traffic_flows_while_a_member_fails_and_the_rehearsal_names_what_would_break() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = &Namespace::new(&cluster, "e2e-rehearsal").expect("a namespace");
    let group = SharedGroup::new(&cluster, "e2e-rehearsal-keys", &[namespace]);
    for pod in [
        pod_manifest("pending", "no-such-node", "true"),
        pod_manifest("crashing", NODES[0], "sleep 5; exit 1"),
    ] {
        namespace.apply(&pod.to_string()).expect("applied");
    }
    let [client, server] = EchoPod::start([(namespace, "client", 0), (namespace, "server", 1)]);
    let busy_port = run_in(&server.network.name, || Ok(UdpSocket::bind("0.0.0.0:4500")));
    let busy_port = busy_port.expect("inside").expect("a free port");
    // This cluster's network enforces no NetworkPolicies.
    let spec = json!({ "podSelector": { "matchLabels": { "app": "server" } } });
    let policy = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "isolate" }, "spec": spec });
    namespace.apply(&policy.to_string()).expect("applied");
    let mut load = Load::default();
    load.add_persistent_client(&client.network, server.server(), false);
    load.add_reconnecting_client(&client.network, server.server());
    group.home.wait_for_group_ready("g", TIMEOUT).expect("ready");

    let names_the_port = || {
        let (code, output) = group.run("protect", &[namespace], &["--rehearse", "--timeout=5s"]);
        anyhow::ensure!(
            code == 3 && output.contains("`server`") && output.contains("UDP port 4500 is in use"),
            "{output}"
        );
        Ok(Some(()))
    };
    Cluster::wait_for("the member's error", TIMEOUT, names_the_port).expect("named");
    load.check("a member cannot start");
    group.expect("unprotect", &[namespace], &["--timeout=100s"], (0, ""));
    load.check("unprotected");

    drop(busy_port);
    let denied = "`client` to `server` TCP 8080 (ingress rules of `isolate`)";
    group.expect("protect", &[namespace], &["--rehearse", "--timeout=200s"], (3, denied));
    group.expect("protect", &[namespace], &["--timeout=5s"], (3, denied));
    load.check("rehearsed");
    namespace.json(&["networkpolicy", "getvpn-isolate"]).expect("a companion");

    let flags = ["--network-policies=ignore", "--timeout=200s"];
    group.expect("protect", &[namespace], &flags, (0, "pending is left out: it has no network"));
    load.check("encrypted");
    assert!(namespace.json(&["networkpolicy", "getvpn-isolate"]).is_err());
}
