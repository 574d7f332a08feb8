//! Tests installing, upgrading and uninstalling getvpn with Helm and Kustomize. These tests run
//! last, because the other tests need getvpn installed.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use e2e::cluster::quickstart::{Quickstart, WITH_GROUP};
use e2e::cluster::{
    Cluster, ClusterWatch, Namespace, PodNetwork, SYSTEM, TOOLS, earlier_tests_are_gone, group,
    member_pod,
};
use e2e::traffic::{Plan, Traffic};

use crate::NODES;
use crate::disruption::process;
use crate::node_members::{add_on_nodes, ping, placed, registered};

const LIMIT: Duration = Duration::from_secs(400);

/// Cluster-scoped resource kinds that an installation creates.
const CLUSTER_KINDS: &str = "customresourcedefinitions,mutatingwebhookconfigurations,validatingwebhookconfigurations,\
validatingadmissionpolicies,validatingadmissionpolicybindings,clusterroles,clusterrolebindings";

fn charts(path: &str) -> String {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("../charts")
        .join(path)
        .display()
        .to_string()
}

fn helm(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let output = Command::new(e2e_cluster::kubectl::helm(&cluster.place)?)
        .arg("--kubeconfig")
        .arg(cluster.place.kubeconfig())
        .args(["--namespace", SYSTEM])
        .args(arguments)
        .stderr(Stdio::piped())
        .output()
        .context("helm")?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("helm {}: {}", arguments.join(" "), said.trim());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn install(cluster: &Cluster) {
    let chart = charts("getvpn");
    let arguments = [
        "upgrade",
        "--install",
        "getvpn",
        &chart,
        "--create-namespace",
        "--set",
        e2e_cluster::CHART_VALUES,
        "--wait",
        "--timeout",
        "400s",
    ];
    helm(cluster, &arguments).expect("installed");
}

/// Lists getvpn's cluster-scoped objects, including the operator's namespace.
fn traces(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for kinds in [CLUSTER_KINDS, "namespaces"] {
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

/// Lists getvpn's files and labels on the nodes.
fn on_nodes(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for node in *NODES {
        let root = PathBuf::from(format!("/proc/{}/root", process(cluster, "init", node).pid));
        for directory in ["var/lib/cni/net.d", "var/lib/cni/bin", "run/getvpn/node"] {
            let entries = std::fs::read_dir(root.join(directory)).expect("a directory");
            let paths = entries.flatten().map(|it| it.path().display().to_string());
            found.extend(paths.filter(|path| path.contains("getvpn")));
        }
        let labels = &cluster.json(&["node", node]).expect("a node")["metadata"]["labels"];
        let labels = labels.as_object().expect("labels").keys();
        found.extend(labels.filter(|it| it.contains("getvpn")).cloned());
    }
    found
}

fn remove_definitions(cluster: &Cluster) {
    cluster
        .kubectl(&[
            "delete",
            "crd",
            "getvpngroups.getvpn.dev",
            "securityassociations.getvpn.dev",
            "groupmembers.getvpn.dev",
            "--timeout=300s",
        ])
        .expect("the CRDs are deleted");
}

fn remove_namespace(cluster: &Cluster) {
    cluster
        .kubectl(&["delete", "namespace", SYSTEM, "--timeout=300s"])
        .expect("the operator's namespace is deleted");
}

/// Asserts that pods still start in a namespace with the injection label after getvpn is
/// uninstalled.
fn pods_start(space: &Namespace<'_>) {
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: free}}, spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: main, image: {TOOLS}, command: [sleep, \"600\"]}}]}}}}"
    );
    space.apply(&pod).expect("the pod is admitted");
    space.pod_ready("free", LIMIT).expect("started");
    space.kubectl(&["delete", "pod", "free"]).expect("deleted");
}

#[test]
#[ignore = "needs a cluster"]
fn helm_upgrades_under_traffic_without_difference_and_removal_in_order_leaves_nothing() {
    let cluster = Cluster::running().expect("a cluster");
    earlier_tests_are_gone(&cluster)
        .expect("groups of earlier tests are deleted while the operator still runs");
    helm(&cluster, &["test", "getvpn", "--timeout", "400s"]).expect("helm test passes");

    let space = Namespace::new(&cluster, "e2e-uninstallation").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    add_on_nodes(&space, "");
    for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
        space
            .apply(&member_pod(
                pod,
                placed(node),
                node,
                &["sleep", "86400"],
                "",
            ))
            .expect("applied");
    }
    let addresses = ["left", "right"].map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
    let networks =
        ["left", "right"].map(|pod| PodNetwork::of(&cluster, &space.name, pod).expect("network"));
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect(addresses);
    let traffic = Traffic::start(&Plan {
        from: (networks[0].name.clone(), addresses[0]),
        to: (networks[1].name.clone(), addresses[1]),
        port: 7000,
        rate: 500,
        size: 200,
    })
    .expect("traffic");
    let chart = charts("getvpn");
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
    let seen = watch.finish().expect("a complete capture");
    println!("two upgrades of the release: {report:?}, {seen:?}");
    assert_eq!((report.lost(), seen.clear), (0, 0), "{report:?} {seen:?}");

    // The live objects match the chart, so GitOps tools see no drift.
    let manifest = helm(&cluster, &["get", "manifest", "getvpn"]).expect("the manifest");
    let difference = cluster
        .kubectl_with(&["diff", "-f", "-"], &manifest)
        .expect("no difference");
    assert_eq!(difference, "");

    assert_ne!(on_nodes(&cluster), Vec::<String>::new());
    // Uninstall in the documented order: user resources, the Helm release, the CRDs, then the
    // namespace.
    space
        .kubectl(&["delete", "pods", "--all", "--wait"])
        .expect("the pods are deleted");
    space
        .kubectl(&[
            "delete",
            "groupmembers,securityassociations,getvpngroups",
            "--all",
            "--timeout=300s",
        ])
        .expect("no finalizer hangs");
    helm(&cluster, &["uninstall", "getvpn", "--wait"]).expect("uninstalled");
    remove_definitions(&cluster);
    remove_namespace(&cluster);
    assert_eq!(traces(&cluster), Vec::<String>::new());
    assert_eq!(on_nodes(&cluster), Vec::<String>::new());
    pods_start(&space);

    kustomize(&cluster, &space);
    pods_older_than_the_installation_join(&cluster, &space);
}

