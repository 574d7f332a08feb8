//! Tests installing, upgrading and uninstalling getvpn with Helm and Kustomize, and the guards
//! against removing what pods depend on. The uninstallation runs last, because the other tests need
//! getvpn installed.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use e2e::cluster::quickstart::{EXAMPLE_WITH_GROUP, Quickstart};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, TOOLS_IMAGE,
    delete_test_namespaces, group_manifest, member_pod,
};
use e2e::traffic::{Traffic, TrafficConfig};
use serde_json::json;

use crate::NODES;
use crate::command_line::Plugin;
use crate::node_members::{
    add_node_group_member, group_label_for_node, ping, wait_for_registered_pods,
};
use crate::shared_group::wait_for_condition;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Cluster-scoped resource kinds that an installation creates.
const CLUSTER_SCOPED_KINDS: &str = "customresourcedefinitions,mutatingwebhookconfigurations,validatingwebhookconfigurations,\
validatingadmissionpolicies,validatingadmissionpolicybindings,clusterroles,clusterrolebindings";

pub(crate) fn chart_path(path: &str) -> String {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../charts").join(path).display().to_string()
}

pub(crate) fn helm(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let output = Command::new(e2e_cluster::kubectl::helm_path(&cluster.paths)?)
        .arg("--kubeconfig")
        .arg(cluster.paths.kubeconfig())
        .args(["--namespace", OPERATOR_NAMESPACE])
        .args(arguments)
        .stderr(Stdio::piped())
        .output()
        .context("helm")?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("helm {}: {}", arguments.join(" "), stderr.trim());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Lists getvpn's cluster-scoped objects, including the operator's namespace.
fn cluster_leftovers(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for kinds in [CLUSTER_SCOPED_KINDS, "namespaces"] {
        let names = cluster.kubectl(&["get", kinds, "-o", "name"]);
        let names = names.expect("a list");
        found.extend(
            names
                .lines()
                // Skip the RBAC objects of the test cluster itself, which are prefixed with its
                // name.
                .filter(|name| name.contains("getvpn") && !name.contains("/getvpn-cluster:"))
                .map(str::to_owned),
        );
    }
    found
}

/// Lists getvpn's files and labels on the nodes, except the CNI binary, which has to stay.
fn node_leftovers(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for node in *NODES {
        let root = PathBuf::from(format!(
            "/proc/{}/root",
            cluster.find_process("init", node).expect("a process").pid
        ));
        for directory in ["var/lib/cni/net.d", "run/getvpn/node"] {
            let entries = std::fs::read_dir(root.join(directory)).expect("a directory");
            let paths = entries.flatten().map(|it| it.path().display().to_string());
            found.extend(paths.filter(|path| path.contains("getvpn")));
        }
        let metadata = &cluster.json(&["node", node]).expect("a node")["metadata"];
        for field in ["labels", "annotations"] {
            let keys = metadata[field].as_object().into_iter().flatten().map(|(key, _)| key);
            found.extend(keys.filter(|key| key.contains("getvpn")).cloned());
        }
    }
    found
}

/// Asserts that pods still start in a namespace with the injection label after getvpn is
/// uninstalled.
fn assert_pods_start(namespace: &Namespace<'_>) {
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: free}}, spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: main, image: {TOOLS_IMAGE}, command: [sleep, \"600\"]}}]}}}}"
    );
    namespace.apply(&pod).expect("the pod is admitted");
    namespace.wait_for_pod_ready("free", TIMEOUT).expect("started");
    namespace.kubectl(&["delete", "pod", "free"]).expect("deleted");
}

/// Starts pods, reinstalls getvpn, and asserts that the pods join even though getvpn's CNI plugin
/// never ran for them.
fn assert_preexisting_pods_join(cluster: &Cluster, namespace: &Namespace<'_>) {
    for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
        let pod = member_pod(pod, "late", node, &["sleep", "86400"], "");
        namespace.apply(&pod).expect("applied");
    }
    let addresses =
        ["left", "right"].map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
    crate::manual::follow_pages_from_installation_to_node_mode(cluster);
    let objects = group_manifest("late", 1) + "  placement: Node\n";
    namespace.apply(&objects).expect("applied");
    crate::roles::check_group_namespaces(namespace);
    namespace.wait_for_group_ready("late", TIMEOUT).expect("served");
    wait_for_registered_pods(namespace, "late", 2);
    let try_ping = || ping(namespace, "left", addresses[1]).map(Some);
    Cluster::wait_for("both to have keys", TIMEOUT, try_ping).expect("members");
    let watch = ClusterCapture::start(cluster, &*NODES).expect("captures");
    watch.add_members(addresses);
    try_ping().expect("ping succeeds");
    let captured = watch.finish().expect("a complete capture");
    assert!(captured.esp > 0 && captured.plaintext == 0, "{captured:?}");
}

