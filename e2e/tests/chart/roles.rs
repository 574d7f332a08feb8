//! Checks that the chart's roles match the RBAC rules in `operator_core::rbac` exactly.

use std::collections::BTreeSet;

use operator_core::rbac::{Scope, policy_rules};
use serde_json::{Value, json};

use crate::render::{Helm, filter_by_kind, find_object};

/// Returns the rules of `role` as a set, so that their order does not matter.
fn rules(role: &Value) -> BTreeSet<String> {
    let list = role["rules"].as_array().expect("rules");
    let set: BTreeSet<String> = list.iter().map(ToString::to_string).collect();
    assert_eq!(set.len(), list.len(), "the role has a duplicate rule");
    set
}

fn expected_rules(scopes: &[Scope]) -> BTreeSet<String> {
    scopes
        .iter()
        .flat_map(|scope| policy_rules(*scope))
        .map(|rule| serde_json::to_value(rule).expect("a rule").to_string())
        .collect()
}

#[test]
#[ignore = "needs helm"]
fn cluster_wide_operator_has_one_cluster_role_and_one_role() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &[]);
    let cluster_role = find_object(&objects, "ClusterRole", "getvpn-operator");
    assert_eq!(
        rules(cluster_role),
        expected_rules(&[Scope::Cluster, Scope::AllNamespaces, Scope::Watched, Scope::Groups])
    );
    let roles = filter_by_kind(&objects, "Role");
    assert_eq!(roles.len(), 1);
    assert_eq!(roles[0]["metadata"]["namespace"], "getvpn-system");
    assert_eq!(rules(roles[0]), expected_rules(&[Scope::Own]));
}

#[test]
#[ignore = "needs helm"]
fn namespaced_operator_reads_only_groups_in_other_namespaces() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &["watchNamespaces={blue,green}"]);
    let cluster_role = find_object(&objects, "ClusterRole", "getvpn-operator");
    assert_eq!(rules(cluster_role), expected_rules(&[Scope::Cluster]));
    // A Role is deleted with its namespace, possibly before the operator has removed the finalizers
    // of the groups there. The ClusterRole therefore covers groups.
    let groups_rule = json!({
        "apiGroups": ["getvpn.dev"],
        "resources": ["getvpngroups"],
        "verbs": ["list", "watch", "patch"],
    });
    assert!(rules(cluster_role).contains(&groups_rule.to_string()));
    // Nodes are cluster-scoped. If the operator cannot list them, protected pods fail their probes
    // on bridge-based networks.
    let nodes_rule = json!({
        "apiGroups": [""],
        "resources": ["nodes"],
        "verbs": ["list", "watch"],
    });
    assert!(rules(cluster_role).contains(&nodes_rule.to_string()));
    let mut namespaces = Vec::new();
    for role in filter_by_kind(&objects, "Role") {
        let namespace = role["metadata"]["namespace"].as_str().expect("a namespace");
        namespaces.push(namespace.to_owned());
        let scope = match namespace {
            "getvpn-system" => Scope::Own,
            _ if role["metadata"]["name"] == "getvpn-operator-key-servers" => Scope::Groups,
            _ => Scope::Watched,
        };
        assert_eq!(rules(role), expected_rules(&[scope]), "{namespace}");
    }
    namespaces.sort();
    assert_eq!(namespaces, ["blue", "blue", "getvpn-system", "green", "green"]);
}

#[test]
#[ignore = "needs helm"]
fn operator_roles_are_bound_only_to_its_service_account() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &["watchNamespaces={blue}", "serviceAccount.name=other"]);
    let account = find_object(&objects, "ServiceAccount", "other");
    assert_eq!(account["automountServiceAccountToken"], false);
    let bindings: Vec<&Value> = ["RoleBinding", "ClusterRoleBinding"]
        .iter()
        .flat_map(|kind| filter_by_kind(&objects, kind))
        .collect();
    assert_eq!(bindings.len(), 4);
    for binding in bindings {
        assert_eq!(
            binding["subjects"],
            json!([{ "kind": "ServiceAccount", "name": "other", "namespace": "getvpn-system" }])
        );
        let kind = binding["roleRef"]["kind"].as_str().expect("a kind");
        let role = binding["roleRef"]["name"].as_str().expect("a name");
        let namespace = &binding["metadata"]["namespace"];
        let exists = filter_by_kind(&objects, kind)
            .iter()
            .any(|it| it["metadata"]["name"] == role && it["metadata"]["namespace"] == *namespace);
        assert!(exists, "{binding}");
    }
    let deployment = find_object(&objects, "Deployment", "getvpn-operator");
    assert_eq!(deployment["spec"]["template"]["spec"]["serviceAccountName"], "other");
}

#[test]
#[ignore = "needs helm"]
fn user_roles_exclude_status_and_secrets() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &[]);
    for (name, verbs, aggregates) in [
        ("getvpn-view", &["get", "list", "watch"][..], &["view", "edit", "admin"][..]),
        (
            "getvpn-edit",
            &["create", "delete", "deletecollection", "patch", "update"],
            &["edit", "admin"],
        ),
    ] {
        let role = find_object(&objects, "ClusterRole", name);
        for rule in role["rules"].as_array().expect("rules") {
            assert_eq!(rule["apiGroups"], json!(["getvpn.dev"]));
            let resources = rule["resources"].to_string();
            assert!(!resources.contains("status") && !resources.contains('*'));
            let allowed: Vec<&str> =
                rule["verbs"].as_array().expect("verbs").iter().filter_map(Value::as_str).collect();
            assert_eq!(allowed, verbs);
        }
        for target in ["view", "edit", "admin"] {
            let label = format!("rbac.authorization.k8s.io/aggregate-to-{target}");
            assert_eq!(
                !role["metadata"]["labels"][label].is_null(),
                aggregates.contains(&target),
                "{name} to {target}"
            );
        }
    }
    for object in helm.objects("getvpn", &["rbac.aggregate=false"]) {
        let labels = object["metadata"]["labels"].to_string();
        assert!(!labels.contains("aggregate-to"), "{labels}");
    }
}
