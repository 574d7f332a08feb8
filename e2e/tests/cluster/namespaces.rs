//! Tests a group that is shared by pods in several namespaces.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::{Cluster, ClusterCapture, Namespace, group_manifest, member_pod};
use serde_json::{Value, json};

use crate::NODES;
use crate::node_members::{ping, wait_for_node_labels};

const TIMEOUT: Duration = Duration::from_secs(400);
const PLATFORM_NAMESPACE: &str = "e2e-platform";
/// The label of the namespaces that the group allows.
const TEAM_LABEL: &str = "getvpn.dev/e2e-team";

/// Creates a GroupMember for all pods of the namespace.
fn join_group(namespace: &Namespace<'_>, placement: &str) {
    let group = json!({ "name": "wan", "namespace": PLATFORM_NAMESPACE });
    let member = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": "all" },
        "spec": { "groupRef": group, "podSelector": {}, "placement": placement, "networkPolicies": "Enforce" },
    });
    namespace.apply(&member.to_string()).expect("applied");
}

/// Starts an HTTP server pod behind a Service of the same name.
fn start_server(namespace: &Namespace<'_>, name: &str, node: &str) -> Result<()> {
    namespace.apply(&member_pod(name, "wan", node, &["probe", "tcp-serve", "8080"], ""))?;
    let spec =
        json!({ "selector": { "app": name }, "ports": [{ "port": 80, "targetPort": 8080 }] });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
    namespace.apply(&service.to_string())
}

fn get_via_service(
    from: (&Namespace<'_>, &str),
    to: (&Namespace<'_>, &str),
    count: &str,
) -> Result<()> {
    let (namespace, pod) = from;
    let command = ["probe", "tcp-get", &format!("{}.{}:80", to.1, to.0.name), count];
    let result = namespace.cluster.exec(&namespace.name, pod, "main", &command)?;
    let result: Value = serde_json::from_str(&result)?;
    ensure!(result["failed"] == 0, "{pod} to {}: {result}", to.1);
    Ok(())
}

fn wait_until_ok(description: &str, mut check: impl FnMut() -> Result<()>) {
    Cluster::wait_for(description, TIMEOUT, || check().map(Some)).expect(description);
}

fn wait_for_reason(namespace: &Namespace<'_>, reason: &str) {
    wait_until_ok(reason, || {
        let status = &namespace.json(&["groupmember", "all"])?["status"];
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let found = conditions.any(|it| it["type"] == "Ready" && it["reason"] == reason);
        ensure!(found, "{status}");
        Ok(())
    });
}

fn wait_for_members(platform: &Namespace<'_>, summary: &str, namespaces: &[&str]) {
    wait_until_ok(summary, || {
        let status = &platform.json(&["getvpngroup", "wan"])?["status"];
        let found = (&status["members"]["summary"], &status["namespaces"]);
        ensure!(found == (&json!(summary), &json!(namespaces)), "{found:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs a cluster"]
fn allowed_namespaces_share_a_group_through_services_until_one_is_withdrawn() {
    let cluster = Cluster::connect().expect("a cluster");
    let [platform, front, data] = [PLATFORM_NAMESPACE, "e2e-front", "e2e-data"]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let label = |namespace: &Namespace<'_>, change: &str| {
        let label = format!("{TEAM_LABEL}{change}");
        let labelled = cluster.kubectl(&["label", "namespace", &namespace.name, &label]);
        labelled.expect("labelled");
    };
    let allowed = format!(
        "groupID: 100\n  allowedNamespaces: {{ from: Selector, selector: {{ matchLabels: {{ {TEAM_LABEL}: a }} }} }}"
    );
    let objects = group_manifest("wan", 1).replace("groupID: 100", &allowed);
    platform.apply(&objects).expect("applied");
    join_group(&front, "Sidecar");
    join_group(&data, "Node");
    wait_for_node_labels(&data);

    // A GroupMember is not enough to join: the group must also allow the namespace.
    wait_for_reason(&front, "NotAllowed");
    let rejection = start_server(&front, "web", NODES[0]).expect_err("refused");
    assert!(format!("{rejection:#}").contains("NotAllowed"), "{rejection:#}");

    label(&front, "=a");
    label(&data, "=a");
    let api = (&platform, "api");
    let web = (&front, "web");
    let db = (&data, "db");
    let pods = [(api, NODES[1]), (web, NODES[0]), (db, NODES[0])];
    platform.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    for ((namespace, name), node) in pods {
        wait_until_ok("the pod to be admitted", || start_server(namespace, name, node));
    }
    let addresses = pods
        .map(|((namespace, name), _)| namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready"));
    let all = [data.name.as_str(), &front.name, PLATFORM_NAMESPACE];
    wait_for_members(&platform, "3/3", &all);
    wait_for_reason(&front, "Ready");

    // Members drop Service traffic that the node DNATs, because it arrives unencrypted. Wait until
    // the members translate the Services themselves.
    let pairs = [(web, api), (web, db), (api, web), (api, db), (db, web), (db, api)];
    for (from, to) in pairs {
        wait_until_ok("a response through a Service", || get_via_service(from, to, "1"));
    }
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members(addresses);
    for (from, to) in pairs {
        get_via_service(from, to, "20").expect("all requests succeed");
    }

    // A NetworkPolicy selects members of other namespaces.
    let name = json!({ "kubernetes.io/metadata.name": PLATFORM_NAMESPACE });
    let from = json!([{ "namespaceSelector": { "matchLabels": name } }]);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "platform-only" },
        "spec": { "podSelector": {}, "ingress": [{ "from": from }] },
    });
    ping(&front, "web", addresses[2]).expect("ping succeeds without a policy");
    data.apply(&policy.to_string()).expect("applied");
    let check_unreachable = |(namespace, pod), to| {
        let error = ping(namespace, pod, to).err().context("ping still succeeds")?;
        ensure!(format!("{error:#}").contains("exit code 1"), "{error:#}");
        Ok(())
    };
    wait_until_ok("the policy", || check_unreachable(web, addresses[2]));
    get_via_service(api, db, "5").expect("allowed by the policy");

    label(&front, "-");
    wait_for_reason(&front, "NotAllowed");
    wait_for_members(&platform, "2/2", &[&data.name, PLATFORM_NAMESPACE]);
    let admission =
        &platform.json(&["getvpngroup", "wan"]).expect("the group")["status"]["admissions"][0];
    assert!(
        admission["namespace"] == front.name && admission["withdrawnTime"].is_string(),
        "{admission}"
    );
    wait_until_ok("the eviction", || check_unreachable(web, addresses[0]));
    get_via_service(api, db, "20").expect("the remaining members still communicate");

    label(&front, "=a");
    wait_until_ok("the pod to join again", || ping(&front, "web", addresses[0]).map(drop));
    wait_for_members(&platform, "3/3", &all);

    let captured = watch.finish().expect("a complete capture");
    assert!(captured.esp > 100 && captured.plaintext == 0, "{captured:?}");

    data.kubectl(&["delete", "pod", "db"]).expect("deleted");
    wait_for_members(&platform, "2/2", &all);
}
