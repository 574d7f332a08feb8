//! Tests `outgoingPlaintext` in running pods, from its rehearsal to its drops.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, Namespace, PodNetns, group_manifest, member_pod, pod_network};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::{self, Load};
use crate::node_members::{add_node_group_member, group_label_for_node};
use crate::shared_group::wait_for_condition;

const TIMEOUT: Duration = Duration::from_secs(400);

#[test]
#[ignore = "needs a cluster"]
fn the_limit_waits_for_its_exceptions_and_then_drops_all_other_plaintext() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-no-plaintext").expect("a namespace");
    let legacy = Namespace::without_labels(&cluster, "e2e-legacy").expect("a namespace");
    let networks = format!("source: {0}, destination: {0}", pod_network());
    let group = group_manifest("wan", 1)
        .replace(&networks, "between: Members")
        .replace("  identity:", "  migration: { holdSeconds: 1 }\n  identity:");
    namespace.apply(&group).expect("applied");
    add_node_group_member(&namespace, "");
    let sleep = ["sleep", "86400"];
    let clients = ["left", "right"];
    for (pod, node) in clients.into_iter().zip(*NODES) {
        let pod = member_pod(pod, group_label_for_node(node), node, &sleep, "");
        namespace.apply(&pod).expect("applied");
    }
    for pod in ["db", "other"] {
        legacy.apply(&member_pod(pod, "none", NODES[0], &sleep, "")).expect("applied");
    }
    let expose = ["expose", "pod", "db", "--port=80", "--target-port=8080", "--selector=app=db"];
    legacy.kubectl(&expose).expect("exposed");
    let start = |namespace: &Namespace<'_>, pod| {
        let address = namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready");
        let network = PodNetns::attach(&cluster, &namespace.name, pod).expect("its network");
        load::serve(&network);
        (network, SocketAddr::new(address, load::PORT))
    };
    let members = clients.map(|pod| start(&namespace, pod));
    let [(_db, _), (outsider, outsider_address)] = ["db", "other"].map(|pod| start(&legacy, pod));
    let service = legacy.json(&["service", "db"]).expect("a Service");
    let service_address = service["spec"]["clusterIP"].as_str().expect("an address");
    let service = SocketAddr::new(service_address.parse().expect("an address"), 80);
    let mut load = Load::default();
    for (index, (network, address)) in members.iter().enumerate() {
        load.add_reconnecting_client(network, service);
        load.add_reconnecting_client(network, members[1 - index].1);
        load.add_persistent_client(&outsider, *address, false);
    }
    load.check("without the limit");

    let names = ["groupmember/wan", "groupmember/on-nodes"];
    let patch = |name: &str, spec: &Value| {
        let patch = json!({ "spec": spec }).to_string();
        namespace.kubectl(&["patch", name, "--type=merge", "-p", &patch]).expect("patched");
    };
    let plugin = Plugin::new(&namespace);
    for name in names {
        patch(name, &json!({ "outgoingPlaintext": "Deny" }));
    }
    for name in names {
        wait_for_condition(&namespace, name, "PlaintextForbidden", &format!("`{service_address}`"));
    }
    load.check("while it waits");
    println!("{}", plugin.run_until_ok(&["exposure", "--if-strict"]));
    for member in plugin.json(&["exposure", "--if-strict"]).as_array().expect("a list") {
        let name = format!("groupmember/{}", member["name"].as_str().expect("a name"));
        assert_eq!(member["outgoingExceptions"]["bypassPods"][0]["destinationPorts"][0], "8080");
        patch(&name, &member["outgoingExceptions"]);
    }
    for name in names {
        wait_for_condition(&namespace, name, "PlaintextForbidden", r#""status":"True""#);
    }
    load.check("with the limit");

    for pod in clients {
        let connect = |to: SocketAddr| {
            let [address, port] = [to.ip().to_string(), to.port().to_string()];
            let command = ["nc", "-w", "1", &address, &port, "-e", "true"];
            cluster.exec(&namespace.name, pod, "main", &command)
        };
        connect(service).expect("an exception covers this Service");
        connect(outsider_address).expect_err("no exception covers this pod");
        let lookup = ["nslookup", "kubernetes.default.svc.cluster.local"];
        cluster.exec(&namespace.name, pod, "main", &lookup).expect("a preset covers DNS");
    }
    Cluster::wait_for("the drops to be named", TIMEOUT, || {
        let (_, findings, _) = plugin.run(&["diagnose"], None);
        for pod in clients {
            let flow = format!("`{pod}` to `e2e-legacy/other` TCP 8080");
            ensure!(findings.contains(&flow), "{findings}");
        }
        println!("{findings}");
        Ok(Some(()))
    })
    .expect("named");
    load.check("afterwards");
}
