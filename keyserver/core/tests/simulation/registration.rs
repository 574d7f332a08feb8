use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use crds::admin::request::EvictTogetherRequest;
use crds::identity::{IdentityKind, IdentityPattern};
use gikev2::responder::RegistrationRejection;
use gikev2::wire::{
    EncryptionId, IdType, Identification, KeyWrapId, Proposal, ProtocolId, Transform, TransformType,
};
use keyserver_core::audit::{AuditEvent, RejectionCause};
use keyserver_core::identity::MemberIdentity;
use keyserver_core::outcome::{CommandError, Outcome};
use keyserver_core::secret::SecretBytes;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::command::{Action, Command, CommandKey, RegisterParams};

use crate::world::{GROUP, GROUP_ID, Member, World, multicast, policy};

// GET VPN row 66
#[test]
fn a_member_gets_the_current_and_the_staged_key_from_any_key_server() {
    let mut world = World::new(3, 1);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    for number in 1..=3 {
        assert_eq!(world.member(number).keys.len(), 2);
        assert_eq!(world.member(number).sender_ids.len(), 1);
    }
    let now = world.now;
    let first = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert_eq!(world.member(2).outbound_spi(now, 1), Some(first));
    assert!(world.member(3).can_decrypt(now, first));
    // Member 1 registered with a secondary, and member 3 with the primary.
    let rows = world.primary().members(GROUP).expect("the group");
    let registered_by = |identity: &str, key_server: &str| {
        rows.iter().any(|row| row.identity.contains(identity) && row.key_server == key_server)
    };
    assert!(registered_by("m-1.", "ks-1") && registered_by("m-3.", "ks-0"));
    let mut material = |number| world.member(number).keys[&first].material.clone();
    assert_eq!(material(1), material(3));
}

#[test]
fn prestaged_keys_decide_how_many_keys_a_member_holds() {
    for prestaged in 0..=3 {
        let mut world = World::new(1, 2);
        let mut policy = policy();
        policy.prestaged_keys = prestaged;
        policy.security_associations[0].lifetime_ms = 30_000;
        world.put_policy(&policy).expect("accepted");
        world.join(1);
        assert_eq!(world.member(1).keys.len(), 1 + usize::from(prestaged));
    }
}

#[test]
fn every_registration_gets_fresh_sender_ids_and_replaces_the_earlier_one() {
    let mut world = World::new(2, 3);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    let before = world.member(1).sender_ids.clone();
    world.reregister(1, 1);
    world.settle();
    let after = world.member(1).sender_ids.clone();
    assert_ne!(before, after);
    let members = world.primary().members(GROUP).expect("the group");
    assert_eq!(members.len(), 2);
    assert!(members.iter().any(|row| row.sender_ids == after));
}

#[test]
fn a_receiver_gets_no_sender_id() {
    let mut world = World::new(1, 4);
    world.put_policy(&policy()).expect("accepted");
    let mut member = Member::new(1);
    member.sender = false;
    world.add_member(member, 0);
    world.settle();
    assert_eq!(world.member(1).registrations, 1);
    assert!(world.member(1).sender_ids.is_empty());
    assert_eq!(world.status().sender_ids_used, 0);
}

#[test]
fn only_authorised_identities_and_addresses_are_admitted() {
    let mut world = World::new(1, 5);
    let mut policy = policy();
    let pattern = IdentityPattern { kind: IdentityKind::Fqdn, value: "m-1.*".to_owned() };
    policy.authorization.identities = vec![pattern];
    world.put_policy(&policy).expect("accepted");
    world.add_member(Member::new(1), 0);
    world.add_member(Member::new(2), 0);
    world.settle();
    assert_eq!(world.member(1).registrations, 1);
    assert_eq!(world.member(2).rejection, Some(RegistrationRejection::AuthorizationFailed));

    policy.authorization.identities.clear();
    policy.authorization.addresses = vec!["10.1.2.0/24".parse().expect("a network")];
    world.put_policy(&policy).expect("accepted");
    world.reregister(1, 0);
    world.reregister(2, 0);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::AuthorizationFailed));
    assert_eq!(world.member(2).registrations, 1);
}

