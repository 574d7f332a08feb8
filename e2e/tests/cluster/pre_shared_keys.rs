//! Creates a group with pre-shared keys and rotates the key, using the exact commands in
//! `docs/how-to/pre-shared-keys.md`.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use e2e::cluster::{Cluster, ClusterWatch, Namespace, group, member_pod};
use serde_json::Value;

use crate::NODES;

const LIMIT: Duration = Duration::from_secs(400);
const PAGE: &str = include_str!("../../../docs/how-to/pre-shared-keys.md");
/// Shell prelude for the guide's commands. It points `kubectl` at the test cluster and makes `scp`
/// a no-op, because there is no gateway.
const SHELL: &str = "kubectl() { \"$KUBECTL\" \"$@\"; }\nscp() { :; }\n";

/// Returns the fenced `language` code blocks of a Markdown page, with `my-namespace` replaced by
/// the test's namespace.
pub(crate) fn blocks(page: &str, space: &Namespace<'_>, language: &str) -> Vec<String> {
    let opening = format!("```{language}\n");
    page.split(opening.as_str())
        .skip(1)
        .filter_map(|rest| rest.split_once("```"))
        .map(|(block, _)| block.replace("my-namespace", &space.name))
        .collect()
}

/// Runs shell commands from the guide, and asserts that they succeed.
fn run(space: &Namespace<'_>, commands: &str) {
    let place = &space.cluster.place;
    let directory = tempfile::tempdir().expect("a directory");
    let output = Command::new("sh")
        .args(["-e", "-c", &format!("{SHELL}{commands}")])
        .current_dir(directory.path())
        .env(
            "KUBECTL",
            e2e_cluster::kubectl::program(place).expect("kubectl"),
        )
        .env("KUBECONFIG", place.kubeconfig())
        .output()
        .expect("a shell");
    let complained = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{commands}{complained}");
}

/// Starts a member pod that runs a TCP server.
fn start(space: &Namespace<'_>, name: &str, node: &str) {
    let command = ["probe", "tcp-serve", "8080"];
    space
        .apply(&member_pod(name, "branches", node, &command, ""))
        .expect("applied");
}

/// Sends 20 requests from the pod `from` to the address `to`, and asserts that all succeed.
fn ask(space: &Namespace<'_>, from: &str, to: IpAddr) {
    let to = format!("{to}:8080");
    let text = space
        .cluster
        .exec(&space.name, from, "main", &["probe", "tcp-get", &to, "20"])
        .expect("the probe runs");
    let answers: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(answers["failed"], 0, "{from}: {answers}");
}

/// Rotates the key with the guide's commands, and waits until the key server has loaded the new
/// key.
fn replace_key(space: &Namespace<'_>, commands: &str) {
    let version = || -> anyhow::Result<Value> {
        let secret = space.json(&["secret", "branches-ks-ike"])?;
        Ok(secret["metadata"]["resourceVersion"].clone())
    };
    let before = version().expect("the key server's Secret");
    run(space, commands);
    Cluster::wait_for(
        "the operator to copy the key to the key server's Secret",
        LIMIT,
        || Ok((version()? != before).then_some(())),
    )
    .expect("the key is copied");
    // Annotate the pod so that the kubelet refreshes its Secret volumes immediately instead of
    // after about a minute.
    space
        .kubectl(&["annotate", "pod", "branches-ks-0", "e2e=another-key"])
        .expect("annotated");
    Cluster::wait_for("the key server to load the key", LIMIT, || {
        let log = space.kubectl(&["logs", "branches-ks-0"])?;
        let mut lines = log.lines();
        let taken =
            lines.any(|line| line.contains("new credentials loaded") && line.contains("ike"));
        Ok(taken.then_some(()))
    })
    .expect("the key is loaded");
}

#[test]
#[ignore = "needs a cluster"]
fn pods_register_with_the_key_they_share_and_new_ones_with_the_key_that_replaced_it() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-pre-shared-keys").expect("a namespace");
    let commands = blocks(PAGE, &space, "sh");
    let [make, replace] = commands.as_slice() else {
        panic!("expected two shell blocks in the guide: {commands:?}");
    };
    run(&space, make);
    // One key server is enough here.
    let branches = blocks(PAGE, &space, "yaml")
        .concat()
        .replace("keyServers: {}", "keyServers: { replicas: 1 }");
    let plain = group("branches", 1);
    let (_, others) = plain.split_once("---\n").expect("more than a group");
    space
        .apply(&format!("{branches}---\n{others}"))
        .expect("applied");
    start(&space, "left", NODES[0]);
    start(&space, "right", NODES[1]);
    let [left, right] = ["left", "right"].map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect([left, right]);
    ask(&space, "left", right);

    replace_key(&space, replace);
    start(&space, "late", NODES[0]);
    let late = space.pod_ready("late", LIMIT).expect("ready");
    watch.protect([late]);
    ask(&space, "late", right);
    let seen = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", seen.esp, seen.clear);
    assert!(seen.esp > 100, "{seen:?}");
    assert_eq!(seen.clear, 0, "{seen:?}");
}
