//! Tests the RBAC permissions of the operator and the agents, and the isolation between tenants.

use std::time::Duration;

use crds::pod::{RELEASED_EVENT_REASON, RELEASED_LABEL};
use e2e::cluster::{Cluster, Namespace, OPERATOR_NAMESPACE, group_manifest};
use operator_core::rbac::{RULES, Scope};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns whether RBAC allows `user` to perform `verb` on `resource`. `resource` uses kubectl
/// syntax, such as `pods/exec` or `getvpngroups.getvpn.dev/status`.
fn is_allowed(cluster: &Cluster, user: &str, namespace: &str, verb: &str, resource: &str) -> bool {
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
fn operator_has_declared_permissions_and_lacks_dangerous_ones() {
    let cluster = Cluster::connect().expect("a cluster");
    let operator = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator");
    for rule in RULES {
        if !rule.names.is_empty() {
            continue;
        }
        let namespace = if rule.scope == Scope::Own {
            OPERATOR_NAMESPACE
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
                    is_allowed(&cluster, &operator, namespace, verb, &name),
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
            !is_allowed(&cluster, &operator, "default", verb, resource),
            "{verb} {resource}"
        );
    }
}

#[test]
#[ignore = "needs a cluster"]
fn operator_account_can_change_only_getvpn_objects() {
    let cluster = Cluster::connect().expect("a cluster");
    let operator = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator");
    // Runs kubectl as the operator in a server-side dry run, which changes nothing.
    let dry_run = |arguments: &[&str], object: &Value| {
        let mut all = vec!["--as", &operator, "--dry-run=server", "-n", "default"];
        all.extend(arguments);
        let result = cluster.kubectl_with_input(&all, &object.to_string());
        result.map_err(|error| format!("{error:#}"))
    };
    let create = |object: &Value| dry_run(&["create", "-f", "-"], object);
    let group_labels = json!({ "getvpn.dev/group": "wan" });
    let config_map = |labels: &Value| json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "settings", "labels": labels } });
    create(&config_map(&group_labels)).expect("an object of a group");
    let token = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": { "name": "token", "labels": group_labels, "annotations": { "kubernetes.io/service-account.name": "default" } },
    });
    let stateful_set = |account: &str, volumes: &Value| {
        json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "wan-ks", "labels": group_labels },
            "spec": { "serviceName": "wan-ks", "selector": { "matchLabels": group_labels }, "template": {
                "metadata": { "labels": group_labels },
                "spec": {
                    "serviceAccountName": account, "automountServiceAccountToken": false, "volumes": volumes,
                    "containers": [{ "name": "keyserver", "image": "keyserver" }],
                },
            } },
        })
    };
    create(&stateful_set("wan-ks", &json!([]))).expect("key servers");
    let host_path_volume = json!([{ "name": "node", "hostPath": { "path": "/" } }]);
    let delete_in_kube_system = ["delete", "-n", "kube-system"];
    let dns = [delete_in_kube_system.as_slice(), &["service", "kube-dns"]].concat();
    let pods = [delete_in_kube_system.as_slice(), &["pods", "--all"]].concat();
    for (result, expected) in [
        (create(&config_map(&json!({}))), "only change objects"),
        (create(&token), "tokens of other accounts"),
        (
            create(&stateful_set("default", &json!([]))),
            "service account",
        ),
        (
            create(&stateful_set("wan-ks", &host_path_volume)),
            "must not access their node",
        ),
        (dry_run(&pods, &Value::Null), "only change objects"),
        (dry_run(&dns, &Value::Null), "cannot delete resource"),
    ] {
        let rejection = result.expect_err(expected);
        assert!(rejection.contains(expected), "{rejection}");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn agent_account_can_only_follow_namespaces_and_endpoints_and_confirm_releases() {
    let cluster = Cluster::connect().expect("a cluster");
    let agent = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-node-agent");
    for (verb, resource, expected) in [
        ("watch", "namespaces", true),
        ("watch", "endpointslices.discovery.k8s.io", true),
        ("patch", "namespaces", false),
        ("list", "pods", false),
        ("get", "secrets", false),
        ("create", "events.events.k8s.io", false),
    ] {
        let allowed = is_allowed(&cluster, &agent, "", verb, resource);
        assert_eq!(allowed, expected, "{verb} {resource}");
    }
    let create_event = |reason: &str, kind: &str| {
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": { "name": "web", "namespace": "default" },
            "involvedObject": { "kind": kind, "namespace": "default", "name": "web" }, "reason": reason,
        });
        let create = ["--as", &agent, "--dry-run=server", "create", "-f", "-"];
        cluster.kubectl_with_input(&create, &event.to_string())
    };
    create_event(RELEASED_EVENT_REASON, "Pod").expect("a confirmation");
    for (reason, kind) in [("Killing", "Pod"), (RELEASED_EVENT_REASON, "Service")] {
        let rejection = format!("{:#}", create_event(reason, kind).expect_err(reason));
        assert!(rejection.contains("may only create"), "{rejection}");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn releasing_a_namespace_needs_the_permissions_of_unprotect() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-released-label").expect("a namespace");
    // A Role can grant access to its own namespace.
    let grant = |resource: &str| {
        let name = resource.replace('/', "-");
        let (resources, role) = (format!("--resource={resource}"), format!("--role={name}"));
        for arguments in [
            ["create", "role", &name, "--verb=get,patch", &resources],
            ["create", "rolebinding", &name, "--user=owner", &role],
        ] {
            namespace.kubectl(&arguments).expect("created");
        }
        Cluster::wait_for(resource, TIMEOUT, || {
            Ok(is_allowed(&cluster, "owner", &namespace.name, "patch", resource).then_some(()))
        })
        .expect("granted");
    };
    let label = |label: &str, value: Value, options: &[&str]| {
        let patch = json!({ "metadata": { "labels": { label: value } } }).to_string();
        let command = ["--as=owner", "patch", "namespace", &namespace.name];
        cluster.kubectl(&[&command, &["--type=merge", "-p", &patch][..], options].concat())
    };
    let assert_refused = |options: &[&str], missing: &str| {
        let refusal = label(RELEASED_LABEL, json!("second"), options).expect_err("refused");
        let (refusal, expected) = (format!("{refusal:#}"), format!("to patch {missing} in"));
        assert!(refusal.contains(&expected), "{refusal}");
    };
    grant("namespaces");
    grant("namespaces/status");
    assert_refused(&[], "groupmembers");
    assert_refused(&["--subresource=status"], "groupmembers");
    let first = format!("{RELEASED_LABEL}=first");
    cluster
        .kubectl(&["label", "namespace", &namespace.name, &first])
        .expect("an administrator may release");
    assert_refused(&[], "groupmembers");
    label("team", json!("blue"), &[]).expect("other labels are not affected");
    label(RELEASED_LABEL, Value::Null, &[]).expect("removal turns nothing off");
    grant("groupmembers.getvpn.dev");
    assert_refused(&[], "pods");
    grant("pods");
    label(RELEASED_LABEL, json!("second"), &[]).expect("released");
}

