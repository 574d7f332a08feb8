//! Tests of third-party members, which support standard G-IKEv2 but not getvpn's private
//! attributes.

use crds::policy::{AntiReplay, Encapsulation, GroupPolicy};
use gikev2::crypto::SignatureAlgorithm;
use gikev2::initiator::RegistrationRejection;
use gikev2::wire::{
    EncryptionId, KeyWrapId, Proposal, ProtocolId, SequenceNumbersId, Transform, TransformType,
};
use keyserver_core::audit::{AuditEvent, RejectionCause};

use super::world::{Member, World, multicast, policy};

/// Returns a policy that standard G-IKEv2 can fully express.
fn standard_policy() -> GroupPolicy {
    let mut standard = policy();
    standard.rekey.transport = multicast();
    for association in &mut standard.security_associations {
        association.encapsulation = Encapsulation::Raw;
        association.anti_replay = AntiReplay::Counter;
    }
    standard
}

/// Registers a third-party member and returns the rejection cause, or `None` if the member was
/// admitted.
fn rejection_cause(policy: &GroupPolicy, capabilities: &[Proposal]) -> Option<RejectionCause> {
    let mut world = World::new(1, 31);
    world.put_policy(policy).expect("accepted");
    let mut member = Member::new(1);
    member.private_extensions = false;
    member.capabilities = capabilities.to_vec();
    world.add_member(member, 0);
    world.settle();
    let mut causes = world.audit.iter().filter_map(|event| match event {
        AuditEvent::RegistrationDenied { cause, .. } => Some(*cause),
        _ => None,
    });
    let cause = causes.next_back();
    let member = world.member(1);
    assert_eq!(member.rejection, cause.map(|_| RegistrationRejection::NoProposalChosen));
    assert_eq!(member.keys.is_empty(), cause.is_some());
    cause
}

#[test]
fn rejects_third_party_member_if_policy_needs_private_attributes() {
    assert_eq!(rejection_cause(&standard_policy(), &[]), None);
    let mut in_udp = standard_policy();
    in_udp.security_associations[0].encapsulation = Encapsulation::Udp;
    assert_eq!(rejection_cause(&in_udp, &[]), Some(RejectionCause::Encapsulation));
    let mut timed = standard_policy();
    timed.security_associations[0].anti_replay = AntiReplay::TimeBased { window_ms: 5_000 };
    assert_eq!(rejection_cause(&timed, &[]), Some(RejectionCause::AntiReplay));
    let mut unicast = standard_policy();
    unicast.rekey.transport = policy().rekey.transport;
    assert_eq!(rejection_cause(&unicast, &[]), Some(RejectionCause::RekeyTransport));
}

#[test]
fn rejects_third_party_member_if_selectors_are_inexact() {
    let mut two = standard_policy();
    let rules = &mut two.security_associations[0].rules;
    let mut other = rules[0].clone();
    (other.name, other.source) = ("other".into(), "192.168.0.0/16".parse().expect("a network"));
    rules.push(other);
    assert_eq!(rejection_cause(&two, &[]), Some(RejectionCause::Rules));
    let mut ports = standard_policy();
    let rule = &mut ports.security_associations[0].rules[0];
    (rule.protocol, rule.destination_ports) = (Some(6), vec![(80, 90)]);
    assert_eq!(rejection_cause(&ports, &[]), None);
    ports.security_associations[0].rules[0].destination_ports.push((443, 443));
    assert_eq!(rejection_cause(&ports, &[]), Some(RejectionCause::Rules));
}

#[test]
fn rejects_member_with_non_numeric_group_id() {
    let mut world = World::new(1, 32);
    world.put_policy(&standard_policy()).expect("accepted");
    let mut member = Member::new(1);
    member.group_name = Some(gikev2::wire::Identification::from_key_id(b"voice"));
    world.add_member(member, 0);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::InvalidGroupId));
    assert_eq!(world.last_rejection(), Some(("KeyID:voice", RejectionCause::NonNumericGroupId)));
}

#[test]
fn capabilities_must_include_every_group_algorithm() {
    let gcm = |bits| Transform::new_encryption(EncryptionId::AES_GCM_16, Some(bits));
    let signature = |it: SignatureAlgorithm| {
        Transform::new_rekey_signature_authentication(it.algorithm_identifier())
    };
    let supported = [
        Proposal::new(
            1,
            ProtocolId::ESP,
            vec![gcm(256), Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32)],
        ),
        Proposal::new(
            1,
            ProtocolId::GIKE_UPDATE,
            vec![
                gcm(256),
                Transform::new_key_wrap(KeyWrapId::KW_5649_256),
                signature(SignatureAlgorithm::Ed25519),
            ],
        ),
    ];
    assert_eq!(rejection_cause(&standard_policy(), &supported), None);
    let others = [
        (0, gcm(128)),
        (0, Transform::new_sequence_numbers(SequenceNumbersId::SEQUENTIAL_32)),
        (1, gcm(128)),
        (1, Transform::new_key_wrap(KeyWrapId::KW_5649_128)),
        (1, signature(SignatureAlgorithm::EcdsaSha256)),
    ];
    for (proposal, other) in others {
        let mut unsupported = supported.clone();
        let transforms = &mut unsupported[proposal].transforms;
        let same_type = |it: &&mut Transform| it.transform_type == other.transform_type;
        *transforms.iter_mut().find(same_type).expect("a transform of the same type") =
            other.clone();
        let cause = Some(RejectionCause::Capabilities);
        assert_eq!(rejection_cause(&standard_policy(), &unsupported), cause, "{other:?}");
        unsupported[proposal].transforms.push(supported[proposal].transforms[0].clone());
        if other.transform_type == TransformType::ENCRYPTION {
            assert_eq!(
                rejection_cause(&standard_policy(), &unsupported),
                None,
                "listing {other:?} next to the group's cipher should be accepted"
            );
        }
    }
}
