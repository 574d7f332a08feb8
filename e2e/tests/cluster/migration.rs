//! Tests migrating a plaintext network to encryption in batches while applications keep sending
//! traffic.

use std::net::IpAddr;
use std::time::Duration;

use e2e::cluster::{Cluster, ClusterWatch, Namespace, PodNetwork, Seen, group, member_pod};
use serde_json::Value;

use crate::command_line::Plugin;
use crate::load::{self, Load};
use crate::{NODES, gateway};

const LIMIT: Duration = Duration::from_secs(400);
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
const TALK_SECONDS: &str = "3600";

fn pods_of(batch: &str) -> impl Iterator<Item = &'static str> {
    PODS.into_iter()
        .filter(move |(_, of)| *of == batch)
        .map(|(pod, _)| pod)
}

/// Returns the GroupMember manifest for one batch.
fn batch(name: &str, direction: &str) -> String {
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
fn receiving_group() -> String {
    let text = group("wan", 1);
    let member = text.rfind("---").expect("a GroupMember at the end");
    let head = text.get(..member).expect("a text");
    head.replace(
        "identity: Hostname\n",
        "identity: Hostname\n  direction: ReceiveOnly\n",
    )
}

/// The access list action that a member reports when it requires encryption.
const ENCRYPTED: &str = "encrypt";
const OPTIONAL: &str = "encrypt, accept clear";

/// Waits until the member in `pod` applies `action` to the group's traffic.
fn enforces(space: &Namespace<'_>, pod: &str, wanted: &str) {
    Cluster::wait_for(&format!("{pod} to {wanted}"), LIMIT, || {
        let state = space.member_state(pod)?;
        let mut entries = state["accessList"].as_array().into_iter().flatten();
        let groups = entries.any(|entry| entry["origin"] != "local" && entry["action"] == wanted);
        Ok(groups.then_some(()))
    })
    .expect("the member applies the action");
}

/// Returns the number of packets that the member in `pod` has encrypted and sent.
fn sent(space: &Namespace<'_>, pod: &str) -> u64 {
    let state = space.member_state(pod).expect("its state");
    state["packets"]["sent"].as_u64().expect("a count")
}

/// Waits until the batch's GroupMember has `direction` and its up-to-date status reports all pods
/// as healthy.
fn shown(space: &Namespace<'_>, name: &str, direction: &str) {
    let all = pods_of(name).count();
    let summary = format!("{all}/{all}");
    Cluster::wait_for(&format!("{name} to be shown as {direction}"), LIMIT, || {
        let member = space.json(&["groupmember", name])?;
        let current = member["status"]["observedGeneration"] == member["metadata"]["generation"];
        let whole = member["status"]["pods"]["summary"] == summary;
        Ok((current && whole && member["spec"]["direction"] == direction).then_some(()))
    })
    .expect("shown");
}

/// A guard that stops the pods' UDP streams when dropped. Without it, a failed test would hang
/// waiting for the streams.
struct Talk<'a>(&'a Namespace<'a>);

impl Drop for Talk<'_> {
    fn drop(&mut self) {
        let (cluster, name) = (self.0.cluster, &self.0.name);
        for (pod, _) in PODS {
            if let Err(error) = cluster.exec(name, pod, "main", &["touch", "/tmp/enough"]) {
                eprintln!("failed to stop the stream in {pod}: {error:#}");
            }
        }
    }
}

/// Captures traffic between `addresses` until `is_done` returns true. Returns the ESP and plaintext
/// packet counts.
fn look(cluster: &Cluster, addresses: &[IpAddr], enough: impl Fn(&Seen) -> bool) -> (u64, u64) {
    let watch = ClusterWatch::start(cluster, &*NODES).expect("captures");
    watch.protect(addresses.iter().copied());
    Cluster::wait_for("packets to pass", LIMIT, || {
        let seen = watch.so_far();
        anyhow::ensure!(enough(&seen), "{seen:?}");
        Ok(Some(()))
    })
    .expect("passed");
    let seen = watch.finish().expect("a complete capture");
    (seen.esp, seen.clear)
}

