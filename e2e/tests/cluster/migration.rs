//! Tests migrating a plaintext network to encryption in batches while applications keep sending
//! traffic.

use std::net::IpAddr;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, PacketCounts, PodNetns, group_manifest, member_pod,
};
use serde_json::Value;

use crate::command_line::Plugin;
use crate::load::{self, Load};
use crate::{NODES, gateway};

const TIMEOUT: Duration = Duration::from_secs(400);
/// Names of the GroupMembers. The pods of each GroupMember migrate together.
const BATCHES: [&str; 3] = ["first", "second", "third"];
/// Pod names with their batches. Only the first batch has several pods, because ten pods would
/// overload the test machines.
const PODS: [(&str, &str); 5] = [
    ("first-0", "first"),
    ("first-1", "first"),
    ("first-2", "first"),
    ("second-0", "second"),
    ("third-0", "third"),
];
/// Maximum duration of the UDP streams, in seconds. The test stops them when the migration is done.
const MAX_STREAM_SECONDS: &str = "3600";

fn pods_in_batch(batch: &str) -> impl Iterator<Item = &'static str> {
    PODS.into_iter().filter(move |(_, pod_batch)| *pod_batch == batch).map(|(pod, _)| pod)
}

/// Returns the GroupMember manifest for one batch.
fn batch_manifest(name: &str, direction: &str) -> String {
    format!(
        "---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: {{ name: {name} }}
spec:
  groupRef: {{ name: wan }}
  direction: {direction}
  podSelector: {{ matchLabels: {{ app.kubernetes.io/part-of: {name} }} }}
"
    )
}

/// Returns the manifest of a `ReceiveOnly` group with its rule but without a GroupMember.
fn receive_only_group() -> String {
    let text = group_manifest("wan", 1);
    let member = text.rfind("---").expect("a GroupMember at the end");
    let head = text.get(..member).expect("a text");
    head.replace("identity: Hostname\n", "identity: Hostname\n  direction: ReceiveOnly\n")
}

/// The access list action that a member reports when it requires encryption.
const ACTION_ENCRYPT: &str = "encrypt";
const ACTION_INBOUND_OPTIONAL: &str = "encrypt, accept clear";

/// Waits until the member in `pod` applies `action` to the group's traffic.
fn wait_for_action(namespace: &Namespace<'_>, pod: &str, action: &str) {
    Cluster::wait_for(&format!("{pod} to {action}"), TIMEOUT, || {
        let state = namespace.member_state(pod)?;
        let mut entries = state["accessList"].as_array().into_iter().flatten();
        let is_applied =
            entries.any(|entry| entry["origin"] != "local" && entry["action"] == action);
        Ok(is_applied.then_some(()))
    })
    .expect("the member applies the action");
}

/// Returns the number of packets that the member in `pod` has encrypted and sent.
fn packets_sent(namespace: &Namespace<'_>, pod: &str) -> u64 {
    let state = namespace.member_state(pod).expect("its state");
    state["packets"]["sent"].as_u64().expect("a count")
}

/// Waits until the batch's GroupMember has `direction` and its up-to-date status reports all pods
/// as healthy.
fn wait_for_batch_status(namespace: &Namespace<'_>, name: &str, direction: &str) {
    let all = pods_in_batch(name).count();
    let summary = format!("{all}/{all}");
    Cluster::wait_for(&format!("{name} to be shown as {direction}"), TIMEOUT, || {
        let member = namespace.json(&["groupmember", name])?;
        let current = member["status"]["observedGeneration"] == member["metadata"]["generation"];
        let all_ready = member["status"]["pods"]["summary"] == summary;
        Ok((current && all_ready && member["spec"]["direction"] == direction).then_some(()))
    })
    .expect("shown");
}

/// A guard that stops the pods' UDP streams when dropped. Without it, a failed test would hang
/// waiting for the streams.
struct StopStreamsOnDrop<'a>(&'a Namespace<'a>);

impl Drop for StopStreamsOnDrop<'_> {
    fn drop(&mut self) {
        let cluster = self.0.cluster;
        let name = &self.0.name;
        for (pod, _) in PODS {
            if let Err(error) = cluster.exec(name, pod, "main", &["touch", "/tmp/enough"]) {
                eprintln!("failed to stop the stream in {pod}: {error:#}");
            }
        }
    }
}

