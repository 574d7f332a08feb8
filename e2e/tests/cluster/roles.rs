//! Tests the RBAC permissions of the operator and the isolation between tenants.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, SYSTEM, group};
use operator_core::rbac::{RULES, Scope};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(400);

/// Returns whether RBAC allows `user` to perform `verb` on `resource`. `resource` uses kubectl
/// syntax, such as `pods/exec` or `getvpngroups.getvpn.dev/status`.
fn may(cluster: &Cluster, user: &str, namespace: &str, verb: &str, resource: &str) -> bool {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "metadata": {},
        "spec": { "user": user, "resourceAttributes": {
            "namespace": namespace, "verb": verb, "group": group, "resource": resource, "subresource": subresource,
        } },
    });
    let response = cluster.create(&review).expect("a response");
    response["status"]["allowed"].as_bool().expect("a verdict")
}

#[test]
#[ignore = "needs a cluster"]
fn the_operator_may_do_what_the_table_says_and_nothing_near_it() {
    let cluster = Cluster::running().expect("a cluster");
    let operator = format!("system:serviceaccount:{SYSTEM}:getvpn-operator");
    for rule in RULES {
        if !rule.names.is_empty() {
            continue;
        }
        let namespace = if rule.scope == Scope::Own {
            SYSTEM
        } else {
            "default"
        };
        for resource in rule.resources {
            for verb in rule.verbs {
                let name = if rule.group.is_empty() {
                    (*resource).to_owned()
                } else {
                    match resource.split_once('/') {
                        Some((resource, sub)) => format!("{resource}.{}/{sub}", rule.group),
                        None => format!("{resource}.{}", rule.group),
                    }
                };
                assert!(
                    may(&cluster, &operator, namespace, verb, &name),
                    "{verb} {name} in {namespace}: {}",
                    rule.reason
                );
            }
        }
    }
    for (verb, resource) in [
        ("list", "secrets"),
        ("watch", "secrets"),
        ("delete", "secrets"),
        ("create", "pods"),
        ("create", "pods/exec"),
        ("update", "getvpngroups.getvpn.dev"),
        ("delete", "getvpngroups.getvpn.dev"),
        ("create", "clusterrolebindings.rbac.authorization.k8s.io"),
        ("get", "nodes/proxy"),
        ("create", "serviceaccounts/token"),
    ] {
        assert!(
            !may(&cluster, &operator, "default", verb, resource),
            "{verb} {resource}"
        );
    }
}

#[test]
#[ignore = "needs a cluster"]
fn the_operators_account_can_change_nothing_that_is_not_getvpns() {
    let cluster = Cluster::running().expect("a cluster");
    let operator = format!("system:serviceaccount:{SYSTEM}:getvpn-operator");
    // Runs kubectl as the operator in a server-side dry run, which changes nothing.
    let ask = |arguments: &[&str], object: &Value| {
        let mut all = vec!["--as", &operator, "--dry-run=server", "-n", "default"];
        all.extend(arguments);
        let said = cluster.kubectl_with(&all, &object.to_string());
        said.map_err(|error| format!("{error:#}"))
    };
    let create = |object: &Value| ask(&["create", "-f", "-"], object);
    let ours = json!({ "getvpn.dev/group": "wan" });
    let settings = |labels: &Value| json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "settings", "labels": labels } });
    create(&settings(&ours)).expect("an object of a group");
    let token = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": { "name": "token", "labels": ours, "annotations": { "kubernetes.io/service-account.name": "default" } },
    });
    let set = |account: &str, volumes: &Value| {
        json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "wan-ks", "labels": ours },
            "spec": { "serviceName": "wan-ks", "selector": { "matchLabels": ours }, "template": {
                "metadata": { "labels": ours },
                "spec": {
                    "serviceAccountName": account, "automountServiceAccountToken": false, "volumes": volumes,
                    "containers": [{ "name": "keyserver", "image": "keyserver" }],
                },
            } },
        })
    };
    create(&set("wan-ks", &json!([]))).expect("key servers");
    let of_node = json!([{ "name": "node", "hostPath": { "path": "/" } }]);
    let of_system = ["delete", "-n", "kube-system"];
    let dns = [of_system.as_slice(), &["service", "kube-dns"]].concat();
    let pods = [of_system.as_slice(), &["pods", "--all"]].concat();
    for (said, words) in [
        (create(&settings(&json!({}))), "only change objects"),
        (create(&token), "tokens of other accounts"),
        (create(&set("default", &json!([]))), "service account"),
        (create(&set("wan-ks", &of_node)), "nothing of their node"),
        (ask(&pods, &Value::Null), "only change objects"),
        (ask(&dns, &Value::Null), "cannot delete resource"),
    ] {
        let refusal = said.expect_err(words);
        assert!(refusal.contains(words), "{refusal}");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn a_tenant_can_neither_join_nor_read_the_group_of_another() {
    let cluster = Cluster::running().expect("a cluster");
    let blue = Namespace::new(&cluster, "e2e-blue").expect("a namespace");
    let red = Namespace::new(&cluster, "e2e-red").expect("a namespace");
    blue.apply(&group("wan", 1)).expect("applied");
    red.kubectl(&[
        "create",
        "rolebinding",
        "tenant",
        "--clusterrole=admin",
        "--user=red",
    ])
    .expect("bound");
    for (verb, resource) in [
        ("get", "getvpngroups.getvpn.dev"),
        ("get", "secrets"),
        ("create", "groupmembers.getvpn.dev"),
        ("create", "pods/portforward"),
    ] {
        // The API server picks up a new RoleBinding asynchronously, so poll.
        Cluster::wait_for(&format!("red to {verb} {resource}"), LIMIT, || {
            Ok(may(&cluster, "red", &red.name, verb, resource).then_some(()))
        })
        .expect("in its own namespace");
        assert!(
            !may(&cluster, "red", &blue.name, verb, resource),
            "{verb} {resource}"
        );
    }
    // A `groupRef` without a namespace is resolved locally, so this GroupMember in `red` does not
    // find the group in `blue`.
    red.apply(
        "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: intruder }
spec: { groupRef: { name: wan }, podSelector: {} }
",
    )
    .expect("applied");
    Cluster::wait_for("the rejection", LIMIT, || {
        let object = red.json(&["groupmember", "intruder"])?;
        let conditions = object["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let said = conditions.iter().any(|one| {
            one["message"]
                .to_string()
                .contains("no GetVpnGroup `wan` in this namespace")
        });
        Ok(said.then_some(()))
    })
    .expect("a condition reports the missing group");
    // Only administrators of the operator's namespace can read the CA keys that issue member
    // certificates.
    assert!(!may(&cluster, "red", SYSTEM, "get", "secrets"));
}
