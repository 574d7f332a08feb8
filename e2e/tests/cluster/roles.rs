//! Tests the RBAC permissions of the operator and the agents, and the isolation between tenants.

use std::time::Duration;

use crds::pod::{RELEASED_EVENT_REASON, RELEASED_LABEL};
use e2e::cluster::{Cluster, Namespace, OPERATOR_NAMESPACE, group_manifest};
use operator_core::rbac::{RULES, Scope};
use serde_json::{Value, json};

use crate::shared_group::wait_for_condition;
use crate::uninstallation::{chart_path, helm};

const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns whether RBAC allows `user` to perform `verb` on `resource`. `resource` uses kubectl
/// syntax, such as `pods/exec` or `getvpngroups.getvpn.dev/status`, and may end with a space and
/// an object's name.
fn is_allowed(cluster: &Cluster, user: &str, namespace: &str, verb: &str, resource: &str) -> bool {
    let (resource, name) = resource.split_once(' ').unwrap_or((resource, ""));
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "metadata": {},
        "spec": { "user": user, "resourceAttributes": {
            "namespace": namespace, "verb": verb, "group": group, "resource": resource, "subresource": subresource, "name": name,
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
        let object = rule.names.first().unwrap_or(&"");
        let namespace = if rule.scope == Scope::Own { OPERATOR_NAMESPACE } else { "default" };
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
                let name = format!("{name} {object}");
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
        assert!(!is_allowed(&cluster, &operator, "default", verb, resource), "{verb} {resource}");
    }
}

/// Runs kubectl as the operator in a server-side dry run, which changes nothing.
fn dry_run_as_operator(
    cluster: &Cluster,
    arguments: &[&str],
    input: &Value,
) -> Result<String, String> {
    let operator = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator");
    let common = ["--as", &operator, "--dry-run=server", "-n", "default"];
    let result = cluster.kubectl_with_input(&[&common, arguments].concat(), &input.to_string());
    result.map_err(|error| format!("{error:#}"))
}

/// Creates key servers in `default` as the operator, after setting one `field` of their pod.
fn create_key_servers(
    cluster: &Cluster,
    name: &str,
    (pointer, field): (&str, &str),
    value: &Value,
) -> Result<String, String> {
    let labels = json!({ "getvpn.dev/group": "wan" });
    let mut pod = json!({
        "serviceAccountName": name, "automountServiceAccountToken": false,
        "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
        "containers": [{ "name": "key-server", "image": "getvpn/keyserver", "securityContext": {
            "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] },
        } }],
    });
    pod.pointer_mut(pointer).expect(pointer)[field] = value.clone();
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": name, "labels": labels },
        "spec": { "serviceName": name, "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } },
    });
    dry_run_as_operator(cluster, &["create", "-f", "-"], &set)
}

/// Checks an installation with `groupNamespaces`, and then adds the namespace of the group `late`.
pub(crate) fn check_group_namespaces(namespace: &Namespace<'_>) {
    let cluster = namespace.cluster;
    let operator = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator");
    for (verb, resource) in [
        ("get", "secrets"),
        ("create", "secrets"),
        ("list", "statefulsets.apps"),
        ("create", "statefulsets.apps"),
        ("patch", "persistentvolumeclaims"),
    ] {
        let allowed = [OPERATOR_NAMESPACE, &namespace.name, "kube-system"]
            .map(|namespace| is_allowed(cluster, &operator, namespace, verb, resource));
        assert_eq!(allowed, [true, false, false], "{verb} {resource}");
    }
    wait_for_condition(namespace, "getvpngroup/late", "Ready", "`groupNamespaces`");

    let values = format!(
        "groupNamespaces={{{OPERATOR_NAMESPACE},default,{}}},operator.restrictGroups=enabled,keyServer.admittedImages={{example/keyserver}}",
        namespace.name
    );
    let chart = chart_path("getvpn");
    let upgrade = ["upgrade", "getvpn", &chart, "--reuse-values", "--wait", "--set", &values];
    helm(cluster, &upgrade).expect("upgraded");
    let run = |image: &str| {
        create_key_servers(cluster, "wan-ks", ("/containers/0", "image"), &json!(image))
    };
    run("getvpn/keyserver:1").expect("the default image");
    run("example/keyserver:1").expect("an admitted image");
    let rejection = run("example/shell").expect_err("another image");
    assert!(rejection.contains("must use an image"), "{rejection}");
}

