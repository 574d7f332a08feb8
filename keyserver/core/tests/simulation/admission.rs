//! Tests of admission control in the IKE responder that all groups share.

use std::net::IpAddr;
use std::time::Duration;

use crds::policy::{self, GroupPolicy, IkeKeyExchange, RegistrationPolicy};
use gikev2::exchange::proposal::IkeProposal;
use gikev2::responder::{RegistrationRejection, RejectReason};
use gikev2::wire::ExchangeType;
use keyserver_core::audit::{AuditEvent, RejectionCause};
use keyserver_core::server::AdminRequest;

use crate::world::{GROUP, GROUP_ID, Member, World, policy};

const STRONG_PROPOSAL: &str = "AES256GCM-SHA384-X25519MLKEM768";
const WEAK_PROPOSAL: &str = "AES256GCM-SHA384-ECP256";

/// Returns a group policy that accepts only `key_exchange`.
fn policy_with_key_exchange(
    name: &str,
    group_id: u32,
    key_exchange: IkeKeyExchange,
) -> GroupPolicy {
    let mut policy = policy();
    policy.name = name.to_owned();
    policy.group_id = group_id;
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy.registration.proposals =
        vec![policy::IkeProposal { key_exchange, ..policy::IkeProposal::default() }];
    policy
}

fn member_with_proposals(number: u8, group: u32, proposals: &[&str]) -> Member {
    let mut member = Member::new(number);
    member.group = group;
    let parse = |text: &&str| text.parse::<IkeProposal>().expect("a proposal");
    member.proposals = proposals.iter().map(parse).collect();
    member
}

fn proposals(world: &mut World, name: &str) -> Vec<String> {
    let now = world.now;
    let status = world.primary().group_status(now, name);
    status.expect("the group").proposals
}

#[test]
fn rejects_proposal_that_only_another_group_accepts() {
    let mut world = World::new(2, 90);
    for policy in [
        policy_with_key_exchange("strict", 1, IkeKeyExchange::X25519MlKem768),
        policy_with_key_exchange("lenient", 2, IkeKeyExchange::Ecp256),
    ] {
        world.put_policy(&policy).expect("accepted");
    }
    world.add_member(member_with_proposals(1, 1, &[WEAK_PROPOSAL]), 1);
    world.add_member(member_with_proposals(2, 1, &[STRONG_PROPOSAL]), 1);
    world.add_member(member_with_proposals(3, 2, &[WEAK_PROPOSAL]), 1);
    world.add_member(member_with_proposals(4, 1, &["AES256GCM-SHA256-X25519MLKEM768"]), 1);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::NoProposalChosen));
    assert!(world.member(1).keys.is_empty());
    assert!(world.audit.iter().any(|event| matches!(event,
        AuditEvent::RegistrationDenied { group, identity, cause: RejectionCause::Proposal, .. }
            if group == "strict" && identity == "FQDN:m-1.member.getvpn")));
    for (number, text) in [(2, STRONG_PROPOSAL), (3, WEAK_PROPOSAL)] {
        assert_eq!(world.member(number).registrations, 1);
        let used = world.member(number).proposal.map(|it| it.to_string());
        assert_eq!(used.as_deref(), Some(text));
    }
    assert_eq!(world.member(4).registrations, 0, "no group accepts member 4's proposal");
    // An IKE SA that was set up for the lenient group cannot be used to join the strict group
    // either.
    let now = world.now;
    let mut parameters = world.member(3).parameters();
    parameters.group = gikev2::wire::Identification::from_group_id(1);
    let ike_sa = world.members.get_mut(&IpAddr::from([10, 1, 3, 2]));
    let initiator = ike_sa.and_then(|member| member.initiator.as_mut());
    let requested = initiator.is_some_and(|it| it.register(now, parameters, &mut world.entropy));
    assert!(requested);
    world.settle();
    assert_eq!(world.member(3).rejection, Some(RegistrationRejection::NoProposalChosen));
    assert_eq!(world.member(3).registrations, 1);
}

// GET VPN row 210
#[test]
fn shared_proposal_can_be_removed_from_one_group() {
    let mut world = World::new(1, 91);
    for (name, group_id) in [("first", 1), ("second", 2)] {
        let policy = policy_with_key_exchange(name, group_id, IkeKeyExchange::Ecp256);
        world.put_policy(&policy).expect("accepted");
    }
    assert_eq!(proposals(&mut world, "first"), [WEAK_PROPOSAL]);
    assert_eq!(proposals(&mut world, "second"), [WEAK_PROPOSAL]);
    let changed = policy_with_key_exchange("first", 1, IkeKeyExchange::X25519MlKem768);
    world.put_policy(&changed).expect("accepted");
    assert_eq!(proposals(&mut world, "first"), [STRONG_PROPOSAL]);
    assert_eq!(proposals(&mut world, "second"), [WEAK_PROPOSAL]);
    world.add_member(member_with_proposals(1, 1, &[WEAK_PROPOSAL, STRONG_PROPOSAL]), 0);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::NoProposalChosen));
    let group = "second".to_owned();
    world.admin(AdminRequest::DeleteGroup { group }).expect("deleted");
    world.reregister(1, 0);
    world.settle();
    let used = world.member(1).proposal.map(|it| it.to_string());
    assert_eq!(
        used.as_deref(),
        Some(STRONG_PROPOSAL),
        "no group accepts the weak proposal any more"
    );
}