// GET VPN row 24
#[test]
fn member_without_group_cipher_gets_no_proposal_chosen() {
    let mut world = World::new(1, 6);
    world.put_policy(&policy()).expect("accepted");
    let offering = |cipher| {
        vec![
            Proposal::new(1, ProtocolId::ESP, vec![cipher]),
            Proposal::new(
                1,
                ProtocolId::GIKE_UPDATE,
                vec![Transform::new_key_wrap(KeyWrapId::KW_5649_256)],
            ),
        ]
    };
    let mut incompatible = Member::new(1);
    incompatible.capabilities =
        offering(Transform::new_encryption(EncryptionId::AES_GCM_16, Some(128)));
    let mut compatible = Member::new(2);
    compatible.capabilities =
        offering(Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)));
    world.add_member(incompatible, 0);
    world.add_member(compatible, 0);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::NoProposalChosen));
    assert!(world.member(1).keys.is_empty(), "no key is sent");
    assert!(world.audit.iter().any(|event| matches!(event,
        AuditEvent::RegistrationDenied { identity, cause: RejectionCause::Capabilities, .. }
            if identity == "FQDN:m-1.member.getvpn")));
    assert_eq!(world.member(2).registrations, 1);
}

/// Returns whether a member with these capabilities can join the group.
fn can_join(capabilities: Vec<Proposal>) -> bool {
    let mut world = World::new(1, 11);
    world.put_policy(&policy()).expect("accepted");
    let mut member = Member::new(1);
    member.capabilities = capabilities;
    world.add_member(member, 0);
    world.settle();
    let member = world.member(1);
    assert_eq!(
        member.rejection.is_none(),
        member.registrations == 1,
        "the member should be either registered or rejected"
    );
    assert!(matches!(member.rejection, None | Some(RegistrationRejection::NoProposalChosen)));
    member.registrations == 1
}

fn aes_256_and_key_wrap(esp: u8, rekey: u8) -> Vec<Proposal> {
    let cipher = Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256));
    let wrap = Transform::new_key_wrap(KeyWrapId::KW_5649_256);
    vec![
        Proposal::new(esp, ProtocolId::ESP, vec![cipher]),
        Proposal::new(rekey, ProtocolId::GIKE_UPDATE, vec![wrap]),
    ]
}

#[test]
fn an_spi_in_the_capabilities_is_ignored() {
    let mut capabilities = aes_256_and_key_wrap(1, 1);
    capabilities[0].spi = vec![1, 2, 3, 4];
    capabilities[1].spi = vec![5; 16];
    assert!(can_join(capabilities));
}

#[test]
fn transform_types_that_do_not_belong_to_a_protocol_are_ignored() {
    let mut capabilities = aes_256_and_key_wrap(1, 1);
    capabilities[0].transforms.push(Transform::new(TransformType(200), 7));
    capabilities[0].transforms.push(Transform::new_key_wrap(KeyWrapId(1)));
    capabilities[1].transforms.push(Transform::new(TransformType(200), 7));
    assert!(can_join(capabilities));
    // A key wrap transform only counts if it is in the Rekey SA's proposal.
    let mut misplaced = aes_256_and_key_wrap(1, 1);
    let wrap = misplaced[1].transforms.remove(0);
    misplaced[0].transforms.push(wrap);
    assert!(!can_join(misplaced));
}

#[test]
fn capabilities_must_share_one_proposal_number() {
    let proposal = |number, protocol, transform| Proposal::new(number, protocol, vec![transform]);
    let other_cipher = || Transform::new_encryption(EncryptionId::AES_GCM_16, Some(128));
    let other_wrap = || Transform::new_key_wrap(KeyWrapId(1));
    // Proposal set 1 has only the right cipher, and set 2 has only the right key wrap algorithm.
    let mut split = aes_256_and_key_wrap(1, 2);
    split.push(proposal(1, ProtocolId::GIKE_UPDATE, other_wrap()));
    split.push(proposal(2, ProtocolId::ESP, other_cipher()));
    assert!(!can_join(split.clone()));
    split.extend(aes_256_and_key_wrap(3, 3));
    assert!(can_join(split));
}

