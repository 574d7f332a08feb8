//! The addresses and the identity of a gateway or VM.

use crds::v1alpha1::GroupMember;
use operator_core::member_status::policy_coverage::build_uncovered_host_condition;
use operator_core::resources::{host, namespace, policy};

use crate::support::{association, group, load, member, permit};

fn host(name: &str, addresses: &str) -> GroupMember {
    let token = format!("{{ sha256: {}, expiryTime: '2030-01-01T00:00:00Z' }}", "a".repeat(64));
    let spec = format!(
        "  host: {{ addresses: [{addresses}], podNetworks: [10.244.0.0/16], token: {token} }}\n"
    );
    load(&member(name, "wan", &spec)).members.remove(0)
}

fn group_with_rule(rule: &str) -> crds::Manifests {
    load(&(group("wan", 1, "") + &association("all", "wan", 1, &[rule], "")))
}

const BETWEEN_MEMBERS: &str = "name: all, action: Permit, between: Members";

#[test]
fn host_cannot_claim_what_belongs_to_others() {
    let all = group_with_rule(BETWEEN_MEMBERS);
    let first = host("a", "192.0.2.1/32, 10.7.0.0/16");
    for (addresses, expected) in [
        ("192.0.2.2/32, 10.7.0.0/16", "accepted"),
        ("192.0.2.2/32, 10.7.1.0/24", "host `a`"),
        ("192.0.2.1/32", "host `a`"),
        ("192.0.2.9/32", "a node"),
        ("192.0.2.2/32, 10.244.9.0/24", "the pod network"),
        ("192.0.2.2/32, 0.0.0.0/0", "not a routable"),
        ("10.8.0.0/16", "address of the gateway"),
    ] {
        let members = [host("b", addresses)];
        let report =
            namespace::validate_resources(&all.groups, &all.security_associations, &members);
        let nodes = [("192.0.2.9/32".parse().expect("a network"), "a node")];
        let rejection = report.rejections().next().cloned().or(host::check_overlaps(
            &members[0],
            &[&first],
            nodes,
        )
        .err());
        let result = rejection.map_or("accepted".to_owned(), |it| it.to_string());
        assert!(result.contains(expected), "{addresses}: {result}");
    }
}

#[test]
fn new_token_retires_the_host_that_used_the_old_one() {
    let mut member = host("db", "192.0.2.1/32");
    let first = host::current_name(&member).expect("a host");
    member.metadata.finalizers =
        Some(vec!["example.com/other".to_owned(), host::finalizer(&first)]);
    assert!(host::is_token_used(&member) && host::retired_names(&member).is_empty());
    member.spec.host.as_mut().expect("a host").token.sha256 = "b".repeat(64);
    assert!(!host::is_token_used(&member));
    assert_eq!(host::retired_names(&member), [first]);
}

#[test]
fn host_with_a_file_is_told_that_no_rule_covers_it() {
    for (rule, is_told) in [(BETWEEN_MEMBERS, true), (&permit("all", "10.0.0.0/8"), false)] {
        let all = group_with_rule(rule);
        let report =
            namespace::validate_resources(&all.groups, &all.security_associations, &all.members);
        let policy = policy::build(report.group("wan").expect("accepted")).expect("valid");
        assert_eq!(build_uncovered_host_condition(&policy).is_some(), is_told);
    }
}
