//! Tests scaling, upgrading and losing key servers while traffic flows.

use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterWatch, Namespace, PodNetwork, group, member_pod};
use e2e::traffic::{Plan, Traffic};
use serde_json::Value;

use crate::NODES;

const LIMIT: Duration = Duration::from_secs(400);

/// Waits until `replicas` key servers are ready and in the Raft cluster, and the group has finished
/// reconciling. Returns the elapsed time.
fn settled(space: &Namespace<'_>, replicas: usize) -> Duration {
    let begun = Instant::now();
    Cluster::wait_for(&format!("{replicas} key servers"), LIMIT, || {
        let object = space.json(&["getvpngroup", "wan"])?;
        let status = &object["status"];
        let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        let holds = |kind: &str| {
            conditions
                .iter()
                .any(|one| one["type"] == kind && one["status"] == "True")
        };
        let peers = status["keyServers"]["peers"].as_array().map_or(0, Vec::len);
        let current = status["observedGeneration"] == object["metadata"]["generation"];
        let summary = format!("{replicas}/{replicas}");
        // The status may be stale and predate a pod deletion, so check the pods too.
        let pods = space.json(&["pods", "-l", "getvpn.dev/role=key-server"])?;
        let pods = pods["items"].as_array().cloned().unwrap_or_default();
        let ready = pods.iter().filter(|pod| is_ready(pod)).count();
        if current
            && (pods.len(), ready) == (replicas, replicas)
            && status["keyServers"]["summary"] == summary.as_str()
            && peers == replicas
            && holds("Ready")
            && !holds("Reconciling")
        {
            return Ok(Some(()));
        }
        anyhow::bail!(
            "{} with {peers} peers, {ready} pods of {} ready; {conditions:?}",
            status["keyServers"]["summary"],
            pods.len()
        )
    })
    .unwrap_or_else(|error| panic!("{error:#}"));
    begun.elapsed()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    pod["metadata"]["deletionTimestamp"].is_null()
        && conditions.any(|one| one["type"] == "Ready" && one["status"] == "True")
}

fn scale(space: &Namespace<'_>, replicas: usize) -> Duration {
    space
        .kubectl(&[
            "scale",
            "getvpngroup",
            "wan",
            &format!("--replicas={replicas}"),
        ])
        .expect("scaled");
    settled(space, replicas)
}

/// Asserts that rekeying and scaling still work while the storage class rejects a volume expansion.
fn volumes_that_cannot_grow(space: &Namespace<'_>) {
    let reason = |status: &Value, kind: &str| -> Value {
        let conditions = status["conditions"].as_array();
        let found = conditions
            .into_iter()
            .flatten()
            .find(|one| one["type"] == kind);
        found.map_or(Value::Null, |one| one["reason"].clone())
    };
    let larger = r#"{"spec":{"keyServers":{"storage":{"size":"2Gi"}}}}"#;
    space
        .kubectl(&["patch", "getvpngroup", "wan", "--type=merge", "-p", larger])
        .expect("patched");
    // This value is too long to fit in the status field.
    let request = format!("getvpn.dev/rekey-requested-at={}", "soon".repeat(100));
    space
        .kubectl(&["annotate", "getvpngroup", "wan", &request])
        .expect("annotated");
    space
        .kubectl(&["scale", "getvpngroup", "wan", "--replicas=4"])
        .expect("scaled");
    Cluster::wait_for("a rekey and a fourth key server", LIMIT, || {
        let object = space.json(&["getvpngroup", "wan"])?;
        let status = &object["status"];
        // A brief loss of quorum is just an election. Only a lasting loss fails the test.
        let done = reason(status, "KeyServersAvailable") != "QuorumLost"
            && reason(status, "Stalled") == "StorageRejected"
            && status["lastHandledRekeyRequest"].is_string()
            && status["keyServers"]["summary"] == "4/4";
        if !done {
            anyhow::bail!("{status}");
        }
        Ok(Some(()))
    })
    .expect("done");
}

