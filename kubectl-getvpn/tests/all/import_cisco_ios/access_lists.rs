//! Tests the conversion of ACLs to rules, plaintext flows and authorised addresses. The result must
//! never allow more plaintext than IOS does.

use crds::v1alpha1::{Action, FailureMode, LocalBypass, Mirror, Protocol};

use super::support::{assert_noted, assert_valid, import};

// GET VPN row 163
#[test]
fn member_acl_deny_allows_plaintext_and_permit_does_not() {
    let import = import(&["01-key-server-unicast.cfg", "03-member-fail-close.cfg"]);
    let manifests = assert_valid(&import);
    let member = &manifests.members[0].spec;
    assert_eq!(manifests.members[0].metadata.name.as_deref(), Some("branch-7"));
    assert_eq!(member.failure_mode, FailureMode::FailClosed);
    let bypass: Vec<_> = member.bypass.iter().map(|flow| flow.protocol_number).collect();
    assert_eq!(bypass, [None, Some(88)]);
    let fail_closed = member.fail_closed.as_ref().expect("fail-close");
    // Inbound and outbound SSH are separate flows, each including its replies. `permit ip any any`
    // produces no flow.
    let allowed: Vec<Protocol> = fail_closed.allow_clear.iter().map(|flow| flow.protocol).collect();
    assert_eq!(allowed, [Protocol::Tcp, Protocol::Tcp, Protocol::Ospf, Protocol::Tcp]);
    assert_eq!(fail_closed.local_bypass, LocalBypass::Exclude, "matches the IOS behaviour");
    let order: Vec<i32> = member.key_server_order.iter().map(|ordinal| ordinal.0).collect();
    assert_eq!(order, [1, 0]);
    assert_noted!(import, "permit ip any any", Hint, "not needed");
}

// GET VPN row 163
#[test]
fn permit_before_deny_never_allows_more_plaintext() {
    let import = import(&["15-inverted-lists.cfg"]);
    let manifests = assert_valid(&import);
    let member = &manifests.members[0].spec;
    let allowed = &member.fail_closed.as_ref().expect("fail-close").allow_clear;
    // The ICMP and SSH entries overlap earlier permit entries, so only NTP remains.
    assert_eq!(allowed.len(), 1, "{allowed:#?}");
    assert_eq!(allowed[0].destination_ports[0].0, "123");
    assert_noted!(import, "deny   icmp any any", Lost, "blocks part of this traffic");
    assert_noted!(import, "deny   icmp any host", Hint, "never matches");
    assert_noted!(
        import,
        "permit tcp any any established",
        Changed,
        "the rest of the entry are blocked"
    );
    assert_noted!(import, "deny   tcp any any eq 22", Lost, "blocks part of this traffic");
    assert_noted!(import, "deny   udp any any eq 123 dscp ef", Lost, "condition `dscp ef`");
    // The same ACL is also the member's local ACL, where IOS drops permitted traffic.
    assert_noted!(
        import,
        "permit icmp any host 10.1.1.1",
        Lost,
        "IOS drops traffic that a member's local access list permits"
    );
}

#[test]
fn unsupported_conditions_never_allow_more_plaintext() {
    let import = import(&["16-conditions.cfg"]);
    let manifests = assert_valid(&import);
    let rules = &manifests.security_associations[0].spec.rules;
    assert!(rules.iter().all(|rule| rule.action == Action::Permit));
    let udp = rules
        .iter()
        .find(|rule| rule.protocol == Protocol::Udp)
        .expect("the UDP rule is kept without its condition");
    assert_eq!(udp.mirror, Mirror::Disabled);
    assert!(rules.iter().any(|rule| rule.protocol_number == Some(97)));
    assert_noted!(import, "deny   tcp any any established", Lost, "condition `established`");
    assert_noted!(import, "deny   icmp any any echo", Lost, "condition `echo`");
    assert_noted!(
        import,
        "permit udp 10.1.0.0",
        Changed,
        "all packets that match the rest of the entry are encrypted"
    );
    assert_noted!(import, "permit udp 10.1.0.0", Hint, "no entry for the reverse direction");
    assert_noted!(import, "permit ip 10.0.0.0 0.255.0.255", Changed, "too many separate prefixes");
    assert_noted!(import, "permit frob", Changed, "unknown protocol");
    assert_noted!(import, "crypto ipsec transform-set", Changed, "authentication-only");
}

#[test]
fn long_acl_is_split_into_several_associations() {
    let import = import(&["13-large-list.cfg"]);
    let manifests = assert_valid(&import);
    let orders: Vec<i32> =
        manifests.security_associations.iter().map(|association| association.spec.order).collect();
    assert_eq!(orders, [300, 301]);
    let rules: usize = manifests
        .security_associations
        .iter()
        .map(|association| association.spec.rules.len())
        .sum();
    assert_eq!(rules, 45);
    assert_noted!(import, "sa ipsec 3", Changed, "too many rules for one SecurityAssociation");
}

#[test]
fn authorization_excludes_addresses_denied_earlier() {
    let manifests = assert_valid(&import(&["14-authorization-holes.cfg"]));
    let addresses: Vec<&str> = manifests.groups[0]
        .spec
        .authorization
        .addresses
        .iter()
        .map(|cidr| cidr.0.as_str())
        .collect();
    assert_eq!(addresses, ["10.1.1.0/32", "10.1.1.2/31", "10.2.2.2/32"]);
}
