//! Creates a group with pre-shared keys and rotates the key, using the exact commands in
//! `docs/how-to/pre-shared-keys.md`.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use e2e::cluster::{Cluster, ClusterCapture, Namespace, group_manifest, member_pod};
use serde_json::Value;

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);
const PSK_GUIDE: &str = include_str!("../../../docs/how-to/pre-shared-keys.md");
/// Shell prelude for the guide's commands. It points `kubectl` at the test cluster and makes `scp`
/// a no-op, because there is no gateway.
const SHELL_PRELUDE: &str = "kubectl() { \"$KUBECTL\" \"$@\"; }\nscp() { :; }\n";

/// Returns the fenced `language` code blocks of a Markdown page, with `my-namespace` replaced by
/// the test's namespace.
pub(crate) fn code_blocks(page: &str, namespace: &Namespace<'_>, language: &str) -> Vec<String> {
    e2e::manual::code_blocks(page, language)
        .into_iter()
        .map(|(_, block)| block.replace("my-namespace", &namespace.name))
        .collect()
}

/// Runs shell commands from the guide, and asserts that they succeed.
fn run_shell(namespace: &Namespace<'_>, commands: &str) {
    let paths = &namespace.cluster.paths;
    let directory = tempfile::tempdir().expect("a directory");
    let output = Command::new("sh")
        .args(["-e", "-c", &format!("{SHELL_PRELUDE}{commands}")])
        .current_dir(directory.path())
        .env("KUBECTL", e2e_cluster::kubectl::kubectl_path(paths).expect("kubectl"))
        .env("KUBECONFIG", paths.kubeconfig())
        .output()
        .expect("a shell");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{commands}{stderr}");
}

/// Starts a member pod that runs a TCP server.
fn start_server(namespace: &Namespace<'_>, name: &str, node: &str) {
    let command = ["probe", "tcp-serve", "8080"];
    namespace.apply(&member_pod(name, "branches", node, &command, "")).expect("applied");
}

/// Sends 20 requests from the pod `from` to the address `to`, and asserts that all succeed.
fn assert_reachable(namespace: &Namespace<'_>, from: &str, to: IpAddr) {
    let to = format!("{to}:8080");
    let text = namespace
        .cluster
        .exec(&namespace.name, from, "main", &["probe", "tcp-get", &to, "20"])
        .expect("the probe runs");
    let result: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(result["failed"], 0, "{from}: {result}");
}

/// Rotates the key with the guide's commands, and waits until the key server has loaded the new
/// key.
fn replace_key(namespace: &Namespace<'_>, commands: &str) {
    let version = || -> anyhow::Result<Value> {
        let secret = namespace.json(&["secret", "branches-ks-ike"])?;
        Ok(secret["metadata"]["resourceVersion"].clone())
    };
    let before = version().expect("the key server's Secret");
    run_shell(namespace, commands);
    Cluster::wait_for("the operator to copy the key to the key server's Secret", TIMEOUT, || {
        Ok((version()? != before).then_some(()))
    })
    .expect("the key is copied");
    // Annotate the pod so that the kubelet refreshes its Secret volumes immediately instead of
    // after about a minute.
    namespace.kubectl(&["annotate", "pod", "branches-ks-0", "e2e=another-key"]).expect("annotated");
    Cluster::wait_for("the key server to load the key", TIMEOUT, || {
        let log = namespace.kubectl(&["logs", "branches-ks-0"])?;
        let mut lines = log.lines();
        let loaded =
            lines.any(|line| line.contains("new credentials loaded") && line.contains("ike"));
        Ok(loaded.then_some(()))
    })
    .expect("the key is loaded");
}

#[test]
#[ignore = "needs a cluster"]
fn pods_register_with_pre_shared_key_before_and_after_rotation() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-pre-shared-keys").expect("a namespace");
    let commands = code_blocks(PSK_GUIDE, &namespace, "sh");
    let [create, replace] = commands.as_slice() else {
        panic!("expected two shell blocks in the guide: {commands:?}");
    };
    run_shell(&namespace, create);
    // One key server is enough here.
    let branches = code_blocks(PSK_GUIDE, &namespace, "yaml")
        .concat()
        .replace("keyServers: {}", "keyServers: { replicas: 1 }");
    let plain = group_manifest("branches", 1);
    let (_, others) = plain.split_once("---\n").expect("more than a group");
    namespace.apply(&format!("{branches}---\n{others}")).expect("applied");
    start_server(&namespace, "left", NODES[0]);
    start_server(&namespace, "right", NODES[1]);
    let [left, right] =
        ["left", "right"].map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members([left, right]);
    assert_reachable(&namespace, "left", right);

    replace_key(&namespace, replace);
    start_server(&namespace, "late", NODES[0]);
    let late = namespace.wait_for_pod_ready("late", TIMEOUT).expect("ready");
    watch.add_members([late]);
    assert_reachable(&namespace, "late", right);
    let captured = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
    assert!(captured.esp > 100, "{captured:?}");
    assert_eq!(captured.plaintext, 0, "{captured:?}");
}