/// Creates a simulation in which member 1 is registered and members 2 and 3 are stuck with
/// half-open IKE SAs.
fn world_with_stalled_registrations(
    seed: u64,
    registration: RegistrationPolicy,
    max_half_open: usize,
) -> World {
    let mut world = World::new(1, seed);
    world.limits.max_half_open = max_half_open;
    world.restart(0);
    let mut policy = policy();
    policy.registration = registration;
    world.put_policy(&policy).expect("accepted");
    world.join(1);
    world.expects_traffic = true;
    world.should_drop = Box::new(|datagram| {
        let stalled = (2..=3).any(|number| datagram.local.ip() == IpAddr::from([10, 1, number, 2]));
        stalled && datagram.payload.get(18) != Some(&ExchangeType::IKE_SA_INIT.0)
    });
    for number in 2..=3 {
        start_registration(&mut world, number);
    }
    world
}

fn start_registration(world: &mut World, number: u8) {
    world.add_member(Member::new(number), 0);
    // Exempt the member from the connectivity check until it has registered.
    world.member(number).excluded = true;
    world.settle();
}

fn count_rejections(world: &World, expected: &RejectReason) -> usize {
    let events = world.audit.iter();
    events
        .filter(|event| matches!(event, AuditEvent::Rejected { reason, .. } if reason == expected))
        .count()
}

/// Asserts that an overloaded key server rejects member 4 without affecting other members, and that
/// member 4 later registers by retrying.
fn assert_rejected_then_registers(mut world: World, reason: &RejectReason) {
    start_registration(&mut world, 4);
    assert_eq!(count_rejections(&world, reason), 1);
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: false };
    world.admin(request).expect("a rekey");
    world.advance(Duration::from_secs(2));
    assert!(count_rejections(&world, reason) > 1, "member 4 should have retried");
    assert_eq!(world.member(4).registrations, 0);
    assert!(!world.member(1).rekeys.is_empty(), "members get new keys");
    assert!(
        world
            .audit
            .iter()
            .any(|event| matches!(event, AuditEvent::Delivered { unacknowledged: 0, .. }))
    );
    world.should_drop = Box::new(|_| false);
    world.advance(Duration::from_secs(10));
    for number in 1..=4 {
        assert_eq!(world.member(number).registrations, 1, "member {number}");
        assert!(world.member(number).failures.is_empty());
    }
}

#[test]
fn registration_flood_does_not_exhaust_sender_ids() {
    let mut world = World::new(3, 94);
    let mut policy = policy();
    policy.sender_id_bits = 8;
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    // Rotating through the key servers does not bypass the rate limit.
    let storm = |world: &mut World| {
        for attempt in 0..30 {
            world.reregister(1, attempt % 3);
            world.settle();
        }
        assert_eq!(world.member(1).rejection, Some(RegistrationRejection::RegistrationFailed));
        world.member(1).registrations
    };
    assert_eq!(storm(&mut world), 10);
    assert!(world.audit.iter().any(|event| matches!(event,
        AuditEvent::RegistrationDenied { identity, cause: RejectionCause::RateLimited, .. }
            if identity == "FQDN:m-1.member.getvpn")));
    world.reregister(2, 0);
    world.settle();
    assert_eq!(world.member(2).registrations, 2);
    assert_eq!(world.status().sender_ids_used, 12);
    world.advance(Duration::from_secs(6));
    assert_eq!(
        storm(&mut world),
        11,
        "the rate limit should allow one more registration after a while"
    );
}

// GET VPN row 222
#[test]
fn registrations_beyond_the_limit_are_refused_and_counted_while_members_keep_working() {
    let registration = RegistrationPolicy { request_limit: 2, ..RegistrationPolicy::default() };
    let world = world_with_stalled_registrations(92, registration, 4_096);
    assert_rejected_then_registers(world, &RejectReason::RegistrationLimit);
}

// GET VPN row 223
#[test]
fn rejects_new_members_at_default_threshold_of_75_percent() {
    let unset: GroupPolicy = serde_json::from_value(serde_json::json!({
        "name": GROUP, "groupId": GROUP_ID, "securityAssociations": [],
    }))
    .expect("a policy");
    assert_eq!(unset.registration.resource_threshold_percent, 75);
    // 75 % of a limit of three half-open SAs rounds down to two.
    let world = world_with_stalled_registrations(93, unset.registration, 3);
    assert_rejected_then_registers(world, &RejectReason::HalfOpenLimit);
}
