//! Tests a group that is shared by pods in several namespaces.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::{Cluster, ClusterWatch, Namespace, group, member_pod};
use serde_json::{Value, json};

use crate::NODES;
use crate::node_members::{nodes_labelled, ping};

const LIMIT: Duration = Duration::from_secs(400);
const PLATFORM: &str = "e2e-platform";
/// The label of the namespaces that the group allows.
const TEAM: &str = "getvpn.dev/e2e-team";

/// Creates a GroupMember for all pods of the namespace.
fn join(space: &Namespace<'_>, placement: &str) {
    let group = json!({ "name": "wan", "namespace": PLATFORM });
    let member = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": "all" },
        "spec": { "groupRef": group, "podSelector": {}, "placement": placement, "networkPolicies": "Enforce" },
    });
    space.apply(&member.to_string()).expect("applied");
}

/// Starts an HTTP server pod behind a Service of the same name.
fn serve(space: &Namespace<'_>, name: &str, node: &str) -> Result<()> {
    space.apply(&member_pod(
        name,
        "wan",
        node,
        &["probe", "tcp-serve", "8080"],
        "",
    ))?;
    let spec =
        json!({ "selector": { "app": name }, "ports": [{ "port": 80, "targetPort": 8080 }] });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
    space.apply(&service.to_string())
}

fn get(from: (&Namespace<'_>, &str), to: (&Namespace<'_>, &str), count: &str) -> Result<()> {
    let (space, pod) = from;
    let command = [
        "probe",
        "tcp-get",
        &format!("{}.{}:80", to.1, to.0.name),
        count,
    ];
    let result = space.cluster.exec(&space.name, pod, "main", &command)?;
    let result: Value = serde_json::from_str(&result)?;
    ensure!(result["failed"] == 0, "{pod} to {}: {result}", to.1);
    Ok(())
}

fn wait(what: &str, mut check: impl FnMut() -> Result<()>) {
    Cluster::wait_for(what, LIMIT, || check().map(Some)).expect(what);
}

fn wait_for_reason(space: &Namespace<'_>, reason: &str) {
    wait(reason, || {
        let status = &space.json(&["groupmember", "all"])?["status"];
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let found = conditions.any(|it| it["type"] == "Ready" && it["reason"] == reason);
        ensure!(found, "{status}");
        Ok(())
    });
}

fn wait_for_members(platform: &Namespace<'_>, summary: &str, namespaces: &[&str]) {
    wait(summary, || {
        let status = &platform.json(&["getvpngroup", "wan"])?["status"];
        let found = (&status["members"]["summary"], &status["namespaces"]);
        ensure!(found == (&json!(summary), &json!(namespaces)), "{found:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs a cluster"]
fn allowed_namespaces_share_a_group_through_services_until_one_is_withdrawn() {
    let cluster = Cluster::running().expect("a cluster");
    let [platform, front, data] = [PLATFORM, "e2e-front", "e2e-data"]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let label = |space: &Namespace<'_>, change: &str| {
        let label = format!("{TEAM}{change}");
        let labelled = cluster.kubectl(&["label", "namespace", &space.name, &label]);
        labelled.expect("labelled");
    };
    let allowed = format!(
        "groupID: 100\n  allowedNamespaces: {{ from: Selector, selector: {{ matchLabels: {{ {TEAM}: a }} }} }}"
    );
    let objects = group("wan", 1).replace("groupID: 100", &allowed);
    platform.apply(&objects).expect("applied");
    join(&front, "Sidecar");
    join(&data, "Node");
    nodes_labelled(&data);

    // A GroupMember is not enough to join: the group must also allow the namespace.
    wait_for_reason(&front, "NotAllowed");
    let refused = serve(&front, "web", NODES[0]).expect_err("refused");
    assert!(format!("{refused:#}").contains("NotAllowed"), "{refused:#}");

    label(&front, "=a");
    label(&data, "=a");
    let (api, web, db) = ((&platform, "api"), (&front, "web"), (&data, "db"));
    let pods = [(api, NODES[1]), (web, NODES[0]), (db, NODES[0])];
    platform.group_ready("wan", LIMIT).expect("key servers");
    for ((space, name), node) in pods {
        wait("the pod to be admitted", || serve(space, name, node));
    }
    let addresses = pods.map(|((space, name), _)| space.pod_ready(name, LIMIT).expect("ready"));
    let all = [data.name.as_str(), &front.name, PLATFORM];
    wait_for_members(&platform, "3/3", &all);
    wait_for_reason(&front, "Ready");

    // Members drop Service traffic that the node DNATs, because it arrives unencrypted. Wait until
    // the members translate the Services themselves.
    let pairs = [
        (web, api),
        (web, db),
        (api, web),
        (api, db),
        (db, web),
        (db, api),
    ];
    for (from, to) in pairs {
        wait("a response through a Service", || get(from, to, "1"));
    }
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect(addresses);
    for (from, to) in pairs {
        get(from, to, "20").expect("all requests succeed");
    }

    // A NetworkPolicy selects members of other namespaces.
    let name = json!({ "kubernetes.io/metadata.name": PLATFORM });
    let from = json!([{ "namespaceSelector": { "matchLabels": name } }]);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "platform-only" },
        "spec": { "podSelector": {}, "ingress": [{ "from": from }] },
    });
    ping(&front, "web", addresses[2]).expect("ping succeeds without a policy");
    data.apply(&policy.to_string()).expect("applied");
    let is_silent = |(space, pod), to| {
        let error = ping(space, pod, to).err().context("ping still succeeds")?;
        ensure!(format!("{error:#}").contains("exit code 1"), "{error:#}");
        Ok(())
    };
    wait("the policy", || is_silent(web, addresses[2]));
    get(api, db, "5").expect("allowed by the policy");

    label(&front, "-");
    wait_for_reason(&front, "NotAllowed");
    wait_for_members(&platform, "2/2", &[&data.name, PLATFORM]);
    wait("the eviction", || is_silent(web, addresses[0]));
    get(api, db, "20").expect("the remaining members still communicate");

    label(&front, "=a");
    wait("the pod to join again", || {
        ping(&front, "web", addresses[0]).map(drop)
    });
    wait_for_members(&platform, "3/3", &all);

    let seen = watch.finish().expect("a complete capture");
    assert!(seen.esp > 100 && seen.clear == 0, "{seen:?}");

    data.kubectl(&["delete", "pod", "db"]).expect("deleted");
    wait_for_members(&platform, "2/2", &all);
}
