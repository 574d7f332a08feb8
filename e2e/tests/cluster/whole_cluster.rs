//! Tests the chart's `protect` values from the installation to a rollback. `cargo xtask test-upgrade`
//! runs this with the images of the latest release.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, delete_test_namespaces,
    member_pod,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::audit::cut_power;
use crate::command_line::Plugin;
use crate::load::{self, Load};
use crate::shared_group::wait_for_condition;
use crate::uninstallation::{chart_path, helm};

const TIMEOUT: Duration = Duration::from_secs(400);
const GUIDE: &str = include_str!("../../../docs/guide/protect.md");
/// The port of the servers that run in the pods themselves, and so survive a reboot.
const PORT: u16 = 8081;
const PROTECTED: &str = "groupmember/protected";

/// Applies a StatefulSet whose pod serves [`PORT`], and keeps calling the Service of `peer`.
fn apply_application(namespace: &Namespace<'_>, node: &str, peer: &str) {
    let script = format!(
        "probe tcp-serve {PORT} & while true; do timeout 2 wget -qO /dev/null http://web.{peer}:{PORT} && echo response; sleep 0.2; done"
    );
    let pod = member_pod("web", "application", node, &["sh", "-c", &script], "");
    let pod: Value = serde_saphyr::from_str(&pod).expect("a pod");
    let labels = &pod["metadata"]["labels"];
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "web" },
        "spec": {
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": pod["spec"] },
        },
    });
    let ports =
        [PORT, load::PORT].map(|port| json!({ "name": format!("tcp-{port}"), "port": port }));
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web" },
        "spec": { "selector": labels, "ports": ports },
    });
    namespace.apply(&format!("{set}\n---\n{service}")).expect("applied");
}

/// Waits until the application gets responses that it has not logged yet.
fn wait_for_responses(namespace: &Namespace<'_>) {
    let mut first = None;
    Cluster::wait_for(&format!("responses in {}", namespace.name), 2 * TIMEOUT, || {
        let count =
            namespace.kubectl(&["logs", "web-0", "-c", "main"])?.matches("response").count();
        let first = first.insert(first.unwrap_or(count).min(count));
        Ok((count >= *first + 5).then_some(()))
    })
    .expect("the application works");
}

/// Fails if any packet of the applications' port is readable on a link while `action` runs.
fn assert_encrypted_during(cluster: &Cluster, phase: &str, action: impl FnOnce(&ClusterCapture)) {
    // The applications are on different nodes, and this machine connects them. It outlasts a reboot.
    let capture = ClusterCapture::start(cluster, &["control"]).expect("captures");
    capture.expect_encrypted_port(PORT);
    action(&capture);
    let captured = capture.finish().expect("a complete capture");
    println!("{phase}: {captured:?}");
    assert!(captured.esp > 20 && captured.plaintext == 0, "{phase}: {captured:?}");
}

