//! Tests the authorization of certificate requests for gateways and VMs.

use crate::support::{group, load, member};
use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use operator_core::objects::conditions::{build_conditions, time_from_millis};
use operator_core::resources::group_member::certificate::{
    CertificateSubject, CsrAuthorizationInputs, authorize_csr,
};
use operator_core::resources::group_member::gateway::build_gateway_condition;
use operator_core::resources::pod_selection::is_gateway;

const EXTERNAL_CA_SPEC: &str = "  authentication: { mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }\n";
const PRE_SHARED_KEY_SPEC: &str =
    "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: keys } }\n";

fn edge_subject() -> CertificateSubject {
    CertificateSubject::from_identity("edge.wan.member.getvpn").expect("a name")
}

/// Requests a certificate for `edge`. Returns the denial reason, or `None` if the request is
/// approved.
fn denial_reason(
    group_spec: &str,
    member_spec: &str,
    change: impl Fn(&mut CsrAuthorizationInputs<'_>),
) -> Option<String> {
    let text = [group("voice", 7, group_spec), member("edge", "voice", member_spec)];
    let objects = load(&text.concat());
    let usages = ["digital signature".to_owned(), "client auth".to_owned()];
    let mut inputs = CsrAuthorizationInputs {
        user: "jane",
        allowed: true,
        usages: &usages,
        member: Some(&objects.members[0]),
        group: Some(&objects.groups[0]),
        name_used_by_pod: false,
    };
    change(&mut inputs);
    match authorize_csr(&edge_subject(), &inputs) {
        Ok(group) => {
            assert_eq!(group.metadata.name.as_deref(), Some("voice"));
            None
        }
        Err(denial) => Some(denial.reason.to_owned()),
    }
}

#[test]
fn parses_only_group_member_identities() {
    let subject = edge_subject();
    assert_eq!((subject.member.as_str(), subject.namespace.as_str()), ("edge", "wan"));
    assert_eq!(subject.identity(), "edge.wan.member.getvpn");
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
        let denied = CertificateSubject::from_identity(other).expect_err(other);
        assert_eq!(denied.reason, "UnknownName", "{other}");
    }
}

#[test]
fn approves_authorized_request_and_reports_each_denial_reason() {
    assert_eq!(denial_reason("", "", |_| {}), None);
    let denied = |group_spec, member_spec, change: fn(&mut CsrAuthorizationInputs<'_>)| {
        denial_reason(group_spec, member_spec, change).expect("the request is denied")
    };
    assert_eq!(denied("", "", |inputs| inputs.allowed = false), "NotAllowed");
    assert_eq!(denied("", "", |inputs| inputs.member = None), "NoGroupMember");
    assert_eq!(denied("", "", |inputs| inputs.group = None), "NoGroup");
    assert_eq!(denied("", "", |inputs| inputs.name_used_by_pod = true), "NameInUse");
    assert_eq!(denied("", "  podSelector: {}\n", |_| {}), "SelectsPods");
    assert_eq!(denied(EXTERNAL_CA_SPEC, "", |_| {}), "OtherAuthority");
    assert_eq!(denied(PRE_SHARED_KEY_SPEC, "", |_| {}), "NoCertificates");
    let usages = ["cert sign".to_owned()];
    let ca_request = CsrAuthorizationInputs {
        user: "jane",
        allowed: true,
        usages: &usages,
        member: None,
        group: None,
        name_used_by_pod: false,
    };
    let denial = authorize_csr(&edge_subject(), &ca_request).expect_err("CA usages are denied");
    assert_eq!(denial.reason, "UnknownUsage");
}

#[test]
fn denial_does_not_reveal_objects_to_unauthorized_user() {
    let inputs = |member| CsrAuthorizationInputs {
        user: "mallory",
        allowed: false,
        usages: &[],
        member,
        group: None,
        name_used_by_pod: true,
    };
    let objects = load(&[group("voice", 7, ""), member("edge", "voice", "")].concat());
    let denial_for = |member| {
        authorize_csr(&edge_subject(), &inputs(member)).expect_err("the request is denied")
    };
    let denial = denial_for(Some(&objects.members[0]));
    assert_eq!(denial, denial_for(None));
    assert!(denial.message.contains("`mallory`"), "{denial:?}");
}

#[test]
fn becomes_gateway_when_certified_without_pods() {
    let with_status = |member: &GroupMember, certified, has_pods| {
        let found: Vec<_> =
            build_gateway_condition(member, certified, has_pods).into_iter().collect();
        let now = time_from_millis(0).expect("a time");
        let status = GroupMemberStatus {
            conditions: build_conditions(&found, &[], 1, &now),
            ..GroupMemberStatus::default()
        };
        GroupMember { status: Some(status), ..member.clone() }
    };
    let objects = load(
        &[member("edge", "voice", ""), member("web", "voice", "  podSelector: {}\n")].concat(),
    );
    let [edge, web] = objects.members.as_slice() else { panic!("two members") };
    assert!(!is_gateway(edge));
    assert!(!is_gateway(&with_status(edge, false, false)));
    assert!(
        !is_gateway(&with_status(edge, true, true)),
        "a GroupMember with pods is not a gateway"
    );
    assert!(!is_gateway(&with_status(web, true, false)));
    let gateway = with_status(edge, true, false);
    assert!(is_gateway(&gateway));
    assert!(is_gateway(&with_status(&gateway, false, false)), "the gateway condition is permanent");
}

#[test]
fn denies_gateway_certificate_for_cross_namespace_group() {
    let member = member("edge", "voice, namespace: platform", "");
    let objects = load(&(group("voice", 7, "") + &member));
    let inputs = CsrAuthorizationInputs {
        user: "jane",
        allowed: true,
        usages: &[],
        member: Some(&objects.members[0]),
        group: Some(&objects.groups[0]),
        name_used_by_pod: false,
    };
    let denial = authorize_csr(&edge_subject(), &inputs).expect_err("the request is denied");
    assert_eq!(denial.reason, "OtherNamespace");
}
