//! Checks that private keys appear only in the documented Secrets.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, find_pod_pid, group_manifest, member_pod,
};
use serde_json::Value;

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Collects strings that must not leak from a list of Secrets: PEM private keys without their
/// header lines, and volume sealing keys.
fn secret_strings(list: &[Value]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for secret in list {
        for (entry, value) in secret["data"].as_object().into_iter().flatten() {
            let text = value.as_str().unwrap_or_default();
            let private = entry.ends_with(".key") || entry == "key.pem" || entry.starts_with("key");
            if private && text.len() > 40 {
                found.insert(text.to_owned());
                if let Ok(bytes) = serde_json::from_value::<k8s_openapi::ByteString>(value.clone())
                {
                    let plain = String::from_utf8_lossy(&bytes.0).into_owned();
                    found.extend(
                        plain
                            .lines()
                            .filter(|line| line.len() >= 40 && !line.starts_with("-----"))
                            .map(str::to_owned),
                    );
                }
            }
        }
    }
    found
}

#[test]
#[ignore = "needs a cluster"]
fn keys_appear_only_in_documented_secrets() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-secrets").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    namespace
        .apply(&member_pod("left", "wan", NODES[0], &["sleep", "86400"], ""))
        .expect("applied");
    namespace.wait_for_pod_ready("left", TIMEOUT).expect("ready");

    // The operator issues the reader certificate only after the key servers report that they
    // support the reader role.
    let list_secrets = || cluster.items(&["-n", &namespace.name, "secrets"]);
    let group_secrets = Cluster::wait_for("the reader certificate", TIMEOUT, || {
        let group_secrets = list_secrets()?;
        let mut names = group_secrets.iter().map(|secret| &secret["metadata"]["name"]);
        Ok(names.any(|name| name == "wan-reader").then_some(group_secrets))
    })
    .expect("secrets");
    let names: BTreeSet<&str> =
        group_secrets.iter().filter_map(|secret| secret["metadata"]["name"].as_str()).collect();
    let documented = ["wan-admin", "wan-ks-ike", "wan-ks-sealing", "wan-ks-tls", "wan-reader"];
    assert_eq!(names, documented.into_iter().collect());
    let operator_secrets = cluster.items(&["-n", OPERATOR_NAMESPACE, "secrets"]).expect("secrets");
    let mut keys = secret_strings(&group_secrets);
    keys.extend(secret_strings(&operator_secrets));
    assert!(keys.len() > 6, "too few keys to search for: {}", keys.len());

    let mut texts: Vec<(String, String)> = Vec::new();
    let mut text = |source: &str, arguments: &[&str]| {
        texts.push((source.to_owned(), cluster.kubectl(arguments).expect("read")));
    };
    let ns = namespace.name.as_str();
    text(
        "resources",
        &["-n", ns, "get", "getvpngroups,securityassociations,groupmembers", "-o", "yaml"],
    );
    text(
        "objects",
        &["-n", ns, "get", "pods,statefulsets,configmaps,services,networkpolicies", "-o", "yaml"],
    );
    text("events", &["-n", ns, "get", "events", "-o", "yaml"]);
    text("key server's log", &["-n", ns, "logs", "wan-ks-0"]);
    text("sidecar's log", &["-n", ns, "logs", "left", "-c", "getvpn"]);
    text(
        "operator's log",
        &[
            "-n",
            OPERATOR_NAMESPACE,
            "logs",
            "-l",
            "app.kubernetes.io/component=operator",
            "--tail=-1",
        ],
    );
    text(
        "operator",
        &["-n", OPERATOR_NAMESPACE, "get", "deployments,configmaps,leases", "-o", "yaml"],
    );
    for (pod, binary) in [("wan-ks-0", "keyserver"), ("left", "gm-sidecar")] {
        let object = namespace.json(&["pod", pod]).expect("a pod");
        let pid = find_pod_pid(&object, Some(binary)).expect("its process");
        for file in ["environ", "cmdline"] {
            let bytes = fs::read(format!("/proc/{pid}/{file}")).expect("readable");
            texts.push((
                format!("{file} of {binary}"),
                String::from_utf8_lossy(&bytes).into_owned(),
            ));
        }
    }
    for (source, text) in &texts {
        assert!(!text.is_empty(), "{source}");
        for key in &keys {
            assert!(!text.contains(key.as_str()), "a key is in {source}");
        }
        for marker in ["PRIVATE KEY", "eyJhbGciOi"] {
            assert!(!text.contains(marker), "`{marker}` is in {source}");
        }
    }
    println!("searched for {} secrets in {} outputs", keys.len(), texts.len());
}
