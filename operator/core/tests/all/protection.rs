//! The prerequisites and changes for protecting namespaces.

use std::collections::BTreeSet;

use crds::Kind;
use crds::v1alpha1::{GroupMember, MemberPlacement};
use operator_core::pods::namespace_protection::webhooks::{ControlPlane, Webhooks};
use operator_core::pods::namespace_protection::{
    NamespaceProtection, build_disallow_namespace_patch, build_namespace_manifest, export_for_git,
    has_default_storage_class,
};
use serde_json::{Value, from_value, json};

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(ToString::to_string).collect()
}

/// Returns a plan whose group was created for `shop` and then edited.
fn plan(edit: impl FnOnce(&mut Value)) -> NamespaceProtection {
    let mut plan = NamespaceProtection {
        group: "vpn/cluster".parse().expect("a name"),
        existing: None,
        placement: MemberPlacement::Sidecar,
        operator_namespace: "vpn".to_owned(),
        has_pair_keys: false,
        group_namespaces: Vec::new(),
    };
    let [mut group, _] = plan.build_group_manifests(&names(&["shop"]), true, "uid");
    edit(&mut group);
    plan.existing = Some(from_value(group).expect("a group"));
    plan
}

fn problems(
    plan: &NamespaceProtection,
    name: &str,
    level: &str,
    members: &[GroupMember],
) -> String {
    let namespace =
        json!({ "name": name, "labels": { "pod-security.kubernetes.io/enforce": level } });
    plan.check_prerequisites(&from_value(namespace).expect("metadata"), members).join("\n")
}

#[test]
fn each_missing_prerequisite_is_named() {
    let managed = plan(|_| ());
    let mut member: GroupMember =
        from_value(managed.build_group_member_manifest("data")).expect("a GroupMember");
    assert_eq!(problems(&managed, "data", "privileged", &[member.clone()]), "");
    member.metadata.name = Some("web".to_owned());
    assert!(problems(&managed, "data", "privileged", &[member]).contains("GroupMember `web`"));
    assert!(problems(&managed, "data", "baseline", &[]).contains("Pod Security `baseline`"));
    assert!(problems(&managed, "vpn", "privileged", &[]).contains("system namespace"));
    let class = |is_default| {
        let annotations = json!({ "storageclass.kubernetes.io/is-default-class": is_default });
        [from_value(json!({ "metadata": { "annotations": annotations } })).expect("a class")]
    };
    assert!(has_default_storage_class(&class("true")));
    assert!(!has_default_storage_class(&class("false")));
}

#[test]
fn the_installations_settings_apply_only_to_a_new_group() {
    let mut plan = plan(|_| ());
    let keying = |plan: &NamespaceProtection| {
        let [_, association] = plan.build_group_manifests(&names(&["shop"]), true, "uid");
        association["spec"]["transform"]["keying"].clone()
    };
    assert_eq!(keying(&plan), Value::Null);
    (plan.has_pair_keys, plan.group_namespaces) = (true, vec!["platform".to_owned()]);
    assert_eq!(problems(&plan, "data", "privileged", &[]), "");
    plan.existing = None;
    assert_eq!(keying(&plan), "Pairs");
    assert!(problems(&plan, "data", "privileged", &[]).contains("add `vpn` to the chart value"));
    plan.group_namespaces.push("vpn".to_owned());
    assert_eq!(problems(&plan, "data", "privileged", &[]), "");
}

#[test]
fn a_group_that_its_owner_manages_is_not_changed() {
    for plan in [
        plan(|group| group["metadata"]["labels"] = json!({})),
        plan(|group| group["spec"]["allowedNamespaces"] = json!({ "from": "Same" })),
    ] {
        assert!(problems(&plan, "data", "privileged", &[]).contains("does not allow"));
        assert_eq!(plan.build_allow_namespaces_patch(&names(&["data"])), None);
        assert_eq!(build_disallow_namespace_patch(&plan.existing.expect("a group"), "shop"), None);
    }
}

#[test]
fn a_patch_keeps_other_namespaces_and_applies_only_to_the_version_that_was_read() {
    let plan = plan(|group| group["metadata"]["resourceVersion"] = json!("7"));
    let patch = |allowed: Value| {
        Some(
            json!({ "metadata": { "resourceVersion": "7" }, "spec": { "allowedNamespaces": allowed } }),
        )
    };
    assert_eq!(plan.build_allow_namespaces_patch(&names(&["shop"])), None);
    assert_eq!(
        plan.build_allow_namespaces_patch(&names(&["data"])),
        patch(json!({ "names": ["data", "shop"] }))
    );
    let group = plan.existing.expect("a group");
    assert_eq!(build_disallow_namespace_patch(&group, "data"), None);
    assert_eq!(build_disallow_namespace_patch(&group, "shop"), patch(Value::Null));
}