/// Captures traffic between `addresses` until `is_done` returns true. Returns the ESP and plaintext
/// packet counts.
fn capture_until(
    cluster: &Cluster,
    addresses: &[IpAddr],
    is_done: impl Fn(&PacketCounts) -> bool,
) -> (u64, u64) {
    let watch = ClusterCapture::start(cluster, &*NODES).expect("captures");
    watch.add_members(addresses.iter().copied());
    Cluster::wait_for("packets to pass", TIMEOUT, || {
        let captured = watch.counts();
        anyhow::ensure!(is_done(&captured), "{captured:?}");
        Ok(Some(()))
    })
    .expect("passed");
    let captured = watch.finish().expect("a complete capture");
    (captured.esp, captured.plaintext)
}

/// Migrates all batches to encryption and then the first batch back to plaintext, while traffic
/// flows.
fn migrate_and_roll_back(cluster: &Cluster, namespace: &Namespace<'_>, addresses: &[IpAddr]) {
    let patch = |kind: &str, name: &str, direction: &str| {
        let patch = format!("{{\"spec\":{{\"direction\":\"{direction}\"}}}}");
        namespace.kubectl(&["patch", kind, name, "--type=merge", "-p", &patch]).expect("patched");
    };
    for (number, name) in BATCHES.iter().enumerate() {
        for pod in pods_in_batch(name) {
            assert_eq!(packets_sent(namespace, pod), 0, "{pod} does not encrypt yet");
        }
        patch("groupmember", name, "InboundOptional");
        // This batch now encrypts. Later batches still send plaintext, and every member accepts
        // both.
        let others_send_plaintext = number + 1 < BATCHES.len();
        let (esp, plaintext) = capture_until(cluster, addresses, |captured| {
            let plaintext = captured.plaintext > 50 || !others_send_plaintext;
            captured.esp > 50
                && plaintext
                && pods_in_batch(name).all(|pod| packets_sent(namespace, pod) > 100)
        });
        println!("{} of 3 batches: {esp} ESP, {plaintext} unencrypted", number + 1);
        // The GroupMember statuses show the progress of the migration.
        wait_for_batch_status(namespace, name, "InboundOptional");
        for later in BATCHES.iter().skip(number + 1) {
            for pod in pods_in_batch(later) {
                assert_eq!(packets_sent(namespace, pod), 0, "{pod} sends unencrypted");
            }
            wait_for_batch_status(namespace, later, "Inherit");
        }
    }
    // All members now encrypt, so they can stop accepting plaintext in any order.
    for name in BATCHES {
        patch("groupmember", name, "Bidirectional");
    }
    for (pod, _) in PODS {
        wait_for_action(namespace, pod, ACTION_ENCRYPT);
    }
    patch("getvpngroup", "wan", "Bidirectional");
    let sent_before = PODS.map(|(pod, _)| packets_sent(namespace, pod));
    let (esp, plaintext) = capture_until(cluster, addresses, |captured| {
        let mut pods = PODS.into_iter().zip(sent_before);
        captured.esp > 1_000
            && pods.all(|((pod, _), sent_before)| packets_sent(namespace, pod) > sent_before + 200)
    });
    println!("all: {esp} ESP, {plaintext} unencrypted");
    assert_eq!(plaintext, 0, "unencrypted protected traffic");
    // Roll back. Once all members accept plaintext again, the first batch stops encrypting.
    for name in BATCHES {
        patch("groupmember", name, "InboundOptional");
    }
    for (pod, _) in PODS {
        wait_for_action(namespace, pod, ACTION_INBOUND_OPTIONAL);
    }
    patch("groupmember", BATCHES[0], "InboundOnly");
    let (esp, plaintext) =
        capture_until(cluster, addresses, |captured| captured.plaintext > 50 && captured.esp > 50);
    println!("one batch back: {esp} ESP, {plaintext} unencrypted");
}

