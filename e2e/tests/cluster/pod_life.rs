//! Tests the lifecycle of protected pods: init containers, ephemeral containers, Job completion and
//! deletion.

use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, Namespace, TOOLS_IMAGE, group_manifest, member_pod};

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);

#[test]
#[ignore = "needs a cluster"]
fn sidecar_supports_jobs_init_and_ephemeral_containers_and_fast_deletion() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-pod-life").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    namespace
        .apply(&member_pod("server", "wan", NODES[0], &["probe", "tcp-serve", "8080"], ""))
        .expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    let server = namespace.wait_for_pod_ready("server", TIMEOUT).expect("ready");

    // The Job's init container connects to a member, which only succeeds if its traffic is already
    // encrypted.
    namespace
        .apply(&format!(
            "apiVersion: batch/v1
kind: Job
metadata: {{ name: once }}
spec:
  backoffLimit: 0
  template:
    metadata: {{ labels: {{ app.kubernetes.io/part-of: wan }} }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      initContainers:
      - {{ name: first, image: {TOOLS_IMAGE}, command: [probe, tcp-get, '{server}:8080', '3'] }}
      containers:
      - {{ name: main, image: {TOOLS_IMAGE}, command: [probe, tcp-get, '{server}:8080', '3'] }}
"
        ))
        .expect("applied");
    namespace
        .kubectl(&["wait", "--for=condition=Complete", "job/once", "--timeout=400s"])
        .expect("the Job completes with its sidecar");
    for container in ["first", "main"] {
        let log = namespace.kubectl(&["logs", "job/once", "-c", container]).expect("a log");
        assert!(log.contains("\"failed\":0"), "{container}: {log}");
    }

    namespace
        .kubectl(&[
            "debug",
            "server",
            "--image",
            TOOLS_IMAGE,
            "--container=debug",
            "--image-pull-policy=IfNotPresent",
            "--",
            "sleep",
            "60",
        ])
        .expect("an ephemeral container");
    Cluster::wait_for("the ephemeral container", TIMEOUT, || {
        cluster.exec(&namespace.name, "server", "debug", &["true"]).map(Some)
    })
    .expect("the ephemeral container runs");

    namespace
        .kubectl(&["delete", "pod", "server", "--timeout=120s"])
        .expect("nothing holds up the deletion");
    // The pod registered too long ago to deregister by itself, so the operator removes it from the
    // key servers.
    Cluster::wait_for("terminated pods to leave the group", TIMEOUT, || {
        let object = namespace.json(&["getvpngroup", "wan"])?;
        let registered = object["status"]["members"]["registered"].as_u64();
        Ok((registered == Some(0)).then_some(()))
    })
    .expect("no member is registered");

    let count = if std::env::var_os("GETVPN_FULL").is_some() { 30 } else { 12 };
    let start_time = Instant::now();
    for number in 0..count {
        let node = NODES[number % NODES.len()];
        namespace
            .apply(&member_pod(&format!("storm-{number}"), "wan", node, &["sleep", "86400"], ""))
            .expect("applied");
    }
    namespace
        .kubectl(&[
            "wait",
            "--for=condition=Ready",
            "pod",
            "-l",
            "app.kubernetes.io/part-of=wan",
            "--field-selector=status.phase!=Succeeded",
            "--timeout=400s",
        ])
        .expect("all are ready");
    println!("{count} pods at once: all ready after {:.1} s", start_time.elapsed().as_secs_f64());
    Cluster::wait_for("all to be registered", TIMEOUT, || {
        let object = namespace.json(&["getvpngroup", "wan"])?;
        let registered = object["status"]["members"]["registered"].as_u64().unwrap_or(0);
        Ok((registered >= count as u64).then_some(()))
    })
    .expect("registered");
}

#[test]
#[ignore = "needs a cluster"]
fn pod_waiting_for_key_servers_gets_event_and_starts_automatically() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-waiting").expect("a namespace");
    // Keep the key servers unschedulable with a node selector that no node matches yet.
    let label = "getvpn.dev/e2e-waiting";
    let group = group_manifest("wan", 1).replace(
        "replicas: 1 }",
        &format!("replicas: 1, placement: {{ nodeSelector: {{ {label}: \"yes\" }} }} }}"),
    );
    namespace.apply(&group).expect("applied");
    namespace
        .apply(&member_pod("client", "wan", NODES[0], &["sleep", "86400"], ""))
        .expect("applied");
    let event = Cluster::wait_for("an Event on the pod", TIMEOUT, || {
        let events = namespace.json(&[
            "events",
            "--field-selector=involvedObject.kind=Pod,involvedObject.name=client,reason=NotRegistered",
        ])?;
        Ok(events["items"]
            .as_array()
            .and_then(|all| all.first().cloned()))
    })
    .expect("the pod has a NotRegistered Event");
    let message = event["message"].as_str().expect("a message");
    println!("{message}");
    assert_eq!(event["type"], "Warning");
    assert!(message.contains("no keys for group 100 yet: KeyServerUnreachable"), "{message}");
    let label_node = |change: &str| {
        cluster.kubectl(&["label", "node", NODES[0], "--overwrite", change]).expect("labelled")
    };
    label_node(&format!("{label}=yes"));
    let started = namespace.wait_for_pod_ready("client", TIMEOUT);
    label_node(&format!("{label}-"));
    started.expect("the pod starts once a key server runs");
}
