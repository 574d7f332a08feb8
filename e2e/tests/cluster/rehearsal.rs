//! Tests `protect` in a namespace that is not healthy.

use std::net::{TcpStream, UdpSocket};

use e2e::cluster::{Cluster, ClusterCapture, Namespace, PodNetns, find_pod_pid};
use serde_json::json;
use testbed::namespace::run_in;

use crate::NODES;
use crate::load::Load;
use crate::outages::fixture::OnDrop;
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

#[test]
#[ignore = "needs a cluster"]
fn a_pod_that_runs_without_an_address_in_its_status_joins() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = &Namespace::new(&cluster, "e2e-starting").expect("a namespace");
    let group = SharedGroup::new(&cluster, "e2e-starting-keys", &[namespace]);
    // The kubelet reports the address only after the hook, as after the pull of a second image.
    let mut starting = pod_manifest("starting", NODES[0], "sleep 86400");
    let hook = ["sh", "-c", "until [ -e /dev/shm/done ]; do sleep 1; done"];
    starting["spec"]["containers"][0]["lifecycle"] =
        json!({ "postStart": { "exec": { "command": hook } } });
    let mut unmounted = pod_manifest("unmounted", NODES[0], "true");
    unmounted["spec"]["volumes"] = json!([{ "name": "v", "configMap": { "name": "missing" } }]);
    unmounted["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "v", "mountPath": "/v" }]);
    for pod in [starting, unmounted] {
        namespace.apply(&pod.to_string()).expect("applied");
    }
    let [server] = EchoPod::start([(namespace, "server", 1)]);
    let starting = || namespace.json(&["pod", "starting"]).expect("a pod");
    let find_container = || find_pod_pid(&starting(), Some("sh")).map(Some);
    let pid = Cluster::wait_for("the hook", TIMEOUT, find_container).expect("it runs");
    // The hook would hold the deletion of the pod too.
    let _finish =
        OnDrop::new(|| drop(std::fs::write(format!("/proc/{pid}/root/dev/shm/done"), "")));
    let network = PodNetns::attach(&cluster, &namespace.name, "starting").expect("its network");
    group.home.wait_for_group_ready("g", TIMEOUT).expect("ready");

    let left_out = "unmounted is left out: it has no network";
    group.expect("protect", &[namespace], &["--timeout=200s"], (0, left_out));
    assert_eq!(starting()["status"]["podIP"], json!(null));
    network.member_pid().expect("a member");
    let capture = ClusterCapture::start(&cluster, &[NODES[1]]).expect("a capture");
    let connect = || {
        let stream = run_in(&network.name, || Ok(TcpStream::connect(server.server())));
        stream.expect("inside").expect("connected").local_addr().expect("an address").ip()
    };
    capture.add_members([connect(), server.address]);
    connect();
    let counts = capture.finish().expect("a capture");
    assert!(counts.esp > 0 && counts.plaintext == 0, "{counts:?}");
}