#[test]
#[ignore = "needs a cluster"]
fn operator_account_can_run_only_unprivileged_key_servers() {
    let cluster = Cluster::connect().expect("a cluster");
    let create = |name: &str, pointer: &str, field: &str, value: &Value| {
        create_key_servers(&cluster, name, (pointer, field), value)
    };
    let secret =
        json!([{ "name": "ike", "projected": { "sources": [{ "secret": { "name": "wan" } }] } }]);
    create("wan-ks", "", "volumes", &secret).expect("key servers");
    let rejection =
        create("billing", "", "volumes", &secret).expect_err("an application's account");
    assert!(rejection.contains("service account"), "{rejection}");

    let container = "/containers/0";
    let context = "/containers/0/securityContext";
    let token = json!({ "sources": [{ "serviceAccountToken": { "path": "token" } }] });
    #[rustfmt::skip]
    let changes = [
        ("", "serviceAccountName", json!("default"), "service account"),
        ("", "automountServiceAccountToken", json!(true), "service account"),
        ("", "volumes", json!([{ "name": "token", "projected": token }]), "can mount only"),
        ("", "volumes", json!([{ "name": "node", "hostPath": { "path": "/" } }]), "can mount only"),
        ("", "volumes", json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "db" } }]), "can mount only"),
        ("", "hostPID", json!(true), "`hostPID`"),
        ("", "initContainers", json!([{ "name": "first", "image": "shell" }]), "`initContainers`"),
        ("/securityContext", "runAsNonRoot", json!(false), "without root"),
        ("/securityContext", "seLinuxOptions", json!({ "type": "spc_t" }), "without root"),
        (container, "command", json!(["sh"]), "`command`"),
        (container, "ports", json!([{ "containerPort": 53, "hostPort": 53 }]), "no host port"),
        (container, "livenessProbe", json!({ "exec": { "command": ["sh"] } }), "HTTP probes"),
        (context, "runAsUser", json!(0), "without root"),
        (context, "capabilities", json!({ "drop": ["ALL"], "add": ["SYS_ADMIN"] }), "without root"),
    ];
    for (pointer, field, value, expected) in changes {
        let rejection = create("wan-ks", pointer, field, &value).expect_err(field);
        assert!(rejection.contains(expected), "{field}: {rejection}");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn operator_account_can_set_only_the_ca_bundle_of_its_webhooks() {
    let cluster = Cluster::connect().expect("a cluster");
    let replace = |path: &str, value: Value| {
        let patch =
            json!([{ "op": "replace", "path": format!("/webhooks/0/{path}"), "value": value }]);
        let object = "mutatingwebhookconfiguration/getvpn-injection";
        let arguments = ["patch", object, "--type=json", "-p", &patch.to_string()];
        dry_run_as_operator(&cluster, &arguments, &Value::Null)
    };
    replace("clientConfig/caBundle", json!("YQ==")).expect("the CA bundle");
    for (path, value) in [
        ("namespaceSelector", json!({})),
        ("rules/0/resources", json!(["secrets"])),
        ("matchConditions", json!([])),
        ("clientConfig/service/namespace", json!("default")),
    ] {
        let rejection = replace(path, value).expect_err(path);
        assert!(rejection.contains("only set the `caBundle`"), "{rejection}");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn operator_account_can_change_only_getvpn_objects() {
    let cluster = Cluster::connect().expect("a cluster");
    let dry_run =
        |arguments: &[&str], object: &Value| dry_run_as_operator(&cluster, arguments, object);
    let create = |object: &Value| dry_run(&["create", "-f", "-"], object);
    let group_labels = json!({ "getvpn.dev/group": "wan" });
    let config_map = |labels: &Value| json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "settings", "labels": labels } });
    create(&config_map(&group_labels)).expect("an object of a group");
    let token = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": { "name": "token", "labels": group_labels, "annotations": { "kubernetes.io/service-account.name": "default" } },
    });
    let delete_in_kube_system = ["delete", "-n", "kube-system"];
    let dns = [delete_in_kube_system.as_slice(), &["service", "kube-dns"]].concat();
    let pods = [delete_in_kube_system.as_slice(), &["pods", "--all"]].concat();
    for (result, expected) in [
        (create(&config_map(&json!({}))), "only change objects"),
        (create(&token), "tokens of other accounts"),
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
        let resources = format!("--resource={resource}");
        let role = format!("--role={name}");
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
        let refusal = format!("{refusal:#}");
        let expected = format!("to patch {missing} in");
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
    red.kubectl(&["create", "rolebinding", "tenant", "--clusterrole=admin", "--user=red"])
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
        assert!(!is_allowed(&cluster, "red", &blue.name, verb, resource), "{verb} {resource}");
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
        let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let reported = conditions.iter().any(|condition| {
            condition["message"].to_string().contains("no GetVpnGroup `wan` in this namespace")
        });
        Ok(reported.then_some(()))
    })
    .expect("a condition reports the missing group");
    // Only administrators of the operator's namespace can read the CA keys that issue member
    // certificates.
    assert!(!is_allowed(&cluster, "red", OPERATOR_NAMESPACE, "get", "secrets"));
}