#[test]
#[ignore = "needs a cluster"]
fn operator_migrates_gateway_and_pod_under_cidr_rule() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-migration-site").expect("a namespace");
    let migration = "identity: Hostname\n  migration: { holdSeconds: 3600 }\n  traffic: { activationDelaySeconds: 2 }\n";
    namespace.apply(gateway::GATEWAY_MANIFEST).expect("applied");
    namespace
        .apply(&group_manifest("wan", 1).replace("identity: Hostname\n", migration))
        .expect("applied");
    let wait_for = |kind: &str, message: &str| {
        Cluster::wait_for(message, TIMEOUT, || {
            let path = format!("jsonpath={{.status.conditions[?(@.type=='{kind}')].message}}");
            let found = namespace.kubectl(&["get", "getvpngroup", "wan", "-o", &path])?;
            anyhow::ensure!(found.contains(message), "{found}");
            Ok(Some(()))
        })
        .expect("reached");
    };
    let patch = |spec: &str| {
        let patch = format!("{{\"spec\":{spec}}}");
        namespace
            .kubectl(&["patch", "getvpngroup", "wan", "--type=merge", "-p", &patch])
            .expect("patched");
    };
    wait_for("Ready", "InboundOnly: GroupMembers are not registered: `e2e-migration-site/edge`");
    patch(r#"{"migration":{"mode":"Paused"}}"#);
    namespace.apply(&member_pod("web", "wan", NODES[1], &["sleep", "3600"], "")).expect("applied");
    let files = tempfile::tempdir().expect("a directory");
    Plugin::new(&namespace).run_until_ok(&[
        "member",
        "certificate",
        "edge",
        "--directory",
        &files.path().display().to_string(),
    ]);
    gateway::start(&namespace, files.path());
    let addresses =
        ["machine", "web"].map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
    let [machine, web] = ["machine", "web"]
        .map(|pod| PodNetns::attach(&cluster, &namespace.name, pod).expect("its network"));
    load::serve(&web);
    let mut load = Load::default();
    load.add_persistent_client(&machine, (addresses[1], load::PORT).into(), false);
    load.add_reconnecting_client(&machine, (addresses[1], load::PORT).into());
    let is_encrypted = || {
        let (esp, plaintext) =
            capture_until(&cluster, &addresses, |captured| captured.esp + captured.plaintext > 20);
        assert!(esp == 0 || plaintext == 0, "{esp} encrypted, {plaintext} unencrypted");
        esp > 0
    };
    wait_for("Paused", "Paused");
    assert!(!is_encrypted());
    patch(r#"{"migration":{"mode":"Automatic"}}"#);
    wait_for("Migrated", "InboundOptional: watching");
    wait_for_action(&namespace, "web", ACTION_INBOUND_OPTIONAL);
    assert!(is_encrypted());
    patch(r#"{"migration":{"holdSeconds":1}}"#);
    wait_for("Migrated", "members are at Bidirectional");
    wait_for_action(&namespace, "web", ACTION_ENCRYPT);
    patch(r#"{"direction":"ReceiveOnly"}"#);
    wait_for("Migrated", "members are at InboundOnly");
    assert!(!is_encrypted());
    load.check("migration and rollback");
    let drops = &namespace.member_state("web").expect("its state")["guard"]["drops"];
    assert_eq!(drops["clear_inbound"], 0, "{drops}");
}

mod alone {
    use super::*;

    // GET VPN rows 180, 191, 192
    #[test]
    #[ignore = "needs a cluster"]
    fn migrates_to_encryption_in_batches_and_back_without_packet_loss() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-migration").expect("a namespace");
        let mut text = receive_only_group();
        for name in BATCHES {
            text += &batch_manifest(name, "Inherit");
        }
        namespace.apply(&text).expect("applied");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
        for (number, (name, batch)) in PODS.iter().enumerate() {
            let pod =
                member_pod(name, batch, NODES[number % 2], &["probe", "udp-serve", "9000"], "");
            namespace.apply(&pod).expect("applied");
        }
        let addresses =
            PODS.map(|(pod, _)| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
        let results: Vec<Value> = std::thread::scope(|scope| {
            let streams: Vec<_> = PODS
                .iter()
                .enumerate()
                .map(|(number, (pod, _))| {
                    let to = format!("{}:9000", addresses[(number + 1) % PODS.len()]);
                    let cluster = &cluster;
                    let namespace = &namespace;
                    scope.spawn(move || {
                        let command = ["probe", "udp-stream", &to, "100", MAX_STREAM_SECONDS];
                        let text =
                            cluster.exec(&namespace.name, pod, "main", &command).expect("a stream");
                        serde_json::from_str(&text).expect("JSON")
                    })
                })
                .collect();
            let stop_streams = StopStreamsOnDrop(&namespace);
            migrate_and_roll_back(&cluster, &namespace, &addresses);
            drop(stop_streams);
            streams.into_iter().map(|stream| stream.join().expect("no panic")).collect()
        });
        for ((pod, _), result) in PODS.iter().zip(&results) {
            println!("{pod}: {result}");
            assert_eq!(result["lost"], 0, "{pod}: {result}");
        }
    }
}