#[test]
fn leaving_removes_member_from_only_that_group() {
    const OTHER_GROUP: &str = "branch-data";
    let mut world = World::new(1, 12);
    world.put_policy(&policy()).expect("accepted");
    let mut other = policy();
    (other.name, other.group_id) = (OTHER_GROUP.to_owned(), 4321);
    world.put_policy(&other).expect("accepted");
    world.join(2);
    let mut elsewhere = Member::new(3);
    elsewhere.group = 4321;
    elsewhere.identity = world.member(1).identity.clone();
    world.add_member(elsewhere, 0);
    world.settle();
    let count = |world: &mut World, group| world.primary().members(group).expect("a group").len();
    assert_eq!((count(&mut world, GROUP), count(&mut world, OTHER_GROUP)), (2, 1));
    let now = world.now;
    let mut entropy = test_support::SeededEntropy::new(99);
    let initiator = world.member(1).initiator.as_mut().expect("an IKE SA");
    let group = Identification::from_group_id(crate::world::GROUP_ID);
    assert!(initiator.leave_group(now, &group, false, &mut entropy));
    world.settle();
    assert_eq!((count(&mut world, GROUP), count(&mut world, OTHER_GROUP)), (1, 1));
    let left = world.primary().members(GROUP).expect("the group");
    assert!(left.iter().all(|row| !row.identity.contains("m-1.")));
}

#[test]
fn audit_log_records_whether_member_left_over_unusable_policy() {
    for policy_unusable in [true, false] {
        let mut world = World::new(1, 14);
        world.put_policy(&policy()).expect("accepted");
        world.join(2);
        let now = world.now;
        let mut entropy = test_support::SeededEntropy::new(99);
        let initiator = world.member(1).initiator.as_mut().expect("an IKE SA");
        let group = Identification::from_group_id(crate::world::GROUP_ID);
        assert!(initiator.leave_group(now, &group, policy_unusable, &mut entropy));
        world.settle();
        assert_eq!(world.primary().members(GROUP).expect("the group").len(), 1);
        let left = world.audit.iter().find(|event| matches!(event, AuditEvent::Left { .. }));
        let left = left.expect("an audit record");
        let AuditEvent::Left { group, identity, policy_unusable: found, .. } = left else {
            panic!("{left:?}");
        };
        assert_eq!(group, GROUP);
        assert!(identity.contains("m-1."), "{identity}");
        assert_eq!(*found, policy_unusable);
    }
}

#[test]
fn sender_id_width_is_sent_only_to_senders() {
    let mut world = World::new(1, 13);
    world.put_policy(&policy()).expect("accepted");
    let mut receiver = Member::new(2);
    receiver.sender = false;
    world.add_member(Member::new(1), 0);
    world.add_member(receiver, 0);
    world.settle();
    assert_eq!(world.member(1).sender_id_bits, Some(24));
    assert_eq!(world.member(2).registrations, 1);
    assert_eq!(world.member(2).sender_id_bits, None);
}

// GET VPN row 23
#[test]
fn rejects_registration_for_unknown_group_or_without_quorum() {
    let mut world = World::new(1, 7);
    world.add_member(Member::new(1), 0);
    world.advance(Duration::from_secs(1));
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::InvalidGroupId));
    assert!(world.member(1).keys.is_empty() && world.member(1).receiver.is_none());
    assert!(world.audit.iter().any(|event| matches!(event,
        AuditEvent::RegistrationDenied { group, cause: RejectionCause::GroupNotFound, .. } if group == "1234")));
    world.put_policy(&policy()).expect("accepted");
    world.settle();
    world.elect(None);
    world.reregister(1, 0);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::RegistrationFailed));
    assert_eq!(world.member(1).registrations, 0);
}

