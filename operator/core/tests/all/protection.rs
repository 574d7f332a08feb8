//! The prerequisites and changes for protecting namespaces.

use std::collections::BTreeSet;

use crds::v1alpha1::{GroupMember, MemberPlacement};
use operator_core::namespace_protection::{
    NamespaceProtection, build_disallow_namespace_patch, check_default_storage_class,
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
    };
    let [mut group, _] = plan.build_group_manifests(&names(&["shop"]), [255; 4]);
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
    plan.check_prerequisites(&from_value(namespace).expect("metadata"), members)
        .join("\n")
}

#[test]
fn each_missing_prerequisite_is_named() {
    let managed = plan(|_| ());
    let mut member: GroupMember =
        from_value(managed.build_group_member_manifest("data")).expect("a GroupMember");
    assert_eq!(
        problems(&managed, "data", "privileged", &[member.clone()]),
        ""
    );
    member.metadata.name = Some("web".to_owned());
    assert!(problems(&managed, "data", "privileged", &[member]).contains("GroupMember `web`"));
    assert!(problems(&managed, "data", "baseline", &[]).contains("Pod Security `baseline`"));
    assert!(problems(&managed, "vpn", "privileged", &[]).contains("system namespace"));
    let class = |is_default| {
        let annotations = json!({ "storageclass.kubernetes.io/is-default-class": is_default });
        [from_value(json!({ "metadata": { "annotations": annotations } })).expect("a class")]
    };
    assert_eq!(check_default_storage_class(&class("true")), None);
    assert!(check_default_storage_class(&class("false")).is_some());
}

#[test]
fn a_group_that_its_owner_manages_is_not_changed() {
    for plan in [
        plan(|group| group["metadata"]["labels"] = json!({})),
        plan(|group| group["spec"]["allowedNamespaces"] = json!({ "from": "Same" })),
    ] {
        assert!(problems(&plan, "data", "privileged", &[]).contains("does not allow"));
        assert_eq!(plan.build_allow_namespaces_patch(&names(&["data"])), None);
        assert_eq!(
            build_disallow_namespace_patch(&plan.existing.expect("a group"), "shop"),
            None
        );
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
    assert_eq!(
        build_disallow_namespace_patch(&group, "shop"),
        patch(Value::Null)
    );
}
