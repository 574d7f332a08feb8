//! Tests the conversion of IOS key servers and members to GetVpnGroups and GroupMembers.

use crds::v1alpha1::{
    Action, AuthorizationMode, Direction, Encryption, FailureMode, MemberDirection, Mirror,
    Protocol, RekeyTransport,
};

use super::support::{CASES, assert_noted, assert_valid, import, load};

#[test]
fn key_server_becomes_group_with_timers_peers_and_ordered_rules() {
    let import = import(&["01-key-server-unicast.cfg"]);
    let manifests = assert_valid(&import);
    let group = &manifests.groups[0].spec;
    assert_eq!(group.group_id, 1234);
    let key_servers = group.key_servers.as_ref().expect("key servers");
    assert_eq!(key_servers.replicas, 3);
    assert_eq!(key_servers.priorities[0].priority, 100);
    assert_eq!(key_servers.dead_peer_detection.period_seconds, 15);
    assert_eq!(key_servers.dead_peer_detection.retry_period_seconds, 3);
    assert_eq!(group.registration.key_server_lifetime_seconds, 28_800);
    assert_eq!(group.rekey.transport, RekeyTransport::Unicast);
    let association = &manifests.security_associations[0].spec;
    assert_eq!(association.order, 1_000);
    assert_eq!(association.lifetime_seconds, Some(7_200));
    assert_eq!(association.transform.encryption, Encryption::Aes256Gcm);
    assert_eq!(association.anti_replay.window_seconds, Some(5));
    let rules: Vec<(&str, Action, Protocol)> = association
        .rules
        .iter()
        .map(|rule| (rule.name.as_str(), rule.action, rule.protocol))
        .collect();
    // The two SSH entries mirror each other and are merged into one rule.
    assert_eq!(
        rules,
        [
            ("getvpn-policy-10", Action::Deny, Protocol::Ospf),
            ("getvpn-policy-20", Action::Deny, Protocol::Tcp),
            ("getvpn-policy-40", Action::Deny, Protocol::Udp),
            ("getvpn-policy-50", Action::Permit, Protocol::Any),
        ]
    );
    assert!(association.rules.iter().all(|rule| rule.mirror == Mirror::Auto));
    assert_noted!(import, "crypto isakmp key", Lost, "pre-shared keys are not imported");
    assert_noted!(import, "crypto ipsec transform-set", Changed, "GCM replaces CBC with HMAC");
    assert_noted!(
        import,
        "rekey authentication",
        Hint,
        "kubectl getvpn rsa import getvpn-group --file"
    );
}

#[test]
fn a_multicast_group_with_certificates_keeps_address_port_and_subjects() {
    let import = import(&["02-key-server-multicast.cfg"]);
    let manifests = assert_valid(&import);
    let group = &manifests.groups[0].spec;
    let multicast = group.rekey.multicast.as_ref().expect("multicast");
    assert_eq!((multicast.address.as_str(), multicast.port), ("239.0.1.2", 848));
    assert_eq!(group.rekey.retransmit.attempts, 3);
    assert_eq!(group.rekey.retransmit.period_seconds, 15);
    assert_eq!(group.authorization.mode, AuthorizationMode::Certificate);
    let matches = |subject: &str| {
        group.authorization.subjects.iter().any(|pattern| {
            crds::identity::IdentityPattern {
                kind: crds::identity::IdentityKind::DistinguishedName,
                value: pattern.clone(),
            }
            .matches(crds::identity::IdentityKind::DistinguishedName, subject)
        })
    };
    assert!(matches("CN=r1,OU=GETVPN,O=Example") && matches("OU=GETVPN"));
    assert!(!matches("CN=r1,OU=GETVPN2,O=Example") && !matches("CN=r1,O=Example"));
    let rules = &manifests.security_associations[0].spec.rules;
    assert_eq!(rules.len(), 4, "the mirrored pair is one rule");
    assert_eq!(
        manifests.security_associations[0].spec.anti_replay.window_milliseconds,
        Some(1_500)
    );
}

#[test]
fn merges_key_servers_and_members_across_configurations() {
    let import = import(CASES[3]);
    let manifests = assert_valid(&import);
    assert_eq!(manifests.groups.len(), 1, "one group, described twice");
    let key_servers = manifests.groups[0].spec.key_servers.as_ref().expect("key servers");
    let priorities: Vec<(i32, i32)> =
        key_servers.priorities.iter().map(|entry| (entry.ordinal.0, entry.priority)).collect();
    assert_eq!(priorities, [(0, 75), (1, 90)]);
    // With several key servers, the members' registration SA lifetime is capped at the key servers'
    // lifetime.
    assert_eq!(manifests.groups[0].spec.registration.member_lifetime_seconds, 600);
    assert_eq!(manifests.members.len(), 2);
    assert_eq!(manifests.members[0].spec.key_server_order.len(), 2);
    assert!(manifests.members[1].spec.key_server_order.is_empty());
    assert_eq!(manifests.members[1].spec.local_interface.as_deref(), Some("eth0"));
    assert!(import.notes.iter().any(|note| note.source == "04-group-member-2.cfg"
        && note.message.contains("10.0.0.9 is not a key server")));
    assert_noted!(import, "client registration", Changed, "interface Loopback0 is not protected");
}

#[test]
fn imports_receive_only_and_passive() {
    let import = import(&["09-migration.cfg"]);
    let manifests = load(&import);
    assert_eq!(manifests.groups[0].spec.direction, Direction::ReceiveOnly);
    let member = &manifests.members[0].spec;
    assert_eq!(member.direction, MemberDirection::InboundOnly);
    assert_eq!(member.failure_mode, FailureMode::FailOpen);
    assert_noted!(import, "crypto map M 10", Hint, "no fail-close");
}

#[test]
fn a_pasted_session_without_indentation_is_read_like_a_running_configuration() {
    let manifests = assert_valid(&import(&["10-pasted-flat.cfg"]));
    let group = &manifests.groups[0].spec;
    assert_eq!(group.group_id, 4321);
    assert_eq!(group.key_servers.as_ref().expect("key servers").replicas, 2);
    let association = &manifests.security_associations[0].spec;
    assert_eq!(association.anti_replay.window_seconds, Some(3));
    assert_eq!(association.rules[0].source.0, "172.16.0.0/12");
}