#[test]
fn nothing_is_granted_before_it_is_committed() {
    let mut world = World::new(1, 8);
    world.put_policy(&policy()).expect("accepted");
    world.settle();
    world.commit_budget = 0;
    world.add_member(Member::new(1), 0);
    world.advance(Duration::from_secs(5));
    assert_eq!(world.member(1).registrations, 0);
    world.commit_budget = usize::MAX;
    world.advance(Duration::from_secs(3));
    assert_eq!(world.member(1).registrations, 1);
    let status = world.primary();
    let used = status
        .state()
        .group(crate::world::GROUP_ID)
        .map(|group| group.sender_ids.allocated_count());
    assert_eq!(used, Some(1), "a retried proposal should allocate only one Sender-ID");
}

#[test]
fn sender_id_exhaustion_starts_new_epoch_with_new_keys() {
    let mut world = World::new(1, 9);
    let mut policy = policy();
    policy.sender_id_bits = 8;
    world.put_policy(&policy).expect("accepted");
    // Use enough members that no member hits the registration rate limit.
    world.join(30);
    let old: Vec<_> = world.member(1).keys.keys().copied().collect();
    for number in (1..=30).cycle().take(226) {
        world.reregister(number, 0);
        world.settle();
    }
    assert_eq!(world.status().sender_ids_used, 256);
    world.reregister(1, 0);
    world.advance(Duration::from_secs(1));
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::RegistrationFailed));
    assert!(world.member(1).excluded, "all members should be required to re-register");
    world.reregister(1, 0);
    world.settle();
    assert_eq!(world.member(1).sender_ids, [0]);
    // The member keeps its old keys until the new keys are active and the deactivation delay has
    // passed.
    let deactivation_delay = world.member(1).deactivation_delay;
    world.advance(Duration::from_secs(10) + deactivation_delay);
    assert!(world.member(1).keys.keys().all(|spi| !old.contains(spi)));
    assert_eq!(world.status().epoch, 2);
}

#[test]
fn full_key_tree_rejects_members_until_departed_leaves_are_freed() {
    let mut world = World::new(1, 10);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy.rekey.batch_size = 1_000;
    policy.rekey.retransmit_attempts = 0;
    policy.rekey.eviction_threshold = 1;
    world.put_policy(&policy).expect("accepted");
    world.settle();
    for number in 1..=16_384 {
        assert!(matches!(register(&mut world, number), Outcome::Registered { .. }));
    }
    let full = Outcome::Refused(CommandError::GroupFull);
    assert_eq!(register(&mut world, 16_385), full);
    // No member acknowledges the rekey, so all are removed. The next KEK rekey frees their leaves.
    let group = GROUP.to_owned();
    let request = AdminRequest::Rekey { group, replace: false, key_encryption_key: false };
    world.admin(request).expect("a rekey");
    world.advance(Duration::from_secs(3));
    assert_eq!(world.status().members, 0);
    assert_eq!(register(&mut world, 16_386), full);
    world.advance(Duration::from_secs(1));
    assert!(matches!(register(&mut world, 16_387), Outcome::Registered { .. }));
}

#[test]
fn a_member_of_a_large_group_can_be_evicted_after_many_others_left() {
    let mut world = World::new(1, 11);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy.rekey.transport = multicast();
    world.put_policy(&policy).expect("accepted");
    let mut registration_ids = Vec::new();
    for number in 1..=2_000 {
        let Outcome::Registered { registration_id, .. } = register(&mut world, number) else {
            panic!("member {number} was rejected");
        };
        // Remove every fifth member, so that almost all inner keys of the tree must be replaced.
        if number % 5 == 0 {
            registration_ids.push(registration_id);
        }
    }
    let action = Action::RemoveMembers { group_id: GROUP_ID, registration_ids };
    commit(&mut world, 0, action);
    let departed = |world: &mut World| {
        let group = world.primary().state().group(GROUP_ID).expect("the group");
        group.members.former_member_leaves().len()
    };
    assert_eq!(departed(&mut world), 400);
    let group = GROUP.to_owned();
    let evict = AdminRequest::Evict { group: group.clone(), member: "m-1".to_owned() };
    world.admin(evict).expect("evicted");
    assert_eq!(world.status().members, 1_599);
    // The keys that exclude all departed members do not fit in one message. Later KEK rekeys
    // exclude the rest.
    for _ in 0..3 {
        world.advance(Duration::from_secs(5));
        let request =
            AdminRequest::Rekey { group: group.clone(), replace: false, key_encryption_key: true };
        world.admin(request).expect("a rekey");
    }
    assert_eq!(departed(&mut world), 0);

    let spread = (1..).map(|index| format!("m-{}", index * 30 + 2));
    let evict = AdminRequest::EvictTogether {
        group,
        member: "m-2".to_owned(),
        others: spread.take(EvictTogetherRequest::MAX_OTHERS).collect(),
    };
    world.admin(evict).expect("the largest request fits into a rekey");
    assert_eq!(world.status().members, 1_535);
}