/// Returns the cycles through namespace `policy`, for a webhook with `fields` changed.
fn find_cycles(fields: &Value) -> Vec<String> {
    let mut webhook = json!({
        "name": "pods.example.com",
        "clientConfig": { "service": { "namespace": "policy", "name": "hook" } },
        "rules": [{ "apiGroups": [""], "operations": ["CREATE"], "resources": ["pods"] }],
    });
    for (field, value) in fields.as_object().expect("a map") {
        webhook[field] = value.clone();
    }
    let configurations = json!([{ "metadata": { "name": "rules" }, "webhooks": [webhook] }]);
    let webhooks = Webhooks::new(
        from_value(configurations.clone()).expect("mutating webhooks"),
        from_value(configurations).expect("validating webhooks"),
    );
    let [operator_namespace, group_namespace] = &["vpn", "keys"].map(|name| {
        from_value(json!({ "name": name, "labels": { "name": name } })).expect("metadata")
    });
    let control_plane = ControlPlane { operator_namespace, group_namespace, group: "cluster" };
    webhooks.find_cycles("policy", control_plane)
}

#[test]
fn a_webhook_is_a_cycle_only_if_it_must_admit_getvpns_pods() {
    let except = |key: &str, values: &[&str]| json!({ "matchExpressions": [{ "key": key, "operator": "NotIn", "values": values }] });
    let rule = |group: &str, operation: &str, resource: &str| json!({ "rules": [{ "apiGroups": [group], "operations": [operation], "resources": [resource] }] });
    for (fields, excluded) in [
        (json!({}), "vpn"),
        (rule("*", "*", "*"), "vpn"),
        (rule("", "CREATE", "*/*"), "vpn"),
        (json!({ "namespaceSelector": except("name", &["vpn"]) }), "keys"),
    ] {
        let cycles = find_cycles(&fields);
        assert_eq!(cycles.len(), 2, "{fields}");
        for (cycle, kind) in cycles.iter().zip(["Mutating", "Validating"]) {
            let cause = format!("`pods.example.com` of {kind}WebhookConfiguration `rules`");
            let remedy = format!("exclude `{excluded}`");
            assert!(cycle.contains(&cause) && cycle.contains(&remedy), "{cycle}");
        }
    }
    for fields in [
        json!({ "failurePolicy": "Ignore" }),
        json!({ "clientConfig": { "url": "https://policy.example.com" } }),
        json!({ "clientConfig": { "service": { "namespace": "other", "name": "hook" } } }),
        json!({ "namespaceSelector": except("name", &["vpn", "keys"]) }),
        json!({ "objectSelector": except("app.kubernetes.io/name", &["getvpn"]) }),
        json!({ "objectSelector": { "matchLabels": { "mesh": "on" } } }),
        rule("", "UPDATE", "pods"),
        rule("", "CREATE", "pods/eviction"),
        rule("cert-manager.io", "CREATE", "*"),
    ] {
        assert_eq!(find_cycles(&fields), Vec::<String>::new(), "{fields}");
    }
}

#[test]
fn an_export_keeps_what_users_set_and_drops_defaults_and_tracking_marks() {
    let stored = json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "metadata": {
            "name": "protected", "namespace": "shop", "uid": "1", "finalizers": ["getvpn.dev/unprotect"],
            "labels": { "team": "shop", "app.kubernetes.io/instance": "app", "kustomize.toolkit.fluxcd.io/name": "app" },
            "annotations": { "argocd.argoproj.io/tracking-id": "app:getvpn.dev/GroupMember:shop/protected" },
        },
        "spec": {
            "groupRef": { "name": "cluster" }, "podSelector": {}, "outsiders": "Deny", "ofALaterRelease": 1,
            "failureMode": "FailClosed", "interfaces": ["eth0"], "sidecar": { "logLevel": "Info", "mtuBytes": 0 },
        },
        "status": { "observedGeneration": 1 },
    });
    let expected = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember",
        "metadata": { "name": "protected", "namespace": "shop", "labels": { "team": "shop" } },
        "spec": { "groupRef": { "name": "cluster" }, "podSelector": {}, "outsiders": "Deny", "ofALaterRelease": 1 },
    });
    assert_eq!(export_for_git(Kind::GroupMember, &stored), expected);
}

#[test]
fn a_group_is_exported_the_same_before_and_after_its_defaults_are_filled_in() {
    let plan = plan(|_| ());
    let [new, _] = plan.build_group_manifests(&names(&["shop"]), true, "uid");
    let exported = export_for_git(Kind::GetVpnGroup, &new);
    assert_eq!(export_for_git(Kind::GetVpnGroup, &json!(plan.existing)), exported);
    // Server-side apply refuses to return to `{}`.
    assert_eq!(exported["spec"]["keyServers"], json!({ "replicas": 3 }));
}

#[test]
fn a_printed_namespace_keeps_the_annotations_of_its_file_but_not_those_of_controllers() {
    const OPTIONS: &str = "argocd.argoproj.io/sync-options";
    let owned =
        json!({ "f:helm.sh/resource-policy": {}, "f:owner": {}, format!("f:{OPTIONS}"): {} });
    let options = "Prune=false,Delete=false,ServerSideApply=true";
    let namespace = json!({
        "name": "shop",
        "annotations": { "owner": "shop", "openshift.io/sa.scc.mcs": "s0", OPTIONS: options },
        "managedFields": [{ "manager": "flux", "fieldsV1": { "f:metadata": { "f:annotations": owned } } }],
    });
    let printed =
        build_namespace_manifest(&from_value(namespace).expect("metadata"), MemberPlacement::Node);
    let annotations = &printed["metadata"]["annotations"];
    assert_eq!([&annotations["owner"], &annotations[OPTIONS]], ["shop", options]);
    assert_eq!(annotations["openshift.io/sa.scc.mcs"], Value::Null);
}
