//! Tests cross-namespace groups, which pods in other namespaces may join.

use std::collections::BTreeSet;

use crds::Manifests;
use crds::identity::IdentityKind;
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus};
use operator_core::objects::labels::Labels;
use operator_core::pods::injection::{MembershipConflict, ResourceIndex};
use operator_core::resources::group::RejectionReason;
use operator_core::resources::group_sharing::{allows_namespace, authorized_namespaces};
use operator_core::resources::namespace::{validate_resources, validate_with_shared_groups};
use operator_core::resources::policy;

use crate::support::{association, group, load, member, permit};

const SHOP: &str = "  allowedNamespaces: { from: Selector, names: [shop], selector: { matchLabels: { team: a } } }\n";

/// Returns the group `platform/wan` and its SecurityAssociation.
fn platform(spec: &str) -> Manifests {
    let rules = association("all", "wan", 1, &[&permit("a", "10.0.0.0/8")], "");
    let text = group("wan", 1, spec) + &rules;
    load(&text.replace("metadata: { ", "metadata: { namespace: platform, "))
}

/// Returns a group `shop/wan`, and a GroupMember in `shop` that references `platform/wan`.
fn shop(spec: &str) -> Manifests {
    let member = member("all", "wan, namespace: platform", spec);
    let text = group("wan", 2, "") + &member;
    load(&text.replace("metadata: { ", "metadata: { namespace: shop, "))
}

fn team(name: &str) -> Labels {
    Labels::from([("team".to_owned(), name.to_owned())])
}

#[test]
fn a_group_allows_its_own_namespace_and_those_that_it_names_or_selects() {
    let allowed = |spec: &str| {
        let group = &platform(spec).groups[0];
        [("platform", "b"), ("shop", "b"), ("data", "a"), ("other", "b")]
            .map(|(namespace, label)| allows_namespace(group, namespace, &team(label)))
    };
    assert_eq!(allowed(""), [true, false, false, false]);
    assert_eq!(allowed("  allowedNamespaces: {}\n"), [true, false, false, false]);
    assert_eq!(allowed(SHOP), [true, true, true, false]);
    let by_expression = "  allowedNamespaces: { from: Selector, selector: { matchExpressions: [{ key: team, operator: In, values: [a] }] } }\n";
    assert_eq!(allowed(by_expression), [true, false, true, false]);
    assert_eq!(allowed("  allowedNamespaces: { from: All }\n"), [true; 4]);
}

#[test]
fn a_reference_to_another_namespace_never_finds_a_local_group_of_that_name() {
    let own = shop("");
    let catalog = ResourceIndex::new(&own.groups, &own.security_associations, &own.members);
    let result = catalog.resolve_group(&own.members[0]);
    assert!(matches!(result, Err(MembershipConflict::NotAllowed(_))), "{result:?}");

    let shared = platform(SHOP);
    let catalog = catalog.with_groups(&shared.groups, &shared.security_associations);
    assert_eq!(catalog.find_referenced_group(&own.members[0]), Some(&shared.groups[0]));
}

#[test]
fn rejection_does_not_reveal_whether_group_exists() {
    let rejection = |others: &[GetVpnGroup]| {
        let own = shop("");
        let groups = [&own.groups[..], others].concat();
        let report = validate_resources(&groups, &own.security_associations, &own.members);
        report.rejection("GroupMember", "all").cloned()
    };
    let missing = rejection(&[]).expect("the GroupMember is rejected");
    assert_eq!(missing.reason, RejectionReason::NotAllowed);
    assert_eq!(rejection(&platform("").groups), Some(missing));
    assert_eq!(rejection(&platform(SHOP).groups), None);
}

#[test]
fn a_group_can_require_node_agents_of_other_namespaces() {
    let shared = platform("  allowedNamespaces: { from: All, placement: Node }\n");
    let rejected_field = |spec: &str| {
        let own = shop(spec);
        let groups = &own.groups;
        let rules = &own.security_associations;
        let report = validate_with_shared_groups(groups, rules, &own.members, &shared.groups);
        let rejection = report.rejection("GroupMember", "all");
        rejection.map(|rejection| rejection.field.clone())
    };
    assert_eq!(rejected_field("").as_deref(), Some("spec.placement"));
    assert_eq!(rejected_field("  placement: Node\n"), None);
}

#[test]
fn key_servers_admit_only_allowed_namespaces_even_after_the_field_is_removed() {
    let a = team("a");
    let b = team("b");
    let admitted = |group: &GetVpnGroup| {
        let admitted = authorized_namespaces(group, [("data", &a), ("other", &b)]);
        admitted.map(|names| Vec::from_iter(names).join(" "))
    };
    let shared = admitted(&platform(SHOP).groups[0]);
    assert_eq!(shared.as_deref(), Some("data platform shop"));
    let all = platform("  allowedNamespaces: { from: All }\n");
    assert_eq!(admitted(&all.groups[0]), None);

    let mut group = platform("").groups.remove(0);
    assert_eq!(admitted(&group), None);
    group.status = Some(GetVpnGroupStatus {
        namespaces: Some(vec!["shop".to_owned()]),
        ..GetVpnGroupStatus::default()
    });
    assert_eq!(admitted(&group).as_deref(), Some("platform"));
}

#[test]
fn policy_rejects_other_namespaces_by_fqdn_and_by_subject() {
    let admits = |spec: &str, kind, pod: &str| {
        let objects = platform(spec);
        let report =
            validate_resources(&objects.groups, &objects.security_associations, &objects.members);
        let mut policy = policy::build_with_group_isolation(report.group("wan").expect("valid"))
            .expect("a policy");
        let namespaces = BTreeSet::from(["platform", "shop"].map(String::from));
        policy::restrict_to_namespaces(&objects.groups[0], &mut policy.authorization, &namespaces);
        let identity = match kind {
            IdentityKind::Fqdn => format!("{pod}.member.getvpn"),
            _ => format!("CN={pod}.member.getvpn,OU=platform.wan,O=getvpn"),
        };
        let mut patterns = policy.authorization.identities.iter();
        patterns.any(|pattern| pattern.matches(kind, &identity))
    };
    let by_subject = "  identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: ['CN=web-*'] }\n";
    for (spec, kind) in [
        ("", IdentityKind::Fqdn),
        ("", IdentityKind::DistinguishedName),
        (by_subject, IdentityKind::DistinguishedName),
    ] {
        assert!(admits(spec, kind, "web-0.shop"), "{spec} {kind}");
        for pod in ["web-0.other", "web-0.shop.other", "web-0.workshop"] {
            assert!(!admits(spec, kind, pod), "{spec} {kind} {pod}");
        }
    }
    assert!(!admits(by_subject, IdentityKind::DistinguishedName, "db-0.shop"));
}
