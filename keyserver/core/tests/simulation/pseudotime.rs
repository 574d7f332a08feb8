//! Tests of pseudotime queries and of the maximum delivery time of a rekey.

use std::time::Duration;

use crds::policy::{RekeyPolicy, RekeyTransport};
use gikev2::Transmit;
use keyserver_core::audit::AuditEvent;
use keyserver_core::wire_policy::span_ms;

use crate::world::{World, policy, server_address};

/// Sends a pseudotime query from member 1 to key server `node` and returns the reported pseudotime,
/// if any. `corrupt` flips a bit of the query.
fn ask(world: &mut World, node: usize, nonce: u64, spoilt: bool) -> Option<u64> {
    ask_with(world, node, nonce, 0, spoilt)
}

/// Sends a pseudotime query that reports `estimate_ms` as the member's own estimate.
fn ask_with(
    world: &mut World,
    node: usize,
    nonce: u64,
    estimate_ms: u64,
    spoilt: bool,
) -> Option<u64> {
    let now = world.now;
    let unix_ms = world.unix_ms();
    let member = world.member(1);
    let remote = member.address;
    let receiver = member.receiver.as_ref().expect("registered");
    let mut question = receiver
        .ask_pseudotime(nonce, estimate_ms)
        .expect("a pseudotime query");
    if spoilt {
        *question.last_mut().expect("a non-empty query") ^= 1;
    }
    let local = server_address(node);
    let server = &mut world.nodes[node].server;
    server.handle_datagram(now, unix_ms, local, remote, &question, &mut world.entropy);
    let Transmit {
        local: from,
        remote: to,
        payload,
    } = server.poll_transmit()?;
    assert_eq!((from, to), (local, remote));
    let receiver = world.member(1).receiver.as_ref().expect("registered");
    receiver.read_pseudotime(nonce, &payload)
}

#[test]
fn a_member_is_told_the_pseudotime_by_every_key_server_that_knows_it_and_by_no_other() {
    let mut world = World::new(3, 120);
    world.put_policy(&policy()).expect("accepted");
    world.join(1);
    world.advance(Duration::from_secs(100));
    let ours = world.status().pseudotime_ms;
    assert!(ours > 99_000);
    for node in 0..3 {
        let told = ask(&mut world, node, 5, false).expect("a response");
        assert!(told.abs_diff(ours) < 1_000, "{told} and {ours}");
        assert_eq!(
            ask(&mut world, node, 6, true),
            None,
            "a query that fails authentication should be ignored"
        );
    }
    world.elect(None);
    assert_eq!(
        ask(&mut world, 0, 7, false),
        None,
        "a key server without a quorum should not respond"
    );
}

#[test]
fn a_rekey_may_be_under_way_for_as_long_as_two_primaries_repeat_it() {
    let unicast = RekeyPolicy::default();
    assert_eq!(span_ms(&unicast, &unicast.transport), 60_000);
    let multicast = RekeyPolicy {
        transport: RekeyTransport::Multicast {
            address: [239, 192, 0, 1].into(),
            port: 848,
            hop_limit: 32,
            interface: None,
        },
        ..unicast
    };
    assert_eq!(span_ms(&multicast, &multicast.transport), 40_000);
}

/// Creates a simulation whose last rekey was long ago. Also returns the number of rekeys so far.
fn settled_group(nodes: usize) -> (World, usize) {
    let mut world = World::new(nodes, 121);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.advance(Duration::from_secs(300));
    let rekeys = world.rekeys().len();
    (world, rekeys)
}

#[test]
fn a_primary_whose_machine_was_suspended_replaces_all_keys() {
    for (stood_ms, resets) in [(15_000, 1), (600, 0)] {
        let (mut world, before) = settled_group(1);
        let epoch = world.status().epoch;
        let server = &mut world.nodes[0].server;
        for stood in [Duration::from_millis(stood_ms), Duration::ZERO] {
            server.handle_standstill(world.now, stood, &mut world.entropy);
        }
        world.advance(Duration::from_secs(10));
        assert_eq!(world.rekeys().len() - before, resets, "after {stood_ms} ms");
        assert_eq!(world.status().epoch != epoch, resets == 1);
    }
}

#[test]
fn a_secondary_whose_machine_was_suspended_is_current_again_once_the_primary_commits_for_it() {
    let (mut world, before) = settled_group(3);
    let server = &mut world.nodes[1].server;
    server.handle_standstill(world.now, Duration::from_secs(15), &mut world.entropy);
    assert!(!server.is_current());
    world.advance(Duration::from_secs(5));
    assert!(world.nodes[1].server.is_current());
    assert_eq!(world.rekeys().len(), before);
}

#[test]
fn a_member_that_is_ahead_has_everybody_told_the_time_and_one_that_was_just_told_has_not() {
    let (mut world, before) = settled_group(1);
    let ours = world.status().pseudotime_ms;
    assert!(ask_with(&mut world, 0, 1, ours + 900, false).is_some());
    assert_eq!(ask_with(&mut world, 0, 2, ours + 15_000, true), None);
    world.advance(Duration::from_secs(5));
    assert_eq!(world.rekeys().len(), before);
    for nonce in 3..6 {
        let ours = world.status().pseudotime_ms;
        let told = ask_with(&mut world, 0, nonce, ours + 15_000, false).expect("a response");
        assert!(told.abs_diff(ours) < 1_000);
        world.advance(Duration::from_secs(5));
        assert_eq!(world.rekeys().len(), before + 1);
    }
    let ahead = |event: &&AuditEvent| matches!(event, AuditEvent::MemberAhead { .. });
    assert_eq!(world.audit.iter().filter(ahead).count(), 1);
}