// GET VPN rows 180, 191, 192
#[test]
#[ignore = "needs a cluster"]
fn a_clear_network_is_encrypted_batch_by_batch_and_back_without_a_lost_packet() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-migration").expect("a namespace");
    let mut text = receiving_group();
    for name in BATCHES {
        text += &batch(name, "Inherit");
    }
    space.apply(&text).expect("applied");
    space.group_ready("wan", LIMIT).expect("key servers");
    for (number, (name, batch)) in PODS.iter().enumerate() {
        let pod = member_pod(
            name,
            batch,
            NODES[number % 2],
            &["probe", "udp-serve", "9000"],
            "",
        );
        space.apply(&pod).expect("applied");
    }
    let addresses = PODS.map(|(pod, _)| space.pod_ready(pod, LIMIT).expect("ready"));
    let results: Vec<Value> = std::thread::scope(|scope| {
        let talking: Vec<_> = PODS
            .iter()
            .enumerate()
            .map(|(number, (pod, _))| {
                let to = format!("{}:9000", addresses[(number + 1) % PODS.len()]);
                let (cluster, space) = (&cluster, &space);
                scope.spawn(move || {
                    let words = ["probe", "udp-stream", &to, "100", TALK_SECONDS];
                    let text = cluster
                        .exec(&space.name, pod, "main", &words)
                        .expect("a stream");
                    serde_json::from_str(&text).expect("JSON")
                })
            })
            .collect();
        let talk = Talk(&space);
        walk(&cluster, &space, &addresses);
        drop(talk);
        talking
            .into_iter()
            .map(|one| one.join().expect("no panic"))
            .collect()
    });
    for ((pod, _), result) in PODS.iter().zip(&results) {
        println!("{pod}: {result}");
        assert_eq!(result["lost"], 0, "{pod}: {result}");
    }
}

/// Migrates all batches to encryption and then the first batch back to plaintext, while traffic
/// flows.
fn walk(cluster: &Cluster, space: &Namespace<'_>, addresses: &[IpAddr]) {
    let patch = |kind: &str, name: &str, direction: &str| {
        let patch = format!("{{\"spec\":{{\"direction\":\"{direction}\"}}}}");
        space
            .kubectl(&["patch", kind, name, "--type=merge", "-p", &patch])
            .expect("patched");
    };
    for (number, name) in BATCHES.iter().enumerate() {
        for pod in pods_of(name) {
            assert_eq!(sent(space, pod), 0, "{pod} does not encrypt yet");
        }
        patch("groupmember", name, "InboundOptional");
        // This batch now encrypts. Later batches still send plaintext, and every member accepts
        // both.
        let others_send_clear = number + 1 < BATCHES.len();
        let (esp, clear) = look(cluster, addresses, |seen| {
            let clear = seen.clear > 50 || !others_send_clear;
            seen.esp > 50 && clear && pods_of(name).all(|pod| sent(space, pod) > 100)
        });
        println!(
            "{} of 3 batches: {esp} ESP, {clear} unencrypted",
            number + 1
        );
        // The GroupMember statuses show the progress of the migration.
        shown(space, name, "InboundOptional");
        for later in BATCHES.iter().skip(number + 1) {
            for pod in pods_of(later) {
                assert_eq!(sent(space, pod), 0, "{pod} sends unencrypted");
            }
            shown(space, later, "Inherit");
        }
    }
    // All members now encrypt, so they can stop accepting plaintext in any order.
    for name in BATCHES {
        patch("groupmember", name, "Bidirectional");
    }
    for (pod, _) in PODS {
        enforces(space, pod, ENCRYPTED);
    }
    patch("getvpngroup", "wan", "Bidirectional");
    let from = PODS.map(|(pod, _)| sent(space, pod));
    let (esp, clear) = look(cluster, addresses, |seen| {
        let mut pods = PODS.into_iter().zip(from);
        seen.esp > 1_000 && pods.all(|((pod, _), from)| sent(space, pod) > from + 200)
    });
    println!("all: {esp} ESP, {clear} unencrypted");
    assert_eq!(clear, 0, "unencrypted protected traffic");
    // Roll back. Once all members accept plaintext again, the first batch stops encrypting.
    for name in BATCHES {
        patch("groupmember", name, "InboundOptional");
    }
    for (pod, _) in PODS {
        enforces(space, pod, OPTIONAL);
    }
    patch("groupmember", BATCHES[0], "InboundOnly");
    let (esp, clear) = look(cluster, addresses, |seen| seen.clear > 50 && seen.esp > 50);
    println!("one batch back: {esp} ESP, {clear} unencrypted");
}

