//! Tests of pseudotime queries and of the maximum delivery time of a rekey.

use std::time::Duration;

use crds::policy::{RekeyPolicy, RekeyTransport};
use gikev2::Transmit;
use keyserver_core::audit::AuditEvent;
use keyserver_core::log_time::LogTime;
use keyserver_core::state::command::{Action, Command, CommandKey};
use keyserver_core::wire_policy::max_rekey_age_ms;

use crate::world::{World, policy, server_address};

/// Sends a pseudotime query from member 1 to key server `node` and returns the reported pseudotime,
/// if any. `corrupt` flips a bit of the query.
fn query_pseudotime(world: &mut World, node: usize, nonce: u64, corrupt: bool) -> Option<u64> {
    query_with_estimate(world, node, nonce, 0, corrupt)
}

/// Sends a pseudotime query that reports `estimate_ms` as the member's own estimate.
fn query_with_estimate(
    world: &mut World,
    node: usize,
    nonce: u64,
    estimate_ms: u64,
    corrupt: bool,
) -> Option<u64> {
    let now = world.now;
    let unix_ms = world.unix_ms();
    let member = world.member(1);
    let remote = member.address;
    let receiver = member.receiver.as_ref().expect("registered");
    let mut query =
        receiver.build_pseudotime_query(nonce, estimate_ms).expect("a pseudotime query");
    if corrupt {
        *query.last_mut().expect("a non-empty query") ^= 1;
    }
    let local = server_address(node);
    let server = &mut world.nodes[node].server;
    server.handle_datagram(now, unix_ms, local, remote, &query, &mut world.entropy);
    let Transmit { local: from, remote: to, payload } = server.poll_transmit()?;
    assert_eq!((from, to), (local, remote));
    let receiver = world.member(1).receiver.as_ref().expect("registered");
    receiver.parse_pseudotime_response(nonce, &payload)
}

#[test]
fn only_key_servers_with_quorum_respond_to_pseudotime_queries() {
    let mut world = World::new(3, 120);
    world.put_policy(&policy()).expect("accepted");
    world.join(1);
    world.advance(Duration::from_secs(100));
    let expected = world.status().pseudotime_ms;
    assert!(expected > 99_000);
    for node in 0..3 {
        let reported = query_pseudotime(&mut world, node, 5, false).expect("a response");
        assert!(reported.abs_diff(expected) < 1_000, "{reported} and {expected}");
        assert_eq!(
            query_pseudotime(&mut world, node, 6, true),
            None,
            "a query that fails authentication should be ignored"
        );
    }
    world.elect(None);
    assert_eq!(
        query_pseudotime(&mut world, 0, 7, false),
        None,
        "a key server without a quorum should not respond"
    );
}

#[test]
fn primary_publishes_the_time_when_a_secondary_starts() {
    // The primary's own first heartbeat has a zero timestamp too, and must not cause another.
    for (proposer, responses) in [("ks-1", 1), ("ks-0", 0)] {
        let mut world = World::new(3, 121);
        world.advance(Duration::from_secs(1));
        world.commit(&Command {
            key: CommandKey([1; 16]),
            time: LogTime::ZERO,
            unix_ms: world.unix_ms(),
            proposer: proposer.to_owned(),
            action: Action::Tick,
        });
        let committed = world.log.len();
        world.advance(Duration::from_millis(10));
        assert_eq!(world.log.len() - committed, responses, "{proposer}");
    }
}

#[test]
fn rekey_span_covers_retransmissions_by_two_primaries() {
    let unicast = RekeyPolicy::default();
    assert_eq!(max_rekey_age_ms(&unicast, &unicast.transport), 60_000);
    let multicast = RekeyPolicy {
        transport: RekeyTransport::Multicast {
            address: [239, 192, 0, 1].into(),
            port: 848,
            hop_limit: 32,
            interface: None,
        },
        ..unicast
    };
    assert_eq!(max_rekey_age_ms(&multicast, &multicast.transport), 40_000);
}

/// Creates a simulation whose last rekey was long ago. Also returns the number of rekeys so far.
fn idle_group(nodes: usize) -> (World, usize) {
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
    for (gap_ms, resets) in [(15_000, 1), (600, 0)] {
        let (mut world, before) = idle_group(1);
        let epoch = world.status().epoch;
        let server = &mut world.nodes[0].server;
        for gap in [Duration::from_millis(gap_ms), Duration::ZERO] {
            server.handle_clock_jump(world.now, gap, &mut world.entropy);
        }
        world.advance(Duration::from_secs(10));
        assert_eq!(world.rekeys().len() - before, resets, "after {gap_ms} ms");
        assert_eq!(world.status().epoch != epoch, resets == 1);
    }
}

#[test]
fn a_primary_repeats_an_interrupted_key_reset_unless_another_confirmed_its_state() {
    for (interim_primary, resets) in [(None, 1), (Some(1), 0)] {
        let (mut world, before) = idle_group(3);
        // The second jump finds a key server that is not the primary.
        for _ in 0..2 {
            let server = &mut world.nodes[0].server;
            server.handle_clock_jump(world.now, Duration::from_secs(15), &mut world.entropy);
            world.elect(interim_primary);
        }
        world.advance(Duration::from_secs(5));
        world.elect(Some(0));
        world.advance(Duration::from_secs(5));
        assert_eq!(world.rekeys().len() - before, resets, "{interim_primary:?}");
    }
}

#[test]
fn suspended_secondary_confirms_its_state_without_rekey() {
    let (mut world, before) = idle_group(3);
    let server = &mut world.nodes[1].server;
    server.handle_clock_jump(world.now, Duration::from_secs(15), &mut world.entropy);
    assert!(!server.is_witness());
    world.advance(Duration::from_secs(5));
    assert!(world.nodes[1].server.is_witness());
    assert_eq!(world.rekeys().len(), before);
}

#[test]
fn member_ahead_triggers_one_resync_per_cooldown() {
    let (mut world, before) = idle_group(1);
    let expected = world.status().pseudotime_ms;
    assert!(query_with_estimate(&mut world, 0, 1, expected + 900, false).is_some());
    assert_eq!(query_with_estimate(&mut world, 0, 2, expected + 15_000, true), None);
    world.advance(Duration::from_secs(5));
    assert_eq!(world.rekeys().len(), before);
    for nonce in 3..6 {
        let expected = world.status().pseudotime_ms;
        let reported = query_with_estimate(&mut world, 0, nonce, expected + 15_000, false)
            .expect("a response");
        assert!(reported.abs_diff(expected) < 1_000);
        world.advance(Duration::from_secs(5));
        assert_eq!(world.rekeys().len(), before + 1);
    }
    let ahead = |event: &&AuditEvent| matches!(event, AuditEvent::MemberAhead { .. });
    assert_eq!(world.audit.iter().filter(ahead).count(), 1);
}