#[test]
#[ignore = "needs a cluster"]
fn key_servers_come_go_and_are_replaced_while_no_packet_is_lost_and_nobody_registers_again() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-key-servers").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    space.group_ready("wan", LIMIT).expect("one key server");
    for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
        space
            .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
            .expect("applied");
    }
    let left = space.pod_ready("left", LIMIT).expect("ready");
    let right = space.pod_ready("right", LIMIT).expect("ready");
    let networks = ["left", "right"]
        .map(|pod| PodNetwork::of(&cluster, &space.name, pod).expect("its network"));
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect([left, right]);
    let traffic = Traffic::start(&Plan {
        from: (networks[0].name.clone(), left),
        to: (networks[1].name.clone(), right),
        port: 7000,
        rate: 500,
        size: 200,
    })
    .expect("traffic");

    let up = scale(&space, 3);
    println!("1 to 3 key servers: {:.1} s", up.as_secs_f64());
    println!(
        "3 to 5 key servers: {:.1} s",
        scale(&space, 5).as_secs_f64()
    );
    println!(
        "5 to 3 key servers: {:.1} s",
        scale(&space, 3).as_secs_f64()
    );

    // Changing the pod template replaces every pod, with the primary last.
    let before = space
        .json(&["pods", "-l", "getvpn.dev/role=key-server"])
        .expect("pods");
    space
        .kubectl(&[
            "patch",
            "getvpngroup",
            "wan",
            "--type=merge",
            "-p",
            r#"{"spec":{"keyServers":{"resources":{"requests":{"cpu":"20m"}}}}}"#,
        ])
        .expect("patched");
    let begun = Instant::now();
    let uids = |list: &serde_json::Value| -> Vec<String> {
        let items = list["items"].as_array().cloned().unwrap_or_default();
        items
            .iter()
            .map(|pod| pod["metadata"]["uid"].to_string())
            .collect()
    };
    Cluster::wait_for("every key server to be replaced", LIMIT, || {
        let now = space.json(&["pods", "-l", "getvpn.dev/role=key-server"])?;
        let old = uids(&before);
        let same = uids(&now).iter().filter(|uid| old.contains(uid)).count();
        Ok((same == 0).then_some(()))
    })
    .expect("replaced");
    settled(&space, 3);
    println!("all three replaced: {:.1} s", begun.elapsed().as_secs_f64());

    // Delete a pod together with its volume and the Secret that the replacement pod needs.
    space
        .kubectl(&["delete", "secret", "wan-ks-tls"])
        .expect("deleted");
    space
        .kubectl(&["delete", "pvc", "state-wan-ks-1", "--wait=false"])
        .expect("deleted");
    space
        .kubectl(&["delete", "pod", "wan-ks-1", "--timeout=300s"])
        .expect("deleted");
    println!(
        "a volume and its pod lost: {:.1} s",
        settled(&space, 3).as_secs_f64()
    );

    let report = traffic.stop().expect("a report");
    let seen = watch.finish().expect("a complete capture");
    println!("{report:?}; {} ESP, {} clear", seen.esp, seen.clear);
    assert_eq!(report.lost(), 0, "{report:?}");
    assert_eq!((seen.clear, seen.canary), (0, 0), "{seen:?}");
    for pod in ["left", "right"] {
        assert_eq!(space.registrations(pod).expect("its state"), 1, "{pod}");
    }
    volumes_that_cannot_grow(&space);
}

#[test]
#[ignore = "needs a cluster"]
fn volumes_grow_around_key_servers_that_run() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-volumes").expect("a namespace");
    let storage = "replicas: 1, storage: { size: 1Gi, className: getvpn-local-expandable }";
    space
        .apply(&group("wan", 1).replace("replicas: 1", storage))
        .expect("applied");
    space.group_ready("wan", LIMIT).expect("one key server");
    let pod = || {
        space
            .json(&["pod", "wan-ks-0"])
            .map(|pod| pod["metadata"]["uid"].clone())
    };
    let before = pod().expect("the key server");
    let larger = r#"{"spec":{"keyServers":{"storage":{"size":"2Gi"}}}}"#;
    space
        .kubectl(&["patch", "getvpngroup", "wan", "--type=merge", "-p", larger])
        .expect("patched");
    Cluster::wait_for("2Gi", LIMIT, || {
        let claim = space.json(&["persistentvolumeclaim", "state-wan-ks-0"])?;
        let set = space.json(&["statefulset", "wan-ks"])?;
        let template = &set["spec"]["volumeClaimTemplates"][0]["spec"];
        let sizes = [
            &claim["status"]["capacity"]["storage"],
            &template["resources"]["requests"]["storage"],
        ];
        Ok(sizes.iter().all(|size| *size == "2Gi").then_some(()))
    })
    .expect("the claim and the claim template are expanded");
    // The operator recreated the StatefulSet, which must not restart the running pod.
    settled(&space, 1);
    assert_eq!(pod().expect("the key server"), before);
}
