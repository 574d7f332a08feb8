//! Tests of third-party members, which support standard G-IKEv2 but not getvpn's private
//! attributes.

use crds::policy::{AntiReplay, Encapsulation, GroupPolicy};
use gikev2::crypto::SignatureAlgorithm;
use gikev2::initiator::Refusal;
use gikev2::wire::{
    EncryptionId, KeyWrapId, Proposal, ProtocolId, SequenceNumbersId, Transform, TransformType,
};
use keyserver_core::audit::{AuditEvent, RefusalCause};

use super::world::{Member, World, multicast, policy};

/// Returns a policy that standard G-IKEv2 can fully express.
fn plain() -> GroupPolicy {
    let mut plain = policy();
    plain.rekey.transport = multicast();
    for association in &mut plain.security_associations {
        association.encapsulation = Encapsulation::Raw;
        association.anti_replay = AntiReplay::Counter;
    }
    plain
}

/// Registers a third-party member and returns the rejection cause, or `None` if the member was
/// admitted.
fn refused(policy: &GroupPolicy, capabilities: &[Proposal]) -> Option<RefusalCause> {
    let mut world = World::new(1, 31);
    world.put_policy(policy).expect("accepted");
    let mut member = Member::new(1);
    member.private_extensions = false;
    member.capabilities = capabilities.to_vec();
    world.add(member, 0);
    world.settle();
    let mut causes = world.audit.iter().filter_map(|event| match event {
        AuditEvent::Refused { cause, .. } => Some(*cause),
        _ => None,
    });
    let cause = causes.next_back();
    let member = world.member(1);
    assert_eq!(member.refusal, cause.map(|_| Refusal::NoProposalChosen));
    assert_eq!(member.keys.is_empty(), cause.is_some());
    cause
}

#[test]
fn a_member_that_cannot_be_told_how_packets_travel_is_refused() {
    assert_eq!(refused(&plain(), &[]), None);
    let mut in_udp = plain();
    in_udp.security_associations[0].encapsulation = Encapsulation::Udp;
    assert_eq!(refused(&in_udp, &[]), Some(RefusalCause::Encapsulation));
    let mut timed = plain();
    timed.security_associations[0].anti_replay = AntiReplay::TimeBased { window_ms: 5_000 };
    assert_eq!(refused(&timed, &[]), Some(RefusalCause::AntiReplay));
    let mut unicast = plain();
    unicast.rekey.transport = policy().rekey.transport;
    assert_eq!(refused(&unicast, &[]), Some(RefusalCause::RekeyTransport));
}

#[test]
fn a_member_that_would_encrypt_more_than_the_rules_say_is_refused() {
    let mut two = plain();
    let rules = &mut two.security_associations[0].rules;
    let mut other = rules[0].clone();
    (other.name, other.source) = ("other".into(), "192.168.0.0/16".parse().expect("a network"));
    rules.push(other);
    assert_eq!(refused(&two, &[]), Some(RefusalCause::Rules));
    let mut ports = plain();
    let rule = &mut ports.security_associations[0].rules[0];
    (rule.protocol, rule.destination_ports) = (Some(6), vec![(80, 90)]);
    assert_eq!(refused(&ports, &[]), None);
    ports.security_associations[0].rules[0]
        .destination_ports
        .push((443, 443));
    assert_eq!(refused(&ports, &[]), Some(RefusalCause::Rules));
}

#[test]
fn a_member_that_names_its_group_by_a_text_is_refused_with_the_reason() {
    let mut world = World::new(1, 32);
    world.put_policy(&plain()).expect("accepted");
    let mut member = Member::new(1);
    member.group_name = Some(gikev2::wire::Identification::key_id(b"voice"));
    world.add(member, 0);
    world.settle();
    assert_eq!(world.member(1).refusal, Some(Refusal::InvalidGroupId));
    assert_eq!(
        world.last_refusal(),
        Some(("KeyID:voice", RefusalCause::GroupName))
    );
}

#[test]
fn each_algorithm_of_the_group_must_be_among_those_that_a_member_names_of_its_type() {
    let gcm = |bits| Transform::encryption(EncryptionId::AES_GCM_16, Some(bits));
    let signature =
        |it: SignatureAlgorithm| Transform::digital_signature(it.algorithm_identifier());
    let able = [
        Proposal::new(
            1,
            ProtocolId::ESP,
            vec![
                gcm(256),
                Transform::sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
            ],
        ),
        Proposal::new(
            1,
            ProtocolId::GIKE_UPDATE,
            vec![
                gcm(256),
                Transform::key_wrap(KeyWrapId::KW_5649_256),
                signature(SignatureAlgorithm::Ed25519),
            ],
        ),
    ];
    assert_eq!(refused(&plain(), &able), None);
    let others = [
        (0, gcm(128)),
        (
            0,
            Transform::sequence_numbers(SequenceNumbersId::SEQUENTIAL_32),
        ),
        (1, gcm(128)),
        (1, Transform::key_wrap(KeyWrapId::KW_5649_128)),
        (1, signature(SignatureAlgorithm::EcdsaSha256)),
    ];
    for (proposal, other) in others {
        let mut unable = able.clone();
        let transforms = &mut unable[proposal].transforms;
        let same_type = |it: &&mut Transform| it.transform_type == other.transform_type;
        *transforms
            .iter_mut()
            .find(same_type)
            .expect("a transform of the same type") = other.clone();
        let cause = Some(RefusalCause::Capabilities);
        assert_eq!(refused(&plain(), &unable), cause, "{other:?}");
        unable[proposal]
            .transforms
            .push(able[proposal].transforms[0].clone());
        if other.transform_type == TransformType::ENCRYPTION {
            assert_eq!(
                refused(&plain(), &unable),
                None,
                "listing {other:?} next to the group's cipher should be accepted"
            );
        }
    }
}
