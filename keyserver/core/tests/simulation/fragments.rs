//! Tests that large rekeys use IKE fragmentation if and only if all members support it
//! (RFC 9838 §2.4.1.2).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crds::policy::{GroupPolicy, RekeyTransport};
use keyserver_core::outcome::Outcome;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::command::{Action, Command};

use crate::world::{GROUP, Member, World, multicast, policy};

/// Exchange type of GSA_REKEY.
const GSA_REKEY: u8 = 41;
const PAYLOAD_ENCRYPTED: u8 = 46;
const PAYLOAD_ENCRYPTED_FRAGMENT: u8 = 53;

/// Fragment size of the simulated key servers, in bytes.
const FRAGMENT_SIZE: usize = 1_200;

/// Returns a policy whose rekeys do not fit in one fragment.
fn large_policy(transport: RekeyTransport) -> GroupPolicy {
    let mut policy = policy();
    policy.rekey.transport = transport;
    let first = policy.security_associations[0].clone();
    for number in 1..=8_u8 {
        let mut association = first.clone();
        association.name = format!("voice-{number}");
        association.order = 200 + u16::from(number);
        let network = format!("10.{number}.0.0/16").parse().expect("a network");
        (association.rules[0].source, association.rules[0].destination) = (network, network);
        policy.security_associations.push(association);
    }
    policy
}

fn transports() -> [RekeyTransport; 2] {
    [multicast(), RekeyTransport::Unicast]
}

/// Registers three members. The last member negotiates IKE fragmentation only if `fragmentation` is
/// set.
fn register_members(world: &mut World, fragmentation: bool) {
    for number in 1..=3 {
        let mut member = Member::new(number);
        member.fragmentation = fragmentation || number < 3;
        world.add_member(member, 0);
    }
    world.settle();
}

/// Starts recording the payload type and length of every rekey datagram.
fn capture_rekeys(world: &mut World) -> Rc<RefCell<Vec<(u8, usize)>>> {
    let sent: Rc<RefCell<Vec<(u8, usize)>>> = Rc::default();
    let seen = sent.clone();
    world.should_drop = Box::new(move |datagram| {
        let bytes = &datagram.payload;
        if bytes[18] == GSA_REKEY {
            seen.borrow_mut().push((bytes[16], bytes.len()));
        }
        false
    });
    sent
}

fn rekey(world: &mut World) {
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: true, key_encryption_key: false };
    world.admin(request).expect("a rekey");
    world.advance(Duration::from_secs(5));
}

#[test]
fn rekey_is_fragmented_only_if_all_members_support_it() {
    for transport in transports() {
        for fragmentation in [true, false] {
            let mut world = World::new(1, 160);
            world.put_policy(&large_policy(transport.clone())).expect("accepted");
            register_members(&mut world, fragmentation);
            let sent = capture_rekeys(&mut world);
            rekey(&mut world);
            let sent = sent.borrow();
            assert!(sent.len() > 1);
            if fragmentation {
                let is_fragment = |(kind, length): &(u8, usize)| {
                    *kind == PAYLOAD_ENCRYPTED_FRAGMENT && *length <= FRAGMENT_SIZE
                };
                assert!(sent.iter().all(is_fragment), "{sent:?}");
            } else {
                let is_unfragmented = |(kind, length): &(u8, usize)| {
                    *kind == PAYLOAD_ENCRYPTED && *length > FRAGMENT_SIZE
                };
                assert!(sent.iter().all(is_unfragmented), "{sent:?}");
            }
            for number in 1..=3 {
                assert_eq!(world.member(number).rekeys.len(), 1, "{transport:?}");
            }
            assert_eq!(world.status().members, 3);
        }
    }
}

#[test]
fn fragmentation_resumes_after_last_member_without_support_leaves() {
    let mut world = World::new(1, 161);
    world.put_policy(&large_policy(RekeyTransport::Unicast)).expect("accepted");
    register_members(&mut world, false);
    let request = AdminRequest::Evict {
        group: GROUP.to_owned(),
        member: "FQDN:m-3.member.getvpn".to_owned(),
    };
    world.admin(request).expect("an eviction");
    world.advance(Duration::from_secs(10));
    let sent = capture_rekeys(&mut world);
    rekey(&mut world);
    assert!(!sent.borrow().is_empty());
    assert!(sent.borrow().iter().all(|(kind, _)| *kind == PAYLOAD_ENCRYPTED_FRAGMENT));
}

/// A member without fragmentation support registers between the planning and the commit of a
/// fragmented rekey.
#[test]
fn fragmented_rekey_is_superseded_if_member_without_support_joins() {
    let mut world = World::new(1, 162);
    world.put_policy(&large_policy(RekeyTransport::Unicast)).expect("accepted");
    register_members(&mut world, true);
    rekey(&mut world);
    let fragmented = world.rekeys().pop().expect("a rekey");
    assert!(fragmented.message.as_ref().is_some_and(|message| message.is_fragmented()));
    let mut late = Member::new(4);
    late.fragmentation = false;
    world.add_member(late, 0);
    world.settle();
    // Update the rekey's preconditions as if it had just been planned.
    let state = world.primary().state().clone();
    let group = state.group(crate::world::GROUP_ID).expect("the group");
    let mut replayed = fragmented;
    replayed.expected.generation = group.generation;
    replayed.expected.spis_allocated = state.spi_allocator().allocation_counter();
    let sa = group.rekey_sa.as_ref().expect("keys");
    if let Some(message) = &mut replayed.message {
        (message.spi, message.message_id) = (sa.spi, sa.next_message_id);
    }
    let command = Command {
        key: keyserver_core::state::command::CommandKey([0x77; 16]),
        time: state.time(),
        unix_ms: world.unix_ms(),
        proposer: "ks-0".to_owned(),
        action: Action::Rekey(Box::new(replayed)),
    };
    assert_eq!(world.commit(&command), Outcome::Superseded);
}
