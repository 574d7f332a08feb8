//! Tests scaling, upgrading and losing key servers while traffic flows.

use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterCapture, Namespace, PodNetns, group_manifest, member_pod};
use e2e::traffic::{Traffic, TrafficConfig};
use serde_json::Value;

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Waits until `replicas` key servers are ready and in the Raft cluster, and the group has finished
/// reconciling. Returns the elapsed time.
fn wait_until_settled(namespace: &Namespace<'_>, replicas: usize) -> Duration {
    let started = Instant::now();
    Cluster::wait_for(&format!("{replicas} key servers"), TIMEOUT, || {
        let object = namespace.json(&["getvpngroup", "wan"])?;
        let status = &object["status"];
        let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        let has_condition = |kind: &str| {
            conditions
                .iter()
                .any(|condition| condition["type"] == kind && condition["status"] == "True")
        };
        let peers = status["keyServers"]["peers"].as_array().map_or(0, Vec::len);
        let current = status["observedGeneration"] == object["metadata"]["generation"];
        let summary = format!("{replicas}/{replicas}");
        // The status may be stale and predate a pod deletion, so check the pods too.
        let pods = namespace.json(&["pods", "-l", "getvpn.dev/role=key-server"])?;
        let pods = pods["items"].as_array().cloned().unwrap_or_default();
        let ready = pods.iter().filter(|pod| is_ready(pod)).count();
        if current
            && (pods.len(), ready) == (replicas, replicas)
            && status["keyServers"]["summary"] == summary.as_str()
            && peers == replicas
            && has_condition("Ready")
            && !has_condition("Reconciling")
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
    started.elapsed()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    pod["metadata"]["deletionTimestamp"].is_null()
        && conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

fn scale(namespace: &Namespace<'_>, replicas: usize) -> Duration {
    namespace
        .kubectl(&["scale", "getvpngroup", "wan", &format!("--replicas={replicas}")])
        .expect("scaled");
    wait_until_settled(namespace, replicas)
}

/// Asserts that rekeying and scaling still work while the storage class rejects a volume expansion.
fn assert_rejected_expansion_blocks_nothing(namespace: &Namespace<'_>) {
    let reason = |status: &Value, kind: &str| -> Value {
        let conditions = status["conditions"].as_array();
        let found = conditions.into_iter().flatten().find(|condition| condition["type"] == kind);
        found.map_or(Value::Null, |condition| condition["reason"].clone())
    };
    let larger = r#"{"spec":{"keyServers":{"storage":{"size":"2Gi"}}}}"#;
    namespace
        .kubectl(&["patch", "getvpngroup", "wan", "--type=merge", "-p", larger])
        .expect("patched");
    // This value is too long to fit in the status field.
    let request = format!("getvpn.dev/rekey-requested-at={}", "soon".repeat(100));
    namespace.kubectl(&["annotate", "getvpngroup", "wan", &request]).expect("annotated");
    namespace.kubectl(&["scale", "getvpngroup", "wan", "--replicas=4"]).expect("scaled");
    Cluster::wait_for("a rekey and a fourth key server", TIMEOUT, || {
        let object = namespace.json(&["getvpngroup", "wan"])?;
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
fn volumes_expand_without_restarting_key_servers() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-volumes").expect("a namespace");
    let storage = "replicas: 1, storage: { size: 1Gi, className: getvpn-local-expandable }";
    namespace.apply(&group_manifest("wan", 1).replace("replicas: 1", storage)).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("one key server");
    let pod = || namespace.json(&["pod", "wan-ks-0"]).map(|pod| pod["metadata"]["uid"].clone());
    let before = pod().expect("the key server");
    let larger = r#"{"spec":{"keyServers":{"storage":{"size":"2Gi"}}}}"#;
    namespace
        .kubectl(&["patch", "getvpngroup", "wan", "--type=merge", "-p", larger])
        .expect("patched");
    Cluster::wait_for("2Gi", TIMEOUT, || {
        let claim = namespace.json(&["persistentvolumeclaim", "state-wan-ks-0"])?;
        let set = namespace.json(&["statefulset", "wan-ks"])?;
        let template = &set["spec"]["volumeClaimTemplates"][0]["spec"];
        let sizes = [
            &claim["status"]["capacity"]["storage"],
            &template["resources"]["requests"]["storage"],
        ];
        Ok(sizes.iter().all(|size| *size == "2Gi").then_some(()))
    })
    .expect("the claim and the claim template are expanded");
    // The operator recreated the StatefulSet, which must not restart the running pod.
    wait_until_settled(&namespace, 1);
    assert_eq!(pod().expect("the key server"), before);
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn key_servers_come_go_and_are_replaced_without_packet_loss_or_reregistration() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-key-servers").expect("a namespace");
        namespace.apply(&group_manifest("wan", 1)).expect("applied");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("one key server");
        for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
            namespace
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
        let left = namespace.wait_for_pod_ready("left", TIMEOUT).expect("ready");
        let right = namespace.wait_for_pod_ready("right", TIMEOUT).expect("ready");
        let networks = ["left", "right"]
            .map(|pod| PodNetns::attach(&cluster, &namespace.name, pod).expect("its network"));
        let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        watch.add_members([left, right]);
        let traffic = Traffic::start(&TrafficConfig {
            from: (networks[0].name.clone(), left),
            to: (networks[1].name.clone(), right),
            port: 7000,
            rate: 500,
            size: 200,
        })
        .expect("traffic");

        let up = scale(&namespace, 3);
        println!("1 to 3 key servers: {:.1} s", up.as_secs_f64());
        println!("3 to 5 key servers: {:.1} s", scale(&namespace, 5).as_secs_f64());
        println!("5 to 3 key servers: {:.1} s", scale(&namespace, 3).as_secs_f64());

        // Changing the pod template replaces every pod, with the primary last.
        let before = namespace.json(&["pods", "-l", "getvpn.dev/role=key-server"]).expect("pods");
        namespace
            .kubectl(&[
                "patch",
                "getvpngroup",
                "wan",
                "--type=merge",
                "-p",
                r#"{"spec":{"keyServers":{"resources":{"requests":{"cpu":"20m"}}}}}"#,
            ])
            .expect("patched");
        let started = Instant::now();
        let uids = |list: &serde_json::Value| -> Vec<String> {
            let items = list["items"].as_array().cloned().unwrap_or_default();
            items.iter().map(|pod| pod["metadata"]["uid"].to_string()).collect()
        };
        Cluster::wait_for("every key server to be replaced", TIMEOUT, || {
            let now = namespace.json(&["pods", "-l", "getvpn.dev/role=key-server"])?;
            let old = uids(&before);
            let same = uids(&now).iter().filter(|uid| old.contains(uid)).count();
            Ok((same == 0).then_some(()))
        })
        .expect("replaced");
        wait_until_settled(&namespace, 3);
        println!("all three replaced: {:.1} s", started.elapsed().as_secs_f64());

        // Delete a pod together with its volume and the Secret that the replacement pod needs.
        namespace.kubectl(&["delete", "secret", "wan-ks-tls"]).expect("deleted");
        namespace.kubectl(&["delete", "pvc", "state-wan-ks-1", "--wait=false"]).expect("deleted");
        namespace.kubectl(&["delete", "pod", "wan-ks-1", "--timeout=300s"]).expect("deleted");
        println!(
            "a volume and its pod lost: {:.1} s",
            wait_until_settled(&namespace, 3).as_secs_f64()
        );

        let report = traffic.stop().expect("a report");
        let captured = watch.finish().expect("a complete capture");
        println!("{report:?}; {} ESP, {} clear", captured.esp, captured.plaintext);
        assert_eq!(report.lost(), 0, "{report:?}");
        assert_eq!((captured.plaintext, captured.canary), (0, 0), "{captured:?}");
        for pod in ["left", "right"] {
            assert_eq!(namespace.registrations(pod).expect("its state"), 1, "{pod}");
        }
        assert_rejected_expansion_blocks_nothing(&namespace);
    }
}
