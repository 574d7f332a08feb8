//! Tests members in pods whose TCP connections a service mesh redirects to its proxy.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener};
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, Namespace, PodNetns, group_manifest, member_pod};
use serde_json::json;
use testbed::namespace::run_in;

use crate::command_line::Plugin;
use crate::{NODES, load};

const TIMEOUT: Duration = Duration::from_secs(200);

/// Redirects all TCP connections at `hook`, as Istio and Linkerd do. The proxy responds with the
/// name of the hook.
fn start_proxy(pod: &PodNetns, hook: &'static str) {
    let listener = run_in(&pod.name, || Ok(TcpListener::bind(("0.0.0.0", 15001))));
    let listener = listener.expect("the pod's network").expect("a server");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            drop(stream.write_all(hook.as_bytes()));
        }
    });
    let rules = format!(
        "table ip mesh {{ chain c {{ type nat hook {hook} priority -100; tcp dport != 9446 redirect to 15001; }}; }}"
    );
    processes::run(processes::build_netns_command(&pod.name, "nft").arg(rules)).expect("added");
}

/// Checks that the webhook reorders a mesh's init container, and refuses a reserved port.
fn check_admission(namespace: &Namespace<'_>) {
    let dry_run = |manifest: &str| -> anyhow::Result<serde_json::Value> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, manifest)?;
        let output = namespace.kubectl(&[
            "create",
            "--dry-run=server",
            "-ojson",
            "-f",
            &file.path().to_string_lossy(),
        ])?;
        Ok(serde_json::from_str(&output)?)
    };
    let mut pod = dry_run(&member_pod("meshed", "wan", NODES[0], &["true"], "")).expect("admitted");
    let sidecar = pod["spec"]["initContainers"][0].take();
    pod["spec"]["initContainers"] = json!([{ "name": "istio-init", "image": "mesh" }, sidecar]);
    let containers = dry_run(&pod.to_string()).expect("admitted")["spec"]["initContainers"].take();
    assert_eq!(
        [&containers[0]["image"], &containers[1]["image"]],
        [&sidecar["image"], &json!("mesh")]
    );

    pod["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 9446 }]);
    let error = format!("{:#}", dry_run(&pod.to_string()).expect_err("refused"));
    assert!(error.contains("PortConflict"), "{error}");
}

#[test]
#[ignore = "needs a cluster"]
fn mesh_proxy_sees_all_application_connections_and_none_of_the_member() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-mesh").expect("a namespace");
    let apply = |text: String| namespace.apply(&text).expect("applied");
    apply(group_manifest("wan", 1) + "  networkPolicies: Enforce\n");
    for (name, node) in ["client", "server"].into_iter().zip(*NODES) {
        apply(member_pod(name, "wan", node, &["sleep", "3600"], ""));
    }
    let [(client, _), (server, address)] = ["client", "server"].map(|name| {
        let address = namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready");
        (PodNetns::attach(&cluster, &namespace.name, name).expect("its network"), address)
    });
    check_admission(&namespace);
    let request = |address: IpAddr| {
        let mut stream = load::connect(&client.name, (address, 8080).into()).expect("connected");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response
    };
    let wait_for_rule = |pod: &PodNetns, text: &str| {
        Cluster::wait_for(text, TIMEOUT, || {
            let rules = processes::run(
                processes::build_netns_command(&pod.name, "nft").arg("list ruleset"),
            )?;
            Ok(rules.contains(text).then_some(()))
        })
        .expect("installed");
    };
    let allow = |port: u16| {
        let spec = json!({ "podSelector": {}, "ingress": [{ "ports": [{ "port": port }] }] });
        apply(json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "web" }, "spec": spec }).to_string());
        for pod in [&client, &server] {
            wait_for_rule(pod, &format!("tcp dport {port}"));
        }
    };

    start_proxy(&server, "prerouting");
    allow(8080);
    assert_eq!(request(address), "prerouting", "the policy sees the original port");

    start_proxy(&client, "output");
    let spec = json!({ "selector": { "app": "server" }, "ports": [{ "port": 8080 }] });
    apply(json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web" }, "spec": spec }).to_string());
    wait_for_rule(&client, &format!("{address} . 8080"));
    let service =
        namespace.json(&["service", "web"]).expect("the Service")["spec"]["clusterIP"].take();
    assert_eq!(request(serde_json::from_value(service).expect("an address")), "output");
    // The second update arrives on a connection to the operator that is newer than the redirect.
    allow(8081);
    allow(8082);

    let plugin = Plugin::new(&namespace);
    plugin.run_until_ok(&["connectivity-test"]);
    let ping = ["ping", "-c1", "-W1", &address.to_string()];
    cluster.exec(&namespace.name, "client", "main", &ping).expect_err("no policy allows ICMP");
    Cluster::wait_for("the drop to be reported", TIMEOUT, || {
        let (_, findings, _) = plugin.run(&["diagnose"], None);
        ensure!(findings.contains("Note  Pod/server  network_policy_ingress"), "{findings}");
        Ok(Some(()))
    })
    .expect("counted");
}