fn observe(capture: &ClusterCapture, namespaces: &[&Namespace<'_>]) {
    for namespace in namespaces {
        wait_for_responses(namespace);
        capture.add_members([namespace.wait_for_pod_ready("web-0", TIMEOUT).expect("ready")]);
    }
    namespaces.iter().copied().for_each(wait_for_responses);
}

fn wait_for_problem(cluster: &Cluster, namespace: &str, object: &str, texts: &[&str]) {
    Cluster::wait_for(&format!("a problem with {texts:?}"), TIMEOUT, || {
        let problems =
            cluster.json(&["-n", namespace, object])?["status"]["health"]["problems"].take();
        let mut all = problems.as_array().into_iter().flatten().map(Value::to_string);
        ensure!(all.any(|problem| texts.iter().all(|text| problem.contains(text))), "{problems}");
        Ok(Some(()))
    })
    .expect("reported");
}

fn injection_label(namespace: &Namespace<'_>) -> Value {
    let object = namespace.cluster.json(&["namespace", &namespace.name]).expect("a namespace");
    object["metadata"]["labels"]["getvpn.dev/injection"].clone()
}

fn change_values(cluster: &Cluster, values: &str) {
    let chart = chart_path("getvpn");
    helm(cluster, &["upgrade", "getvpn", &chart, "--reuse-values", "--wait", "--set", values])
        .expect("upgraded");
}

fn run(namespace: &Namespace<'_>, command: &str) -> (i32, String) {
    let arguments: Vec<_> = command.split(' ').collect();
    let (code, stdout, stderr) = Plugin::new(namespace).run(&arguments, None);
    println!("$ kubectl getvpn {command}\n{stdout}{stderr}");
    (code, stdout + &stderr)
}

fn uninstall(namespace: &Namespace<'_>) {
    let command =
        format!("uninstall --yes --delete-keys --operator-namespace {OPERATOR_NAMESPACE}");
    assert_eq!(run(namespace, &command).0, 0);
}

/// Runs the guide's `helm install`, with the test cluster's own values.
fn install(cluster: &Cluster) -> Result<String> {
    let command = GUIDE.split("```").find(|block| block.contains("helm install"));
    let words: Vec<_> = command.expect("a command").split_whitespace().collect();
    let chart = chart_path("getvpn");
    let mut arguments = vec!["install", "getvpn", &chart, "--create-namespace", "--wait"];
    arguments.extend(words.windows(2).filter(|pair| pair[0] == "--set").flatten());
    let own = e2e_cluster::CHART_VALUES.replace("nodeAgent.enabled=true,", "");
    helm(cluster, &[&arguments[..], &["--set", &own]].concat())
}

/// The earlier leader may still run when Helm returns.
fn check_minimum_from_the_start(cluster: &Cluster) {
    let namespace = Namespace::without_labels(cluster, "e2e-prompt").expect("a namespace");
    let first = Cluster::wait_for("its first status", TIMEOUT, || {
        let status = namespace.json(&[PROTECTED])?["status"].take();
        Ok((status["observedGeneration"] == 1).then_some(status))
    });
    assert_eq!(first.expect("a GroupMember")["outgoingPlaintext"], "AllowPublic");

    let pod = member_pod("on-host", "none", NODES[0], &["sleep", "86400"], "");
    namespace.apply(&(pod + "  hostNetwork: true\n")).expect("applied");
    namespace.wait_for_pod_ready("on-host", TIMEOUT).expect("ready");
    assert!(!run(&namespace, "diagnose").1.contains("NoSidecar"));
}

/// A webhook that appears later takes no namespace out, and its cycle names the exception.
fn check_later_webhook(namespace: &Namespace<'_>) {
    let cluster = namespace.cluster;
    let rule = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"] });
    let webhook = json!({
        "name": "policy.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": { "service": { "namespace": namespace.name, "name": "web" } }, "rules": [rule],
        "matchConditions": [{ "name": "never", "expression": "false" }],
    });
    let kind = "ValidatingWebhookConfiguration";
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
        "metadata": { "name": "e2e-policy" }, "webhooks": [webhook],
    });
    cluster.apply("default", &configuration.to_string()).expect("applied");
    let remedy = format!("add `{}` to the chart value `protect.except`", namespace.name);
    wait_for_problem(cluster, &namespace.name, PROTECTED, &["StartCycle", &remedy]);
    cluster.kubectl(&["delete", kind, "e2e-policy"]).expect("deleted");
    assert_eq!(injection_label(namespace), "protect");
}

fn check_ways_out(excepted: &Namespace<'_>, released: &Namespace<'_>) {
    let cluster = excepted.cluster;
    let unprotect = |namespace: &Namespace<'_>, flags: &str| {
        run(namespace, &format!("unprotect namespace {}{flags}", namespace.name))
    };
    let (code, output) = unprotect(excepted, "");
    assert!(code == 2 && output.contains("`protect.except`"));
    change_values(cluster, &format!("protect.except={{{}}}", excepted.name));
    wait_for_problem(cluster, &excepted.name, PROTECTED, &["NoLongerCovered", "unprotect"]);
    assert_eq!(injection_label(excepted), "protect");
    assert_eq!(unprotect(excepted, "").0, 0);
    assert_eq!(injection_label(excepted), Value::Null);

    assert_eq!(unprotect(released, " --now").0, 0);
    assert_eq!(unprotect(released, "").0, 0);
    let texts = ["NamespaceSkipped", &released.name, "injection=disabled"];
    wait_for_problem(cluster, OPERATOR_NAMESPACE, "getvpngroup/cluster", &texts);
}

