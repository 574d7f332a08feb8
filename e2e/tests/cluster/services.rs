//! Tests of Services whose endpoints are members.

use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, TOOLS_IMAGE, group_manifest, member_pod, parse_pod_ip,
};
use serde_json::Value;

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns the manifests of HTTP servers with kubelet probes, a ClusterIP Service and a headless
/// Service.
///
/// The probes have long timeouts. A busy machine may not start a process within the default second,
/// and the kubelet would then restart the containers.
fn server_manifests(replicas: u8) -> String {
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
        image: {TOOLS_IMAGE}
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

/// Returns the manifest of a pod that belongs to no group.
fn outsider_pod() -> String {
    member_pod("stranger", "nobody", NODES[0], &["sleep", "86400"], "")
}

/// Returns the manifests of an etcd pod with a gRPC readiness probe and a headless Service. The DNS
/// name resolves only while the pod is ready.
fn database_manifests() -> String {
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
const WRITE_AND_COUNT_SCRIPT: &str = "for i in $(seq 100); do etcdctl put entry$i $i >/dev/null || exit 1; done; etcdctl get --prefix entry --keys-only | grep -c entry";

#[test]
#[ignore = "needs a cluster"]
fn headless_service_grpc_probe_and_dns_work_for_protected_database() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-database").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    namespace.apply(&database_manifests()).expect("applied");
    namespace.apply(&outsider_pod()).expect("applied");
    namespace
        .apply(&member_pod("client", "wan", NODES[0], &["sleep", "86400"], ""))
        .expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    let server =
        namespace.wait_for_pod_ready("database", TIMEOUT).expect("the gRPC readiness probe passes");
    let client = namespace.wait_for_pod_ready("client", TIMEOUT).expect("ready");
    namespace.wait_for_pod_ready("stranger", TIMEOUT).expect("ready");
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members([client, server]);
    let counted = cluster
        .exec(
            &namespace.name,
            "client",
            "main",
            &[
                "env",
                "ETCDCTL_ENDPOINTS=http://database:2379",
                "ETCDCTL_DIAL_TIMEOUT=60s",
                "ETCDCTL_COMMAND_TIMEOUT=60s",
                "sh",
                "-c",
                WRITE_AND_COUNT_SCRIPT,
            ],
        )
        .expect("written and read");
    assert_eq!(counted.trim(), "100");
    let captured = watch.finish().expect("a complete capture");
    println!("database: {} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
    assert!(captured.esp > 400, "{captured:?}");
    assert_eq!(captured.plaintext, 0, "{captured:?}");
    for pod in ["stranger", "client"] {
        let text = cluster
            .exec(&namespace.name, pod, "main", &["probe", "resolve-rate", "database", "3"])
            .expect("resolved");
        println!("{pod}: {}", text.trim());
        let rate: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(rate["failed"], 0, "{pod}: {rate}");
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn requests_through_a_service_are_encrypted_while_its_endpoints_change() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-services").expect("a namespace");
        namespace.apply(&group_manifest("wan", 1)).expect("applied");
        namespace.apply(&server_manifests(3)).expect("applied");
        namespace
            .apply(&member_pod("client", "wan", NODES[0], &["sleep", "86400"], ""))
            .expect("applied");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
        cluster
            .wait_for_rollout(&namespace.name, "deployment/server", TIMEOUT)
            .expect("probes by HTTP, TCP and exec pass on protected pods");
        let client = namespace.wait_for_pod_ready("client", TIMEOUT).expect("ready");
        let send_requests = |name: &str, count: &str| -> Value {
            let text = cluster
                .exec(&namespace.name, "client", "main", &["probe", "tcp-get", name, count])
                .expect("the probe runs");
            serde_json::from_str(&text).expect("JSON")
        };
        let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        watch.add_members([client]);
        let protect_servers = || {
            let pods =
                cluster.items(&["-n", &namespace.name, "pods", "-l", "app=server"]).expect("pods");
            watch.add_members(pods.iter().filter_map(|pod| parse_pod_ip(pod).ok()));
            pods
        };
        protect_servers();
        // The client's Service translation rules and DNS lag slightly behind the endpoints, so poll.
        for name in ["server:80", "direct:8080"] {
            Cluster::wait_for(&format!("{name} to respond"), TIMEOUT, || {
                let result = send_requests(name, "1");
                Ok((result["failed"] == 0).then_some(()))
            })
            .expect("translated or resolved");
        }

        let steady = send_requests("server:80", "500");
        println!("three endpoints: {steady}");
        assert_eq!(steady["failed"], 0, "{steady}");
        let direct = send_requests("direct:8080", "50");
        assert_eq!(direct["failed"], 0, "a headless name: {direct}");

        let scaling = std::thread::scope(|scope| {
            let client_thread = scope.spawn(|| send_requests("server:80", "1000"));
            for replicas in ["1", "4"] {
                std::thread::sleep(Duration::from_secs(1));
                namespace
                    .kubectl(&["scale", "deployment", "server", &format!("--replicas={replicas}")])
                    .expect("scaled");
                cluster
                    .wait_for_rollout(&namespace.name, "deployment/server", TIMEOUT)
                    .expect("scaled");
                protect_servers();
            }
            client_thread.join().expect("no panic")
        });
        assert_eq!(scaling["failed"], 0, "while endpoints go 3, 1, 4: {scaling}");

        let killing = std::thread::scope(|scope| {
            let client_thread = scope.spawn(|| send_requests("server:80", "500"));
            let pods = protect_servers();
            // Skip pods that are still terminating after the scale-down.
            let mut live_pods =
                pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
            let victim =
                live_pods.next().expect("a server")["metadata"]["name"].as_str().expect("a name");
            namespace
                .kubectl(&["delete", "pod", victim, "--grace-period=0", "--force"])
                .expect("killed");
            client_thread.join().expect("no panic")
        });
        println!("while one of four endpoints is killed: {killing}");
        let failed = killing["failed"].as_u64().expect("a count");
        assert!(failed <= 10, "more requests failed than the killed pod accounts for: {killing}");
        cluster
            .wait_for_rollout(&namespace.name, "deployment/server", TIMEOUT)
            .expect("the Deployment recovers");
        // Poll again until the client's Service translation rules match the new endpoints.
        Cluster::wait_for("every request to succeed again", TIMEOUT, || {
            let after = send_requests("server:80", "200");
            anyhow::ensure!(after["failed"] == 0, "{after}");
            Ok(Some(()))
        })
        .expect("answered");

        let resolved = cluster
            .exec(&namespace.name, "client", "main", &["probe", "resolve", "server"])
            .expect("names are resolved");
        assert!(resolved.contains("10."), "{resolved}");
        let captured = watch.finish().expect("a complete capture");
        println!("{} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
        assert!(captured.esp > 1000, "{captured:?}");
        assert_eq!(captured.plaintext, 0, "{captured:?}");
    }
}
