//! Tests the rule `between: Members` in a group that mixes sidecars and members run by the node
//! agent.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, ClusterCapture, Namespace, group_manifest, member_pod, pod_network};
use serde_json::{Value, json};

use crate::NODES;
use crate::node_members::wait_for_node_labels;

const TIMEOUT: Duration = Duration::from_secs(400);
const FRONT_NAMESPACE: &str = "e2e-roster-front";
const BACK_NAMESPACE: &str = "e2e-roster-back";
/// A port that only members use, so that the capture can check their traffic before their addresses
/// are known.
const MEMBERS_PORT: u16 = 7391;
const HOST_PORT: u16 = 7392;

/// Returns the manifest of a pod that serves HTTP on port 8080 and echoes UDP.
fn server_pod(name: &str, group: &str, node: &str) -> String {
    let script = format!("probe udp-serve {MEMBERS_PORT} & exec probe tcp-serve 8080");
    let ports = format!("ports: [{{ containerPort: 8080, hostPort: {HOST_PORT} }}]");
    let extra = if name == "far" { &ports } else { "" };
    let pod = member_pod(name, group, node, &["sh", "-c", &script], extra);
    pod.replace("labels: {", "labels: { role: server,")
}

fn service_manifest(name: &str, selector: &Value, extra: &Value) -> String {
    let mut spec = extra.clone();
    spec["selector"] = selector.clone();
    spec["ports"] = json!([{ "port": 80, "targetPort": 8080 }]);
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
        .to_string()
}

fn probe(namespace: &Namespace<'_>, pod: &str, arguments: &[&str]) -> Result<Value> {
    let command = [&["probe"], arguments].concat();
    Ok(serde_json::from_str(&namespace.cluster.exec(&namespace.name, pod, "main", &command)?)?)
}

/// Sends 60 requests, and returns the names of the pods that responded.
fn responding_pods(namespace: &Namespace<'_>, pod: &str, to: &str) -> Result<Vec<String>> {
    let result = probe(namespace, pod, &["tcp-get", to, "60"])?;
    ensure!(result["failed"] == 0, "{pod} to {to}: {result}");
    let hosts = result["hosts"].as_object().into_iter().flatten();
    Ok(hosts.map(|(name, _)| name.clone()).collect())
}

