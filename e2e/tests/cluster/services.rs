//! Tests of Services whose endpoints are members.

use std::time::Duration;

use e2e::cluster::{Cluster, ClusterWatch, Namespace, TOOLS, group, ip, member_pod};
use serde_json::Value;

use crate::NODES;

const LIMIT: Duration = Duration::from_secs(400);

/// Returns the manifests of HTTP servers with kubelet probes, a ClusterIP Service and a headless
/// Service.
///
/// The probes have long timeouts. A busy machine may not start a process within the default second,
/// and the kubelet would then restart the containers.
fn servers(replicas: u8) -> String {
    format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{ name: server }}
spec:
  replicas: {replicas}
  selector: {{ matchLabels: {{ app: server }} }}
  template:
    metadata: {{ labels: {{ app: server, app.kubernetes.io/part-of: wan }} }}
    spec:
      terminationGracePeriodSeconds: 5
      automountServiceAccountToken: false
      containers:
      - name: main
        image: {TOOLS}
        command: [probe, tcp-serve, \"8080\"]
        ports: [{{ name: http, containerPort: 8080 }}]
        readinessProbe: {{ httpGet: {{ path: /, port: http }}, periodSeconds: 1, timeoutSeconds: 10 }}
        livenessProbe: {{ tcpSocket: {{ port: http }}, periodSeconds: 2, timeoutSeconds: 10 }}
        startupProbe: {{ exec: {{ command: [\"true\"] }}, periodSeconds: 1, timeoutSeconds: 10 }}
---
apiVersion: v1
kind: Service
metadata: {{ name: server }}
spec:
  selector: {{ app: server }}
  ports: [{{ port: 80, targetPort: http }}]
---
apiVersion: v1
kind: Service
metadata: {{ name: direct }}
spec:
  clusterIP: None
  selector: {{ app: server }}
  ports: [{{ port: 8080 }}]
"
    )
}

#[test]
#[ignore = "needs a cluster"]
fn requests_through_a_service_are_encrypted_while_its_endpoints_change() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-services").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    space.apply(&servers(3)).expect("applied");
    space
        .apply(&member_pod(
            "client",
            "wan",
            NODES[0],
            &["sleep", "86400"],
            "",
        ))
        .expect("applied");
    space.group_ready("wan", LIMIT).expect("key servers");
    cluster
        .rolled_out(&space.name, "deployment/server", LIMIT)
        .expect("probes by HTTP, TCP and exec pass on protected pods");
    let client = space.pod_ready("client", LIMIT).expect("ready");
    let ask = |name: &str, count: &str| -> Value {
        let text = cluster
            .exec(
                &space.name,
                "client",
                "main",
                &["probe", "tcp-get", name, count],
            )
            .expect("the probe runs");
        serde_json::from_str(&text).expect("JSON")
    };
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect([client]);
    let protect_servers = || {
        let pods = cluster
            .items(&["-n", &space.name, "pods", "-l", "app=server"])
            .expect("pods");
        watch.protect(pods.iter().filter_map(|pod| ip(pod).ok()));
        pods
    };
    protect_servers();
    // The client's Service translation rules and DNS lag slightly behind the endpoints, so poll.
    for name in ["server:80", "direct:8080"] {
        Cluster::wait_for(&format!("{name} to respond"), LIMIT, || {
            let answer = ask(name, "1");
            Ok((answer["failed"] == 0).then_some(()))
        })
        .expect("translated or resolved");
    }

    let steady = ask("server:80", "500");
    println!("three endpoints: {steady}");
    assert_eq!(steady["failed"], 0, "{steady}");
    let direct = ask("direct:8080", "50");
    assert_eq!(direct["failed"], 0, "a headless name: {direct}");

    let changing = std::thread::scope(|scope| {
        let asking = scope.spawn(|| ask("server:80", "1000"));
        for replicas in ["1", "4"] {
            std::thread::sleep(Duration::from_secs(1));
            space
                .kubectl(&[
                    "scale",
                    "deployment",
                    "server",
                    &format!("--replicas={replicas}"),
                ])
                .expect("scaled");
            cluster
                .rolled_out(&space.name, "deployment/server", LIMIT)
                .expect("scaled");
            protect_servers();
        }
        let pods = protect_servers();
        // Skip pods that are still terminating after the scale-down.
        let mut staying = pods
            .iter()
            .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
        let victim = staying.next().expect("a server")["metadata"]["name"]
            .as_str()
            .expect("a name");
        space
            .kubectl(&["delete", "pod", victim, "--grace-period=0", "--force"])
            .expect("killed");
        asking.join().expect("no panic")
    });
    println!("while endpoints go 3, 1, 4 and one is killed: {changing}");
    let failed = changing["failed"].as_u64().expect("a count");
    assert!(
        failed <= 10,
        "more requests failed than the killed pod accounts for: {changing}"
    );
    cluster
        .rolled_out(&space.name, "deployment/server", LIMIT)
        .expect("the Deployment recovers");
    // Poll again until the client's Service translation rules match the new endpoints.
    Cluster::wait_for("every request to succeed again", LIMIT, || {
        let after = ask("server:80", "200");
        anyhow::ensure!(after["failed"] == 0, "{after}");
        Ok(Some(()))
    })
    .expect("answered");

    let resolved = cluster
        .exec(
            &space.name,
            "client",
            "main",
            &["probe", "resolve", "server"],
        )
        .expect("names are resolved");
    assert!(resolved.contains("10."), "{resolved}");
    let seen = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", seen.esp, seen.clear);
    assert!(seen.esp > 1000, "{seen:?}");
    assert_eq!(seen.clear, 0, "{seen:?}");
}

/// Returns the manifest of a pod that belongs to no group.
fn stranger() -> String {
    member_pod("stranger", "nobody", NODES[0], &["sleep", "86400"], "")
}

/// Returns the manifests of an etcd pod with a gRPC readiness probe and a headless Service. The DNS
/// name resolves only while the pod is ready.
fn database() -> String {
    let command = [
        "etcd",
        "--data-dir=/tmp/etcd",
        "--listen-client-urls=http://0.0.0.0:2379",
        "--advertise-client-urls=http://database:2379",
        "--listen-peer-urls=http://127.0.0.1:2380",
    ];
    member_pod(
        "database",
        "wan",
        NODES[1],
        &command,
        "readinessProbe: { grpc: { port: 2379 }, periodSeconds: 1, timeoutSeconds: 10 }\n",
    ) + "---
apiVersion: v1
kind: Service
metadata: { name: database }
spec:
  clusterIP: None
  selector: { app: database }
  ports: [{ port: 2379 }]
"
}

/// A shell script that writes 100 etcd keys and counts them.
const WRITE_AND_COUNT: &str = "for i in $(seq 100); do etcdctl put entry$i $i >/dev/null || exit 1; done; etcdctl get --prefix entry --keys-only | grep -c entry";

#[test]
#[ignore = "needs a cluster"]
fn a_database_behind_a_headless_name_is_probed_by_grpc_and_names_are_resolved_as_before() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-database").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    space.apply(&database()).expect("applied");
    space.apply(&stranger()).expect("applied");
    space
        .apply(&member_pod(
            "client",
            "wan",
            NODES[0],
            &["sleep", "86400"],
            "",
        ))
        .expect("applied");
    space.group_ready("wan", LIMIT).expect("key servers");
    let server = space
        .pod_ready("database", LIMIT)
        .expect("the gRPC readiness probe passes");
    let client = space.pod_ready("client", LIMIT).expect("ready");
    space.pod_ready("stranger", LIMIT).expect("ready");
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect([client, server]);
    let counted = cluster
        .exec(
            &space.name,
            "client",
            "main",
            &[
                "env",
                "ETCDCTL_ENDPOINTS=http://database:2379",
                "ETCDCTL_DIAL_TIMEOUT=60s",
                "ETCDCTL_COMMAND_TIMEOUT=60s",
                "sh",
                "-c",
                WRITE_AND_COUNT,
            ],
        )
        .expect("written and read");
    assert_eq!(counted.trim(), "100");
    let seen = watch.finish().expect("a complete capture");
    println!(
        "database: {} ESP packets, {} unencrypted",
        seen.esp, seen.clear
    );
    assert!(seen.esp > 400, "{seen:?}");
    assert_eq!(seen.clear, 0, "{seen:?}");
    for pod in ["stranger", "client"] {
        let text = cluster
            .exec(
                &space.name,
                pod,
                "main",
                &["probe", "resolve-rate", "database", "3"],
            )
            .expect("resolved");
        println!("{pod}: {}", text.trim());
        let rate: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(rate["failed"], 0, "{pod}: {rate}");
    }
}