/// Installs getvpn with Kustomize on a clean cluster, checks it, and uninstalls it again.
fn check_kustomize_install(cluster: &Cluster, namespace: &Namespace<'_>) {
    let base = chart_path("kustomize/base");
    let apply = ["apply", "--server-side", "-k", &base];
    cluster.kubectl(&apply).expect("applied");
    cluster
        .wait_for_rollout(OPERATOR_NAMESPACE, "deployment/getvpn-operator", TIMEOUT)
        .expect("the operator runs");
    let quickstart = Quickstart::prepare(cluster, EXAMPLE_WITH_GROUP).expect("prepared");
    quickstart.apply().expect("the example runs");
    let captured = quickstart.capture().expect("a capture");
    assert!(captured.esp > 20 && captured.plaintext == 0, "{captured:?}");
    let difference =
        cluster.kubectl(&["diff", "--server-side", "-k", &base]).expect("no difference");
    assert_eq!(difference, "");
    // The group is refused until the API server's admission cache shows its namespace's deletion.
    Cluster::wait_for("the deletion", TIMEOUT, || quickstart.delete().map(Some)).expect("deleted");
    cluster
        .kubectl(&["delete", "-k", &base, "--ignore-not-found", "--timeout=300s"])
        .expect("removed");
    assert_eq!(cluster_leftovers(cluster), Vec::<String>::new());
    assert_pods_start(namespace);
}

/// Deletes the operator's namespace with its Helm release, as Flux can, which leaves the webhooks.
fn check_failed_removal(cluster: &Cluster, namespace: &Namespace<'_>) {
    let chart = chart_path("getvpn");
    let values = "--set=global.imagesOnNodes=true";
    helm(cluster, &["install", "getvpn", &chart, values, "--create-namespace", "--wait"])
        .expect("installed");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
    let label =
        ["label", "namespace", &namespace.name, "getvpn.dev/injection=enabled", "--overwrite"];
    cluster.kubectl(&label).expect("labelled");
    let delete = ["delete", "namespace", OPERATOR_NAMESPACE, "--timeout=300s"];
    cluster.kubectl(&delete).expect("deleted");

    let uninstall =
        ["uninstall", "--delete-keys", "--yes", "--operator-namespace", OPERATOR_NAMESPACE];
    let (code, stdout, stderr) = Plugin::new(namespace).run(&uninstall, None);
    assert_eq!(code, 0, "{stdout}{stderr}");
    assert_eq!(cluster_leftovers(cluster), Vec::<String>::new());
    assert_pods_start(namespace);
    cluster.kubectl(&label).expect("labelled");
}

/// Creates the group `wan` in `keys`, and a pod in `namespace` whose member runs on its node.
fn start_node_member(keys: &Namespace<'_>, namespace: &Namespace<'_>) {
    let objects = group_manifest("wan", 1)
        .replace("  identity:", "  allowedNamespaces: { from: All }\n  identity:");
    let (group, member) = objects.rsplit_once("---").expect("several objects");
    keys.apply(group).expect("applied");
    let reference = format!("groupRef: {{ namespace: {},", keys.name);
    let member = member.replace("groupRef: {", &reference) + "  placement: Node\n";
    namespace.apply(&member).expect("applied");
    keys.wait_for_group_ready("wan", TIMEOUT).expect("served");
    let pod = member_pod("member", "wan", NODES[0], &["sleep", "86400"], "");
    namespace.apply(&pod).expect("applied");
    wait_for_registered_pods(namespace, "wan", 1);
}