/// Waits until exactly the `expected` pods respond. Services, DNS and kube-proxy lag behind pod
/// changes.
fn wait_for_responders(namespace: &Namespace<'_>, pod: &str, to: &str, expected: &[&str]) {
    Cluster::wait_for(&format!("responses from {to}"), TIMEOUT, || {
        let first = probe(namespace, pod, &["tcp-get", to, "1"])?;
        ensure!(first["failed"] == 0, "{first}");
        let found = responding_pods(namespace, pod, to)?;
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
    .expect("answers");
}

#[test]
#[ignore = "needs a cluster"]
fn members_encrypt_from_first_packet_and_outsiders_stay_reachable() {
    let cluster = Cluster::connect().expect("a cluster");
    let [front, back] = [FRONT_NAMESPACE, BACK_NAMESPACE]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let networks = format!("source: {0}, destination: {0}", pod_network());
    let allowed = format!(
        "groupID: 100\n  allowedNamespaces: {{ from: Selector, names: [{BACK_NAMESPACE}] }}"
    );
    let objects = group_manifest("wan", 1).replace(&networks, "between: Members");
    front.apply(&objects.replace("groupID: 100", &allowed)).expect("applied");
    let member = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": "wan" },
        "spec": {
            "groupRef": { "name": "wan", "namespace": FRONT_NAMESPACE },
            "podSelector": { "matchLabels": { "app.kubernetes.io/part-of": "wan" } },
            "placement": "Node",
        },
    });
    back.apply(&member.to_string()).expect("applied");
    wait_for_node_labels(&back);
    front.wait_for_group_ready("wan", TIMEOUT).expect("key servers");

    let pods = [
        (&front, "client", "wan", NODES[0]),
        (&back, "far", "wan", NODES[1]),
        (&back, "near", "wan", NODES[0]),
        (&back, "outsider", "none", NODES[1]),
    ];
    for (namespace, name, group, node) in pods {
        let apply = || namespace.apply(&server_pod(name, group, node)).map(Some);
        Cluster::wait_for("the pod to be admitted", TIMEOUT, apply).expect("admitted");
    }
    let [client, far, near, outsider] = pods
        .map(|(namespace, name, ..)| namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready"));
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members([client, far, near]);
    watch.expect_encrypted_port(MEMBERS_PORT);

    let all = json!({ "role": "server" });
    let far_only = json!({ "app": "far" });
    for (name, selector, extra) in [
        ("mixed", &all, json!({})),
        ("local", &all, json!({ "internalTrafficPolicy": "Local" })),
        ("sticky", &all, json!({ "sessionAffinity": "ClientIP" })),
        ("public", &far_only, json!({ "type": "NodePort" })),
    ] {
        back.apply(&service_manifest(name, selector, &extra)).expect("applied");
    }
    front.apply(&server_pod("reference", "none", NODES[0])).expect("applied");
    front.wait_for_pod_ready("reference", TIMEOUT).expect("ready");
    let node_port =
        back.json(&["service", "public"]).expect("a Service")["spec"]["ports"][0]["nodePort"]
            .clone();
    let node_ports = ["near", "far"].map(|pod| {
        let node = back.json(&["pod", pod]).expect("a pod")["status"]["hostIP"].clone();
        format!("{}:{node_port}", node.as_str().expect("an address"))
    });
    // A member reaches the same endpoints as a pod without getvpn on the same node.
    for pod in ["client", "reference"] {
        wait_for_responders(
            &front,
            pod,
            &format!("mixed.{BACK_NAMESPACE}:80"),
            &["far", "near", "outsider"],
        );
        wait_for_responders(&front, pod, &format!("local.{BACK_NAMESPACE}:80"), &["near"]);
        for node_port in &node_ports {
            wait_for_responders(&front, pod, node_port, &["far"]);
        }
        Cluster::wait_for("one endpoint for a client with affinity", TIMEOUT, || {
            Ok((responding_pods(&front, pod, &format!("sticky.{BACK_NAMESPACE}:80"))?.len() == 1)
                .then_some(()))
        })
        .expect("affinity");
    }
    // The test cluster's CNI plugin does not support host ports, so the reference pod cannot be
    // compared here.
    let (node, _) = node_ports[1].split_once(':').expect("a port");
    wait_for_responders(&front, "client", &format!("{node}:{HOST_PORT}"), &["far"]);
    wait_for_responders(&back, "outsider", &format!("{client}:8080"), &["client"]);
    wait_for_responders(&back, "far", &format!("{outsider}:8080"), &["outsider"]);

    // New pods that send immediately after starting get responses to their datagrams.
    let stream =
        |to: IpAddr| format!("probe udp-stream {to}:{MEMBERS_PORT} 20 3; exec sleep 86400");
    let new_pods = [(&front, "new-sidecar", near), (&back, "new-on-node", client)];
    for (namespace, name, to) in new_pods {
        namespace
            .apply(&member_pod(name, "wan", NODES[1], &["sh", "-c", &stream(to)], ""))
            .expect("applied");
    }
    for (namespace, name, _) in new_pods {
        let result: Value = Cluster::wait_for("the result of a new pod", TIMEOUT, || {
            Ok(serde_json::from_str(&namespace.kubectl(&["logs", name, "-c", "main"])?).ok())
        })
        .expect("a result");
        // On a busy machine, the last responses may arrive too late to be counted.
        assert!(result["received"].as_u64() > Some(0), "{name}: {result}");
    }

    // These datagrams fit the MTU of the pod's interface but exceed the MTU of the TUN device. The
    // first datagram triggers path MTU discovery.
    Cluster::wait_for("large datagrams", TIMEOUT, || {
        let result = probe(
            &front,
            "client",
            &["udp-stream", &format!("{far}:{MEMBERS_PORT}"), "20", "1", "1460"],
        )?;
        ensure!(result["lost"] == 0, "{result}");
        Ok(Some(()))
    })
    .expect("delivered");

    let captured = watch.finish().expect("a complete capture");
    assert!(captured.esp > 500 && captured.plaintext == 0, "{captured:?}");
}
