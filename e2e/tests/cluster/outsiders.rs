//! Tests plaintext traffic between members and outsiders, which are pods outside the group.

use std::net::IpAddr;
use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, TOOLS, group, member_pod};
use serde_json::Value;

use crate::NODES;
use crate::command_line::Plugin;

const LIMIT: Duration = Duration::from_secs(400);

/// Returns the manifest of a pod that stands in for an ingress controller.
fn ingress(node: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{ name: ingress, labels: {{ app: ingress }} }}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 1
  containers:
  - {{ name: main, image: {TOOLS}, command: [sleep, \"86400\"] }}
"
    )
}

#[test]
#[ignore = "needs a cluster"]
fn an_ingress_controller_that_is_named_by_labels_is_answered_wherever_it_runs() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-outsiders").expect("a namespace");
    let edge = Namespace::new(&cluster, "e2e-edge").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    let server = ["probe", "tcp-serve", "8080"];
    let server = member_pod("server", "wan", NODES[0], &server, "");
    let client = member_pod("client", "wan", NODES[1], &["sleep", "86400"], "");
    space.apply(&server).expect("applied");
    space.apply(&client).expect("applied");
    edge.apply(&ingress(NODES[1])).expect("applied");
    let server = space.pod_ready("server", LIMIT).expect("ready");
    space.pod_ready("client", LIMIT).expect("ready");
    edge.pod_ready("ingress", LIMIT).expect("ready");
    let failed = |space: &Namespace<'_>, pod: &str, server: IpAddr| -> Value {
        let to = format!("{server}:8080");
        let ask = ["probe", "tcp-get", &to, "1"];
        let text = cluster
            .exec(&space.name, pod, "main", &ask)
            .expect("the probe runs");
        let answer: Value = serde_json::from_str(&text).expect("JSON");
        answer["failed"].clone()
    };
    assert_eq!(
        failed(&edge, "ingress", server),
        1,
        "plaintext from an outsider must be dropped"
    );
    Cluster::wait_for("`diagnose` to name the sender", LIMIT, || {
        let (_, findings, _) = Plugin::new(&space).run(&["diagnose"], None);
        anyhow::ensure!(findings.contains("from pod e2e-edge/ingress"), "{findings}");
        Ok(Some(()))
    })
    .expect("named");
    let flow = r#"{"spec":{"bypassPods":[{
        "name": "ingress",
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "e2e-edge"}},
        "podSelector": {"matchLabels": {"app": "ingress"}},
        "protocol": "TCP",
        "sourcePorts": ["8080"]
    }]}}"#;
    space
        .kubectl(&["patch", "groupmember", "wan", "--type=merge", "-p", flow])
        .expect("accepted");
    // No wait is needed: TCP retransmits if the request arrives before the bypass is active.
    assert_eq!(failed(&edge, "ingress", server), 0);
    assert_eq!(failed(&space, "client", server), 0, "members encrypt");

    let gone = ["delete", "pod", "ingress", "--wait"];
    edge.kubectl(&gone).expect("deleted");
    edge.apply(&ingress(NODES[0])).expect("applied");
    edge.pod_ready("ingress", LIMIT).expect("ready");
    assert_eq!(failed(&edge, "ingress", server), 0, "at another address");

    // A node reaches its own pods from a source address that the group's rule covers.
    let is_answered = |to: &str| {
        Cluster::wait_for(&format!("a response from {to}"), LIMIT, || {
            let mut curl = cluster.on_machine(NODES[0], "curl");
            Ok(Some(processes::run(curl.args(["-sf", "-m", "3", to]))?))
        })
        .expect("answered");
    };
    let expose = ["expose", "pod", "server", "--type=NodePort", "--port=8080"];
    space.kubectl(&expose).expect("exposed");
    let service = space.json(&["service", "server"]).expect("a Service");
    for pod in ["server", "client"] {
        let pod = space.json(&["pod", pod]).expect("a pod");
        let node = pod["status"]["hostIP"].as_str().expect("an address");
        is_answered(&format!(
            "{node}:{}",
            service["spec"]["ports"][0]["nodePort"]
        ));
    }
    space
        .kubectl(&["delete", "service", "server"])
        .expect("deleted");
    edge.kubectl(&gone).expect("deleted");
    Cluster::wait_for("the port to close", LIMIT, || {
        let list = space.member_state("server")?["accessList"].to_string();
        Ok((!list.contains("8080")).then_some(()))
    })
    .expect("closed");
    let on_host = ingress(NODES[0]).replace("spec:", "spec:\n  hostNetwork: true");
    edge.apply(&on_host).expect("applied");
    is_answered(&format!("{server}:8080"));
}