#[test]
#[ignore = "needs an earlier release on a cluster: `cargo xtask test-upgrade` runs it"]
fn one_helm_install_encrypts_running_new_and_recreated_namespaces() {
    let cluster = &Cluster::connect_without_operator().expect("a cluster");
    delete_test_namespaces(cluster).expect("deleted");
    let [front, shop, driver, spare, other] =
        ["e2e-front", "e2e-shop", "e2e-driver", "e2e-spare", "e2e-other"]
            .map(|name| Namespace::without_labels(cluster, name).expect("a namespace"));
    uninstall(&front);
    apply_application(&front, NODES[0], &shop.name);
    apply_application(&shop, NODES[1], &front.name);
    let plain_pod = |name| member_pod(name, "none", NODES[0], &["sleep", "86400"], "");
    let volume = "  volumes: [{ name: cni, hostPath: { path: /var/lib/cni/net.d } }]\n";
    driver.apply(&(plain_pod("plugin") + volume)).expect("applied");
    [&front, &shop].into_iter().for_each(wait_for_responses);
    let [client, server] = [&front, &shop]
        .map(|namespace| PodNetns::attach(cluster, &namespace.name, "web-0").expect("a network"));
    load::serve(&server);
    let pod_address = shop.wait_for_pod_ready("web-0", TIMEOUT).expect("ready");
    let service = shop.json(&["service", "web"]).expect("a Service");
    let service_address = service["spec"]["clusterIP"].as_str().expect("an address").parse();
    let mut load = Load::default();
    for address in [pod_address, service_address.expect("an address")] {
        let to = SocketAddr::new(address, load::PORT);
        load.add_persistent_client(&client, to, false);
        load.add_persistent_client(&client, to, true);
        load.add_reconnecting_client(&client, to);
    }
    load.check("before the installation");

    println!("{}", install(cluster).expect("installed"));
    for namespace in [&front, &shop] {
        wait_for_condition(namespace, PROTECTED, "Migrated", r#""status":"True""#);
    }
    load.check("helm install");
    let texts = ["NamespaceSkipped", "`e2e-driver`", "network plugin", "protect.except"];
    wait_for_problem(cluster, OPERATOR_NAMESPACE, "getvpngroup/cluster", &texts);
    driver.kubectl(&["delete", "pod", "plugin"]).expect("deleted");
    driver.apply(&plain_pod("other")).expect("a skipped namespace is not blocked");

    let patch = r#"{"spec":{"migration":{"holdSeconds":3}}}"#;
    let patch =
        ["-n", OPERATOR_NAMESPACE, "patch", "getvpngroup/cluster", "--type=merge", "-p", patch];
    cluster.kubectl(&patch).expect("a shorter rehearsal");
    change_values(cluster, "protect.outgoingPlaintext=AllowPublic,protect.outsiders=Deny");
    check_minimum_from_the_start(cluster);
    for namespace in [&front, &shop] {
        wait_for_condition(namespace, PROTECTED, "PlaintextForbidden", r#""status":"True""#);
        wait_for_condition(namespace, PROTECTED, "Migrated", "Strict");
    }
    load.check("the group's minimum");
    drop((load, client, server));
    assert_eq!(injection_label(&driver), Value::Null, "it stays skipped without its driver");
    check_later_webhook(&front);
    check_ways_out(&spare, &other);

    let mut later = Vec::new();
    assert_encrypted_during(cluster, "a new and a recreated namespace", |capture| {
        for (name, peer) in [("e2e-new", "e2e-front"), ("e2e-shop", "e2e-front")] {
            let namespace = Namespace::without_labels(cluster, name).expect("a namespace");
            apply_application(&namespace, NODES[1], peer);
            later.push(namespace);
        }
        observe(capture, &[&later[0], &later[1], &front]);
    });
    let all = [&front, &later[0], &later[1]];
    assert_encrypted_during(cluster, "a power cut", |capture| {
        cut_power(cluster).expect("started");
        observe(capture, &all);
        for namespace in all {
            wait_for_condition(namespace, PROTECTED, "PlaintextForbidden", r#""status":"True""#);
        }
    });

    let sources = std::env::var("GETVPN_RELEASE_SOURCES").expect("the sources of a release");
    assert_encrypted_during(cluster, "a rollback", |capture| {
        let chart = format!("{sources}/charts/getvpn");
        let values = format!("--set={},defaultKeying=Pairs", e2e_cluster::CHART_VALUES);
        helm(cluster, &["upgrade", "getvpn", &chart, "--reset-values", &values, "--wait"])
            .expect("rolled back");
        for workload in ["deployment/getvpn-operator", "daemonset/getvpn-node-agent"] {
            cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT).expect("rolled out");
        }
        for namespace in all {
            namespace.kubectl(&["delete", "pod", "web-0"]).expect("deleted");
        }
        observe(capture, &all);
    });

    let chart = chart_path("getvpn");
    let values =
        format!("--set={},defaultKeying=Pairs,protect.all=true", e2e_cluster::CHART_VALUES);
    helm(cluster, &["upgrade", "getvpn", &chart, &values, "--wait"]).expect("upgraded again");
    uninstall(&front);
    let labelled = cluster.items(&["namespaces", "-l", "getvpn.dev/injection"]).expect("a list");
    assert_eq!(labelled, Vec::<Value>::new());
}
