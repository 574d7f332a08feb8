//! Tests the authorization of certificate requests for gateways and VMs.

use crate::support::{group, load, member};
use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use operator_core::conditions::{conditions, time_from_millis};
use operator_core::group_member::certificate::{Facts, Wanted, judge};
use operator_core::group_member::gateway::finding;
use operator_core::selection::is_gateway;

const SECRET: &str = "  authentication: { mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }\n";
const KEYS: &str =
    "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: keys } }\n";

fn edge() -> Wanted {
    Wanted::of("edge.wan.member.getvpn").expect("a name")
}

/// Requests a certificate for `edge`. Returns the denial reason, or `None` if the request is
/// approved.
fn said(group_spec: &str, member_spec: &str, change: impl Fn(&mut Facts<'_>)) -> Option<String> {
    let text = [
        group("voice", 7, group_spec),
        member("edge", "voice", member_spec),
    ];
    let objects = load(&text.concat());
    let usages = ["digital signature".to_owned(), "client auth".to_owned()];
    let mut facts = Facts {
        user: "jane",
        allowed: true,
        usages: &usages,
        member: Some(&objects.members[0]),
        group: Some(&objects.groups[0]),
        pod_has_name: false,
    };
    change(&mut facts);
    match judge(&edge(), &facts) {
        Ok(group) => {
            assert_eq!(group.metadata.name.as_deref(), Some("voice"));
            None
        }
        Err(refusal) => Some(refusal.reason.to_owned()),
    }
}

#[test]
fn a_certificate_is_for_the_name_of_one_group_member() {
    let wanted = edge();
    assert_eq!(
        (wanted.member.as_str(), wanted.namespace.as_str()),
        ("edge", "wan")
    );
    assert_eq!(wanted.identity(), "edge.wan.member.getvpn");
    for other in [
        "",
        "edge",
        "edge.wan",
        "edge.wan.member.getvpn.",
        ".wan.member.getvpn",
        "edge..member.getvpn",
        "a.edge.wan.member.getvpn",
        "voice-ks.wan.keyserver.getvpn",
        "kubernetes.default.svc",
    ] {
        let refused = Wanted::of(other).expect_err(other);
        assert_eq!(refused.reason, "UnknownName", "{other}");
    }
}

#[test]
fn it_is_signed_for_whoever_may_be_the_member_and_refused_with_the_reason_otherwise() {
    assert_eq!(said("", "", |_| {}), None);
    let refused = |group_spec, member_spec, change: fn(&mut Facts<'_>)| {
        said(group_spec, member_spec, change).expect("the request is denied")
    };
    assert_eq!(refused("", "", |facts| facts.allowed = false), "NotAllowed");
    assert_eq!(
        refused("", "", |facts| facts.member = None),
        "NoGroupMember"
    );
    assert_eq!(refused("", "", |facts| facts.group = None), "NoGroup");
    assert_eq!(
        refused("", "", |facts| facts.pod_has_name = true),
        "NameInUse"
    );
    assert_eq!(refused("", "  podSelector: {}\n", |_| {}), "SelectsPods");
    assert_eq!(refused(SECRET, "", |_| {}), "OtherAuthority");
    assert_eq!(refused(KEYS, "", |_| {}), "NoCertificates");
    let usages = ["cert sign".to_owned()];
    let authority = Facts {
        user: "jane",
        allowed: true,
        usages: &usages,
        member: None,
        group: None,
        pod_has_name: false,
    };
    let refusal = judge(&edge(), &authority).expect_err("CA usages are denied");
    assert_eq!(refusal.reason, "UnknownUsage");
}

#[test]
fn who_may_not_ask_learns_nothing_about_what_there_is() {
    let facts = |member| Facts {
        user: "mallory",
        allowed: false,
        usages: &[],
        member,
        group: None,
        pod_has_name: true,
    };
    let objects = load(&[group("voice", 7, ""), member("edge", "voice", "")].concat());
    let judged = |member| judge(&edge(), &facts(member)).expect_err("the request is denied");
    let refusal = judged(Some(&objects.members[0]));
    assert_eq!(refusal, judged(None));
    assert!(refusal.message.contains("`mallory`"), "{refusal:?}");
}

#[test]
fn a_group_member_is_that_of_a_gateway_once_it_was_certified_while_no_pod_took_part_by_it() {
    let with = |member: &GroupMember, certified, has_pods| {
        let found: Vec<_> = finding(member, certified, has_pods).into_iter().collect();
        let now = time_from_millis(0).expect("a time");
        let status = GroupMemberStatus {
            conditions: conditions(&found, &[], 1, &now),
            ..GroupMemberStatus::default()
        };
        GroupMember {
            status: Some(status),
            ..member.clone()
        }
    };
    let objects = load(
        &[
            member("edge", "voice", ""),
            member("web", "voice", "  podSelector: {}\n"),
        ]
        .concat(),
    );
    let [edge, web] = objects.members.as_slice() else {
        panic!("two members")
    };
    assert!(!is_gateway(edge));
    assert!(!is_gateway(&with(edge, false, false)));
    assert!(
        !is_gateway(&with(edge, true, true)),
        "a GroupMember with pods is not a gateway"
    );
    assert!(!is_gateway(&with(web, true, false)));
    let gateway = with(edge, true, false);
    assert!(is_gateway(&gateway));
    assert!(
        is_gateway(&with(&gateway, false, false)),
        "the gateway condition is permanent"
    );
}

#[test]
fn a_gateway_gets_no_certificate_through_a_reference_to_another_namespace() {
    let member = member("edge", "voice, namespace: platform", "");
    let objects = load(&(group("voice", 7, "") + &member));
    let facts = Facts {
        user: "jane",
        allowed: true,
        usages: &[],
        member: Some(&objects.members[0]),
        group: Some(&objects.groups[0]),
        pod_has_name: false,
    };
    let refusal = judge(&edge(), &facts).expect_err("the request is denied");
    assert_eq!(refusal.reason, "OtherNamespace");
}
