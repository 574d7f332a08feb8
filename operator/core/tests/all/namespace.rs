//! Tests the joint validation of GetVpnGroups, SecurityAssociations and GroupMembers.

use crate::support::{association, group, load, member, permit};
use operator_core::resources::namespace::{self, ValidationReport};

const AUTHORIZED: &str = "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: psk } }\n  authorization: { mode: PreSharedKey, addresses: [10.1.0.0/16] }\n";

fn guest(name: &str, number: i32, host: &str) -> String {
    group(
        name,
        number,
        &format!("  keyServersFrom: {{ groupRef: {{ name: {host} }} }}\n{AUTHORIZED}"),
    )
}

fn permit_all(name: &str) -> String {
    association(name, name, 1, &[&permit("all", "10.1.0.0/16")], "")
}

fn rejection_messages(report: &ValidationReport<'_>) -> Vec<String> {
    report
        .rejections()
        .map(|rejection| format!("{} {rejection}", rejection.reason.as_str()))
        .collect()
}

fn rejected(text: &[String]) -> Vec<String> {
    let manifests = load(&text.concat());
    rejection_messages(&namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    ))
}

#[test]
fn members_and_hosts_are_found_by_name() {
    let text = [
        group("voice", 1, AUTHORIZED),
        guest("data", 2, "voice"),
        permit_all("voice"),
        permit_all("data"),
        member("phones", "voice", ""),
        member("desks", "data", ""),
    ];
    let manifests = load(&text.concat());
    let report = namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    assert_eq!(rejection_messages(&report), Vec::<String>::new());
    let data = &report.groups[1];
    assert_eq!(data.host.and_then(|host| host.metadata.name.as_deref()), Some("voice"));
    assert_eq!(data.members[0].metadata.name.as_deref(), Some("desks"));
    assert!(report.group("data").is_some() && report.group("video").is_none());
}

#[test]
fn rejects_references_to_missing_groups() {
    let found = rejected(&[
        group("voice", 1, ""),
        permit_all("voice"),
        guest("data", 2, "video"),
        permit_all("lost"),
        member("lost", "video", ""),
    ]);
    assert_eq!(
        found,
        [
            "GroupNotFound GetVpnGroup `data`: spec.keyServersFrom.groupRef.name: there is no GetVpnGroup `video` in this namespace",
            "GroupNotFound SecurityAssociation `lost`: spec.groupRef.name: there is no GetVpnGroup `lost` in this namespace",
            "GroupNotFound GroupMember `lost`: spec.groupRef.name: there is no GetVpnGroup `video` in this namespace",
        ]
    );
}

#[test]
fn references_do_not_cross_namespaces() {
    let text = [group("voice", 1, ""), permit_all("voice"), member("phones", "voice", "")];
    let mut manifests = load(&text.concat());
    manifests.members[0].metadata.namespace = Some("elsewhere".to_owned());
    let report = namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    assert_eq!(rejection_messages(&report).len(), 1);
    manifests.members[0].metadata.namespace = Some("default".to_owned());
    let report = namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    assert_eq!(
        rejection_messages(&report),
        Vec::<String>::new(),
        "an omitted namespace means `default`"
    );
}

// GET VPN row 43
#[test]
fn shared_key_servers_require_authorization() {
    let found = rejected(&[
        group("voice", 1, ""),
        permit_all("voice"),
        guest("data", 2, "voice"),
        permit_all("data"),
    ]);
    assert_eq!(
        found,
        [
            "AuthorizationRequired GetVpnGroup `voice`: spec.authorization.mode: may not be 'Disabled' while `data` uses the same key servers; specify which members may join this group"
        ]
    );
}