/// Starts pods, reinstalls getvpn, and asserts that the pods join even though getvpn's CNI plugin
/// never ran for them.
fn pods_older_than_the_installation_join(cluster: &Cluster, space: &Namespace<'_>) {
    for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
        let pod = member_pod(pod, "late", node, &["sleep", "86400"], "");
        space.apply(&pod).expect("applied");
    }
    let addresses = ["left", "right"].map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
    install(cluster);
    let objects = group("late", 1) + "  placement: Node\n";
    space.apply(&objects).expect("applied");
    space.group_ready("late", LIMIT).expect("served");
    registered(space, "late", 2);
    let answers = || ping(space, "left", addresses[1]).map(Some);
    Cluster::wait_for("both to have keys", LIMIT, answers).expect("members");
    let watch = ClusterWatch::start(cluster, &*NODES).expect("captures");
    watch.protect(addresses);
    answers().expect("ping succeeds");
    let seen = watch.finish().expect("a complete capture");
    assert!(seen.esp > 0 && seen.clear == 0, "{seen:?}");
}

/// Installs getvpn with Kustomize on a clean cluster, checks it, and uninstalls it again.
fn kustomize(cluster: &Cluster, space: &Namespace<'_>) {
    let base = charts("kustomize/base");
    let apply = ["apply", "--server-side", "-k", &base];
    cluster.kubectl(&apply).expect("applied");
    cluster
        .rolled_out(SYSTEM, "deployment/getvpn-operator", LIMIT)
        .expect("the operator runs");
    let quickstart = Quickstart::prepare(cluster, WITH_GROUP).expect("prepared");
    quickstart.apply().expect("the example runs");
    let seen = quickstart.capture().expect("a capture");
    assert!(seen.esp > 20 && seen.clear == 0, "{seen:?}");
    let difference = cluster
        .kubectl(&["diff", "--server-side", "-k", &base])
        .expect("no difference");
    assert_eq!(difference, "");
    quickstart.delete().expect("deleted");
    cluster
        .kubectl(&[
            "delete",
            "-k",
            &base,
            "--ignore-not-found",
            "--timeout=300s",
        ])
        .expect("removed");
    assert_eq!(traces(cluster), Vec::<String>::new());
    pods_start(space);
}
