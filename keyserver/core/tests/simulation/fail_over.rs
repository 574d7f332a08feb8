use std::collections::BTreeMap;
use std::time::Duration;

use keyserver_core::server::{AdminError, AdminRequest};

use crate::world::{GROUP, Member, World, policy};

#[test]
fn failover_needs_no_reregistration() {
    let mut world = World::new(3, 50);
    world.put_policy(&policy()).expect("accepted");
    world.join(6);
    world.expects_traffic = true;
    for round in 0..20 {
        let old = round % 3;
        let new = (round + 1) % 3;
        world.kill(old);
        world.elect(Some(new));
        world.advance(Duration::from_millis(12_345));
        world.restart(old);
        world.advance(Duration::from_millis(777));
    }
    assert!(world.members.values().all(|member| member.registrations == 1));
    assert_eq!(world.rekey_senders.len(), 3);
}

#[test]
fn restarted_key_server_registers_members_while_primary_is_idle() {
    let mut world = World::new(3, 54);
    world.put_policy(&policy()).expect("accepted");
    world.kill(1);
    world.restart(1);
    for number in 1..=10 {
        world.add_member(Member::new(number), if number == 3 { 1 } else { 2 });
        world.advance(Duration::from_secs(1));
    }
    assert_eq!(world.member(3).registrations, 1);
}

#[test]
fn new_primary_retransmits_identical_rekey_bytes() {
    let mut world = World::new(2, 51);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.advance(Duration::from_secs(5));
    // The first primary reaches only one member.
    let reached = world.member(1).address;
    world.should_drop = Box::new(move |datagram| {
        datagram.payload.get(18) == Some(&41) && datagram.remote != reached
    });
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: false };
    world.admin(request).expect("a rekey");
    assert_eq!(world.member(1).rekeys.len(), 1);
    assert_eq!(world.member(2).rekeys.len(), 0);
    world.kill(0);
    let seen = std::rc::Rc::new(std::cell::RefCell::new(BTreeMap::new()));
    let log = seen.clone();
    world.should_drop = Box::new(move |datagram| {
        if datagram.payload.get(18) == Some(&41) {
            let id = datagram.payload[..24].to_vec();
            let known =
                log.borrow_mut().entry(id).or_insert_with(|| datagram.payload.clone()).clone();
            assert_eq!(
                known, datagram.payload,
                "datagrams with the same Message ID must be identical"
            );
        }
        false
    });
    world.elect(Some(1));
    world.advance(Duration::from_millis(300));
    let first = world.member(1).rekeys.clone();
    assert_eq!(world.member(2).rekeys, first);
    assert_eq!(world.member(3).rekeys.len(), 1);
    assert!(!seen.borrow().is_empty());
}

#[test]
fn new_primary_completes_partial_eviction() {
    let mut world = World::new(2, 52);
    world.put_policy(&policy()).expect("accepted");
    world.join(4);
    world.expects_traffic = true;
    let group = GROUP.to_owned();
    let request = AdminRequest::Evict { group, member: "m-4.member.getvpn".to_owned() };
    // Only the exclusion rekey is committed, and no datagram reaches any member.
    world.should_drop = Box::new(|_| true);
    world.submit_admin(0, request);
    world.settle();
    world.kill(0);
    world.should_drop = Box::new(|_| false);
    world.elect(Some(1));
    // Mark the evicted member by hand, because it was never notified. The other members no longer
    // exchange traffic with it.
    world.member(4).excluded = true;
    world.advance(Duration::from_secs(2));
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert!(
        world.member(2).can_decrypt(now, current) && !world.member(4).can_decrypt(now, current)
    );
}

#[test]
fn former_primary_drops_uncommitted_admin_request() {
    let mut world = World::new(3, 54);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let group = GROUP.to_owned();
    world.commit_budget = 0;
    let now = world.now;
    let request = AdminRequest::DeleteGroup { group };
    let ticket = world.nodes[0]
        .server
        .handle_admin_request(now, request, &mut world.entropy)
        .expect("node 0 is the primary");
    world.settle();
    assert_eq!(world.nodes[0].server.poll_admin_response(), None);
    world.commit_budget = usize::MAX;
    world.elect(Some(1));
    // The former primary cannot know whether the change was committed, so the administrator must
    // check.
    assert_eq!(
        world.nodes[0].server.poll_admin_response(),
        Some((ticket, Err(AdminError::OutcomeUnknown)))
    );
    world.advance(Duration::from_secs(30));
    assert_eq!(world.status().members, 3, "the former primary should not retry the deletion");
}

#[test]
fn split_brain_never_reuses_keys_or_ids() {
    let mut world = World::new(2, 53);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    // Make both key servers primary and let both proposals reach the log.
    for node in 0..2 {
        world.force_primary(node);
        let group = GROUP.to_owned();
        world.submit_admin(
            node,
            AdminRequest::Rekey { group, replace: true, key_encryption_key: false },
        );
    }
    world.advance(Duration::from_secs(2));
    let superseded = world
        .outcomes
        .iter()
        .filter(|outcome| **outcome == keyserver_core::outcome::Outcome::Superseded)
        .count();
    assert!(superseded > 0, "one of the two proposals should be superseded");
    crate::replication::assert_nothing_is_used_twice(&world);
}