#[test]
fn eviction_covers_all_names_in_certificate() {
    let mut world = World::new(1, 12);
    world.put_policy(&policy()).expect("accepted");
    let host = MemberIdentity::new(&Identification::from_fqdn("m-1"), None);
    let subject = Identification::new(IdType::DER_ASN1_DN, b"name");
    let subject = MemberIdentity::new(&subject, Some("CN=m-1"));
    let register_both_names = |world: &mut World, first: u32| {
        world.advance(Duration::from_secs(1));
        [(first, &host, &subject), (first + 1, &subject, &host)].map(|(number, name, other)| {
            register_as(world, number, name.clone(), vec![other.clone()])
        })
    };
    let admitted = |outcome: &Outcome| matches!(outcome, Outcome::Registered { .. });
    assert!(register_both_names(&mut world, 1).iter().all(admitted));
    assert!(admitted(&register(&mut world, 3)));
    let group = GROUP.to_owned();
    let member = "m-1".to_owned();
    let evict = AdminRequest::Evict { group: group.clone(), member: member.clone() };
    world.admin(evict).expect("evicted");
    assert_eq!(world.status().members, 1);
    let refused = Outcome::Refused(CommandError::Evicted);
    assert_eq!(register_both_names(&mut world, 4), [refused.clone(), refused]);
    let admit = AdminRequest::Admit { group, member };
    world.admin(admit).expect("admitted");
    assert!(register_both_names(&mut world, 6).iter().all(admitted));
}

/// The address of synthetic members, which exist only in the Raft log.
pub(crate) const SYNTHETIC_MEMBER_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 200, 0, 1)), 848);

/// Registers a synthetic member by committing a command directly, without an IKE exchange.
fn register(world: &mut World, number: u32) -> Outcome {
    let name = Identification::from_fqdn(&format!("m-{number}"));
    register_as(world, number, MemberIdentity::new(&name, None), Vec::new())
}

pub(crate) fn register_as(
    world: &mut World,
    number: u32,
    identity: MemberIdentity,
    other_names: Vec<MemberIdentity>,
) -> Outcome {
    let address = SYNTHETIC_MEMBER_ADDRESS;
    let register = RegisterParams {
        group_id: GROUP_ID,
        identity,
        other_names,
        sender_ids: 1,
        local: address,
        remote: address,
        acknowledges: true,
        acknowledgement_key: SecretBytes::new(vec![0; 32]),
        fragmentation: true,
        used_traffic_keys: Vec::new(),
        tree_entropy: SecretBytes::random(224, &mut world.entropy),
        key_server: String::new(),
    };
    commit(world, number, Action::Register(Box::new(register)))
}

/// Commits an action directly to the log, using `number` as its idempotency key.
fn commit(world: &mut World, number: u32, action: Action) -> Outcome {
    let mut key = [0; 16];
    key[..4].copy_from_slice(&number.to_be_bytes());
    let time = world.primary().state().time().plus_millis(1);
    world.commit(&Command {
        key: CommandKey(key),
        time,
        unix_ms: 0,
        proposer: String::new(),
        action,
    })
}