#[test]
#[ignore = "needs a cluster"]
fn tenant_can_neither_join_nor_read_another_tenants_group() {
    let cluster = Cluster::connect().expect("a cluster");
    let blue = Namespace::new(&cluster, "e2e-blue").expect("a namespace");
    let red = Namespace::new(&cluster, "e2e-red").expect("a namespace");
    blue.apply(&group_manifest("wan", 1)).expect("applied");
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
        Cluster::wait_for(&format!("red to {verb} {resource}"), TIMEOUT, || {
            Ok(is_allowed(&cluster, "red", &red.name, verb, resource).then_some(()))
        })
        .expect("in its own namespace");
        assert!(
            !is_allowed(&cluster, "red", &blue.name, verb, resource),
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
    Cluster::wait_for("the rejection", TIMEOUT, || {
        let object = red.json(&["groupmember", "intruder"])?;
        let conditions = object["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let reported = conditions.iter().any(|condition| {
            condition["message"]
                .to_string()
                .contains("no GetVpnGroup `wan` in this namespace")
        });
        Ok(reported.then_some(()))
    })
    .expect("a condition reports the missing group");
    // Only administrators of the operator's namespace can read the CA keys that issue member
    // certificates.
    assert!(!is_allowed(
        &cluster,
        "red",
        OPERATOR_NAMESPACE,
        "get",
        "secrets"
    ));
}