#[test]
fn rejects_chained_key_servers_from() {
    let found = rejected(&[
        group("voice", 1, AUTHORIZED),
        permit_all("voice"),
        guest("data", 2, "voice"),
        permit_all("data"),
        guest("video", 3, "data"),
        permit_all("video"),
    ]);
    assert_eq!(
        found,
        [
            "InvalidReference GetVpnGroup `video`: spec.keyServersFrom.groupRef.name: `data` has no key servers of its own; reference a group that has `keyServers`"
        ]
    );
}

#[test]
fn group_ids_are_unique_per_key_server_set() {
    let found = rejected(&[
        group("voice", 1, AUTHORIZED),
        permit_all("voice"),
        guest("data", 1, "voice"),
        permit_all("data"),
        group("apart", 1, ""),
        permit_all("apart"),
    ]);
    assert_eq!(
        found,
        [
            "GroupIDConflict GetVpnGroup `data`: spec.groupID: group ID 1 is already used by `voice` on the same key servers"
        ]
    );
}

// GET VPN row 154
#[test]
fn rejects_out_of_range_key_server_order() {
    let found = rejected(&[
        group("voice", 1, ""),
        permit_all("voice"),
        member("good", "voice", "  keyServerOrder: [2, 0]\n"),
        member("bad", "voice", "  keyServerOrder: [3]\n"),
    ]);
    assert_eq!(
        found,
        [
            "InvalidValue GroupMember `bad`: spec.keyServerOrder: refers to key server 3, but the group has 3, numbered from 0"
        ]
    );
}

// GET VPN row 13
#[test]
fn rejects_selector_that_matches_key_servers() {
    let selecting = |labels: &str| {
        rejected(&[
            group("voice", 1, ""),
            permit_all("voice"),
            member("all", "voice", &format!("  podSelector: {{ matchLabels: {{ {labels} }} }}\n")),
        ])
    };
    assert_eq!(selecting("app: web"), Vec::<String>::new());
    for labels in ["getvpn.dev/role: key-server", "getvpn.dev/group: voice"] {
        assert_eq!(
            selecting(labels),
            [
                "InvalidValue GroupMember `all`: spec.podSelector.matchLabels: selects the key servers of `voice`; a key server cannot be a member: use labels that only members have"
            ]
        );
    }
}

// GET VPN row 49
#[test]
fn rejects_key_server_metadata_that_implies_membership() {
    let key_servers = |metadata: &str| {
        rejected(&[
            group("voice", 1, "").replace(
                "keyServers: {}",
                &format!("keyServers: {{ podMetadata: {{ {metadata} }} }}"),
            ),
            permit_all("voice"),
            member("phones", "voice", "  podSelector: { matchLabels: { app: phone } }\n"),
        ])
    };
    assert_eq!(key_servers("labels: { app: keys }"), Vec::<String>::new());
    let by_label = key_servers("labels: { app: phone }");
    assert_eq!(by_label.len(), 1);
    assert!(by_label[0].contains("a key server cannot be a member"), "{by_label:?}");
    assert_eq!(
        key_servers("annotations: { getvpn.dev/group-members: phones }")[0],
        "InvalidValue GetVpnGroup `voice`: spec.keyServers.podMetadata.annotations: `getvpn.dev/group-members: phones` would make the key servers members; a key server cannot be a member"
    );
}

#[test]
fn external_key_servers_reject_associations_and_unsupported_member_settings() {
    let external = "  externalKeyServers: { protocol: GDOI, addresses: [192.0.2.1, 192.0.2.2] }\n  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: psk } }\n";
    let rejections = rejected(&[
        group("wan", 1, external),
        permit_all("wan"),
        member("fine", "wan", "  keyServerOrder: [1]\n"),
        member("third", "wan", "  keyServerOrder: [2]\n"),
        member("translated", "wan", "  natTraversal: Required\n"),
    ]);
    let named = rejections.iter().filter_map(|it| it.split('`').nth(1));
    assert_eq!(named.collect::<Vec<_>>(), ["wan", "third", "translated"], "{rejections:?}");
    assert!(rejections[0].starts_with("InvalidReference SecurityAssociation"));
}