#[test]
#[ignore = "needs a cluster"]
fn a_deleted_group_serves_its_pods_until_its_namespace_is_deleted() {
    let cluster = Cluster::connect().expect("a cluster");
    let [keys, users] = ["e2e-in-use-keys", "e2e-in-use-pods"]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    start_node_member(&keys, &users);
    let find_key_server = || {
        let pod = keys.json(&["pod", "wan-ks-0"]).expect("a key server");
        json!([pod["metadata"]["uid"], pod["metadata"]["deletionTimestamp"]])
    };
    let key_server = find_key_server();
    keys.kubectl(&["delete", "getvpngroup", "wan", "--cascade=foreground", "--wait=false"])
        .expect("accepted");
    wait_for_condition(&keys, "getvpngroup/wan", "DeletionWaiting", "`e2e-in-use-pods/wan`");
    let pod = member_pod("late", "wan", NODES[1], &["sleep", "86400"], "");
    users.apply(&pod).expect("applied");
    wait_for_registered_pods(&users, "wan", 2);
    assert_eq!(find_key_server(), key_server);
    cluster
        .kubectl(&["delete", "namespace", &keys.name, "--timeout=300s"])
        .expect("the namespace is deleted with its group");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn helm_does_not_remove_what_member_pods_depend_on() {
        let cluster = Cluster::connect().expect("a cluster");
        delete_test_namespaces(&cluster).expect("deleted");
        let namespace = Namespace::new(&cluster, "e2e-members-remain").expect("a namespace");
        start_node_member(&namespace, &namespace);
        let chart = chart_path("getvpn");
        let disabled = "--set=nodeAgent.enabled=false";
        let upgrade = ["upgrade", "getvpn", &chart, "--reuse-values", disabled];
        let disable_agents = || helm(&cluster, &[&upgrade[..], &["--dry-run=server"]].concat());
        let refusal = format!("{:#}", disable_agents().expect_err("refused"));
        assert!(refusal.contains(&namespace.name), "{refusal}");

        // The member's node loses its agent, whichever value or tool causes it.
        let elsewhere = json!({ "kubernetes.io/hostname": NODES[1] });
        let taint = |taint| cluster.kubectl(&["taint", "node", NODES[0], taint]).expect("tainted");
        taint("e2e=special:NoSchedule");
        let refusals =
            [("nodeSelector", &elsewhere), ("tolerations", &json!([]))].map(|(field, value)| {
                let set = format!("--set-json=nodeAgent.{field}={value}");
                let by_helm =
                    helm(&cluster, &[&upgrade[..4], &[&set, "--dry-run=server"]].concat());
                let patch =
                    json!({ "spec": { "template": { "spec": { field: value } } } }).to_string();
                let daemon_set = ["daemonset/getvpn-node-agent", "-n", OPERATOR_NAMESPACE];
                let command = ["patch", "--type=merge", "--dry-run=server", "-p", &patch];
                (field, [by_helm, cluster.kubectl(&[&command[..], &daemon_set].concat())])
            });
        taint("e2e-");
        for (field, results) in refusals {
            for result in results {
                let refusal = format!("{:#}", result.expect_err(field));
                assert!(refusal.contains(field) && refusal.contains("would cut off"), "{refusal}");
            }
        }
        let own_node = format!(
            r#"--set-json=nodeAgent.nodeSelector={{"kubernetes.io/hostname":"{}"}}"#,
            NODES[0]
        );
        helm(&cluster, &[&upgrade[..4], &[&own_node, "--dry-run=server"]].concat())
            .expect("the other node has no members");

        let status = helm(&cluster, &["status", "getvpn", "-o", "json"]).expect("a release");
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        // Helm 4.0 reports a failed hook only at the timeout.
        let uninstalled = helm(&cluster, &["uninstall", "getvpn", "--timeout=10s"]);
        // Follow the message, so that the release can be upgraded again.
        let revision = status["version"].to_string();
        helm(&cluster, &["rollback", "getvpn", &revision]).expect("rolled back");
        println!("{:#}", uninstalled.expect_err("refused"));
        let on_hook = |arguments: &[&str]| {
            let hook = ["pod/getvpn-no-member-pods", "-n", OPERATOR_NAMESPACE];
            cluster.kubectl(&[arguments, &hook].concat())
        };
        let failed = "--for=jsonpath={.status.phase}=Failed";
        on_hook(&["wait", failed, "--timeout=300s"]).expect("the check fails");
        let log = on_hook(&["logs"]).expect("a log");
        assert!(log.contains("e2e-members-remain (1)"), "{log}");
        on_hook(&["delete"]).expect("deleted");

        let released = format!("{}=now", crds::pod::RELEASED_LABEL);
        cluster.kubectl(&["label", "namespace", &namespace.name, &released]).expect("labelled");
        disable_agents().expect("released pods need no agent");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn helm_upgrade_loses_no_packets_and_uninstall_leaves_nothing() {
        let cluster = Cluster::connect().expect("a cluster");
        delete_test_namespaces(&cluster)
            .expect("groups of earlier tests are deleted while the operator still runs");
        helm(&cluster, &["test", "getvpn", "--timeout", "400s"]).expect("helm test passes");

        let namespace = Namespace::new(&cluster, "e2e-uninstallation").expect("a namespace");
        namespace.apply(&group_manifest("wan", 1)).expect("applied");
        add_node_group_member(&namespace, "");
        for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
            namespace
                .apply(&member_pod(pod, group_label_for_node(node), node, &["sleep", "86400"], ""))
                .expect("applied");
        }
        let addresses =
            ["left", "right"].map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
        let networks = ["left", "right"]
            .map(|pod| PodNetns::attach(&cluster, &namespace.name, pod).expect("network"));
        let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        watch.add_members(addresses);
        let traffic = Traffic::start(&TrafficConfig {
            from: (networks[0].name.clone(), addresses[0]),
            to: (networks[1].name.clone(), addresses[1]),
            port: 7000,
            rate: 500,
            size: 200,
        })
        .expect("traffic");
        let chart = chart_path("getvpn");
        for level in ["debug", "info"] {
            let level = format!("operator.logLevel={level}");
            let arguments = [
                "upgrade",
                "getvpn",
                &chart,
                "--set",
                &level,
                "--set",
                e2e_cluster::CHART_VALUES,
                "--wait",
                "--timeout",
                "400s",
            ];
            helm(&cluster, &arguments).expect("upgraded");
        }
        let report = traffic.stop().expect("a report");
        let captured = watch.finish().expect("a complete capture");
        println!("two upgrades of the release: {report:?}, {captured:?}");
        assert_eq!((report.lost(), captured.plaintext), (0, 0), "{report:?} {captured:?}");

        // The live objects match the chart, so GitOps tools see no drift.
        let manifest = helm(&cluster, &["get", "manifest", "getvpn"]).expect("the manifest");
        let difference =
            cluster.kubectl_with_input(&["diff", "-f", "-"], &manifest).expect("no difference");
        assert_eq!(difference, "");

        assert_ne!(node_leftovers(&cluster), Vec::<String>::new());
        let plugin = Plugin::new(&namespace);
        let uninstall = |flags: &[&str], answer| {
            let command = ["uninstall", "--operator-namespace", OPERATOR_NAMESPACE];
            let (code, stdout, stderr) = plugin.run(&[&command, flags].concat(), answer);
            println!("{stdout}{stderr}");
            (code, stdout + &stderr)
        };
        let (code, output) = uninstall(&["--yes"], None);
        assert!(code == 2 && output.contains(r#""direction":"ReceiveOnly""#));
        let plain = r#"{ "spec": { "direction": "ReceiveOnly" } }"#;
        namespace
            .kubectl(&["patch", "getvpngroup/wan", "--type=merge", "-p", plain])
            .expect("patched");
        let (code, output) = uninstall(&[], Some("n"));
        assert!(code == 2 && output.contains("uninstall the Helm release getvpn"));
        // The sidecar's pod has no workload that would restart it.
        namespace.kubectl(&["delete", "pod", "left"]).expect("deleted");
        assert_eq!(uninstall(&[], Some("y")).0, 0);
        let list_keys =
            || namespace.kubectl(&["get", "pvc,secrets", "-o", "name"]).expect("listed");
        assert_eq!(list_keys(), "persistentvolumeclaim/state-wan-ks-0\nsecret/wan-ks-sealing\n");
        assert_eq!(uninstall(&["--delete-keys", "--yes"], None).0, 0);
        Cluster::wait_for("the keys to go", TIMEOUT, || Ok(list_keys().is_empty().then_some(())))
            .expect("deleted");
        assert_eq!(cluster_leftovers(&cluster), Vec::<String>::new());
        assert_eq!(node_leftovers(&cluster), Vec::<String>::new());
        assert_pods_start(&namespace);

        check_kustomize_install(&cluster, &namespace);
        check_failed_removal(&cluster, &namespace);
        assert_preexisting_pods_join(&cluster, &namespace);
    }
}
