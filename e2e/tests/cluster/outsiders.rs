//! Tests plaintext traffic between members and outsiders, which are pods outside the group.

use std::net::IpAddr;
use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, TOOLS_IMAGE, group_manifest, member_pod};
use serde_json::Value;

use crate::NODES;
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns the manifest of a pod that stands in for an ingress controller.
fn ingress_pod(node: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{ name: ingress, labels: {{ app: ingress }} }}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 1
  containers:
  - {{ name: main, image: {TOOLS_IMAGE}, command: [sleep, \"86400\"] }}
"
    )
}

#[test]
#[ignore = "needs a cluster"]
fn bypass_pod_selected_by_labels_reaches_member_from_any_node() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-outsiders").expect("a namespace");
    let edge = Namespace::new(&cluster, "e2e-edge").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    let server = ["probe", "tcp-serve", "8080"];
    let server = member_pod("server", "wan", NODES[0], &server, "");
    let client = member_pod("client", "wan", NODES[1], &["sleep", "86400"], "");
    namespace.apply(&server).expect("applied");
    namespace.apply(&client).expect("applied");
    edge.apply(&ingress_pod(NODES[1])).expect("applied");
    let server = namespace.wait_for_pod_ready("server", TIMEOUT).expect("ready");
    namespace.wait_for_pod_ready("client", TIMEOUT).expect("ready");
    edge.wait_for_pod_ready("ingress", TIMEOUT).expect("ready");
    let failed_requests = |namespace: &Namespace<'_>, pod: &str, server: IpAddr| -> Value {
        let to = format!("{server}:8080");
        let command = ["probe", "tcp-get", &to, "1"];
        let text = cluster.exec(&namespace.name, pod, "main", &command).expect("the probe runs");
        let result: Value = serde_json::from_str(&text).expect("JSON");
        result["failed"].clone()
    };
    assert_eq!(
        failed_requests(&edge, "ingress", server),
        1,
        "plaintext from an outsider must be dropped"
    );
    Cluster::wait_for("`diagnose` to name the sender", TIMEOUT, || {
        let (_, findings, _) = Plugin::new(&namespace).run(&["diagnose"], None);
        anyhow::ensure!(findings.contains("from pod e2e-edge/ingress"), "{findings}");
        Ok(Some(()))
    })
    .expect("named");
    let bypass_patch = r#"{"spec":{"bypassPods":[{
        "name": "ingress",
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "e2e-edge"}},
        "podSelector": {"matchLabels": {"app": "ingress"}},
        "protocol": "TCP",
        "sourcePorts": ["8080"]
    }]}}"#;
    namespace
        .kubectl(&["patch", "groupmember", "wan", "--type=merge", "-p", bypass_patch])
        .expect("accepted");
    // No wait is needed: TCP retransmits if the request arrives before the bypass is active.
    assert_eq!(failed_requests(&edge, "ingress", server), 0);
    assert_eq!(failed_requests(&namespace, "client", server), 0, "members encrypt");

    let delete_ingress = ["delete", "pod", "ingress", "--wait"];
    edge.kubectl(&delete_ingress).expect("deleted");
    edge.apply(&ingress_pod(NODES[0])).expect("applied");
    edge.wait_for_pod_ready("ingress", TIMEOUT).expect("ready");
    assert_eq!(failed_requests(&edge, "ingress", server), 0, "at another address");

    // A node reaches its own pods from a source address that the group's rule covers.
    let wait_for_response = |to: &str| {
        Cluster::wait_for(&format!("a response from {to}"), TIMEOUT, || {
            let mut curl = cluster.command_on_machine(NODES[0], "curl");
            Ok(Some(processes::run(curl.args(["-sf", "-m", "3", to]))?))
        })
        .expect("answered");
    };
    let expose = ["expose", "pod", "server", "--type=NodePort", "--port=8080"];
    namespace.kubectl(&expose).expect("exposed");
    let service = namespace.json(&["service", "server"]).expect("a Service");
    for pod in ["server", "client"] {
        let pod = namespace.json(&["pod", pod]).expect("a pod");
        let node = pod["status"]["hostIP"].as_str().expect("an address");
        wait_for_response(&format!("{node}:{}", service["spec"]["ports"][0]["nodePort"]));
    }
    namespace.kubectl(&["delete", "service", "server"]).expect("deleted");
    edge.kubectl(&delete_ingress).expect("deleted");
    Cluster::wait_for("the port to close", TIMEOUT, || {
        let list = namespace.member_state("server")?["accessList"].to_string();
        Ok((!list.contains("8080")).then_some(()))
    })
    .expect("closed");
    let on_host = ingress_pod(NODES[0]).replace("spec:", "spec:\n  hostNetwork: true");
    edge.apply(&on_host).expect("applied");
    wait_for_response(&format!("{server}:8080"));
}