#[test]
#[ignore = "needs a cluster"]
fn the_operator_takes_a_gateway_and_a_pod_through_the_steps_of_a_rule_with_networks() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-migration-site").expect("a namespace");
    let migration = "identity: Hostname\n  migration: { holdSeconds: 3600 }\n  traffic: { activationDelaySeconds: 2 }\n";
    space.apply(gateway::GATEWAY).expect("applied");
    space
        .apply(&group("wan", 1).replace("identity: Hostname\n", migration))
        .expect("applied");
    let wait_for = |kind: &str, message: &str| {
        Cluster::wait_for(message, LIMIT, || {
            let path = format!("jsonpath={{.status.conditions[?(@.type=='{kind}')].message}}");
            let found = space.kubectl(&["get", "getvpngroup", "wan", "-o", &path])?;
            anyhow::ensure!(found.contains(message), "{found}");
            Ok(Some(()))
        })
        .expect("reached");
    };
    let patch = |spec: &str| {
        let patch = format!("{{\"spec\":{spec}}}");
        space
            .kubectl(&["patch", "getvpngroup", "wan", "--type=merge", "-p", &patch])
            .expect("patched");
    };
    wait_for(
        "Ready",
        "InboundOnly: GroupMembers are not registered: `e2e-migration-site/edge`",
    );
    patch(r#"{"migration":{"mode":"Paused"}}"#);
    space
        .apply(&member_pod("web", "wan", NODES[1], &["sleep", "3600"], ""))
        .expect("applied");
    let files = tempfile::tempdir().expect("a directory");
    Plugin::new(&space).succeeds(&[
        "member",
        "certificate",
        "edge",
        "--directory",
        &files.path().display().to_string(),
    ]);
    gateway::start(&space, files.path());
    let addresses = ["machine", "web"].map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
    let [machine, web] = ["machine", "web"]
        .map(|pod| PodNetwork::of(&cluster, &space.name, pod).expect("its network"));
    load::serve(&web);
    let mut load = Load::default();
    load.keep_open(&machine, (addresses[1], load::PORT).into(), false);
    load.reconnect(&machine, (addresses[1], load::PORT).into());
    let is_encrypted = || {
        let (esp, clear) = look(&cluster, &addresses, |seen| seen.esp + seen.clear > 20);
        assert!(
            esp == 0 || clear == 0,
            "{esp} encrypted, {clear} unencrypted"
        );
        esp > 0
    };
    wait_for("Paused", "Paused");
    assert!(!is_encrypted());
    patch(r#"{"migration":{"mode":"Automatic"}}"#);
    wait_for("Migrated", "InboundOptional: watching");
    enforces(&space, "web", OPTIONAL);
    assert!(is_encrypted());
    patch(r#"{"migration":{"holdSeconds":1}}"#);
    wait_for("Migrated", "members are at Bidirectional");
    enforces(&space, "web", ENCRYPTED);
    patch(r#"{"direction":"ReceiveOnly"}"#);
    wait_for("Migrated", "members are at InboundOnly");
    assert!(!is_encrypted());
    load.check("migration and rollback");
    let drops = &space.member_state("web").expect("its state")["guard"]["drops"];
    assert_eq!(drops["clear_inbound"], 0, "{drops}");
}
