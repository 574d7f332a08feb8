//! Tests of rekey triggers, rekey recipients and missing acknowledgements.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use crds::admin::status::MemberActivity;
use crds::policy::{GroupPolicy, RekeyTransport};
use keyserver_core::audit::AuditEvent;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::command::RekeyReason;

use crate::world::{GROUP, Member, World, multicast, policy};

const GSA_REKEY: u8 = 41;
const REKEY_ACK: u8 = 240;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn trigger_rekey(world: &mut World) {
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: false };
    world.admin(request).expect("a rekey");
}

/// Returns a policy whose keys outlast every test in this file.
fn long_lived_policy() -> GroupPolicy {
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy.rekey.kek_lifetime_seconds = 86_400;
    policy
}

// GET VPN row 79
#[test]
fn each_trigger_causes_one_rekey_with_matching_reason() {
    let reasons = |policy: &GroupPolicy, then: &mut dyn FnMut(&mut World)| {
        let mut world = World::new(1, 120);
        world.put_policy(policy).expect("accepted");
        world.join(2);
        let before = world.rekeys().len();
        then(&mut world);
        let all = world.rekeys();
        let new: Vec<_> = all[before..].iter().map(|rekey| rekey.reason).collect();
        assert_eq!(world.member(1).rekeys.len(), new.len(), "members should receive every rekey");
        new
    };
    // With a 20 s traffic key and one staged successor, exactly one more key is generated within 25
    // s.
    let mut short = long_lived_policy();
    short.security_associations[0].lifetime_ms = 20_000;
    let wait = &mut |world: &mut World| world.advance(seconds(25));
    assert_eq!(reasons(&short, wait), [RekeyReason::TrafficKey]);
    let mut short = long_lived_policy();
    short.security_associations[0].lifetime_ms = 60_000;
    short.rekey.kek_lifetime_seconds = 60;
    let wait = &mut |world: &mut World| world.advance(seconds(52));
    assert_eq!(reasons(&short, wait), [RekeyReason::KeyEncryptionKey]);
    let change = &mut |world: &mut World| {
        let mut changed = long_lived_policy();
        changed.security_associations[0].rules[0].source = "10.0.0.0/9".parse().expect("network");
        world.put_policy(&changed).expect("accepted");
        world.advance(seconds(25));
    };
    assert_eq!(reasons(&long_lived_policy(), change), [RekeyReason::Policy]);
}

// GET VPN row 83
#[test]
fn the_number_of_multicast_rekeys_does_not_depend_on_the_number_of_members() {
    let datagrams = |members: u8| {
        let mut world = World::new(1, 121);
        let mut policy = long_lived_policy();
        policy.rekey.transport = multicast();
        world.put_policy(&policy).expect("accepted");
        world.join(members);
        let count = Rc::new(Cell::new(0));
        let counter = count.clone();
        world.should_drop = Box::new(move |datagram| {
            if datagram.payload.get(18) == Some(&GSA_REKEY) {
                counter.set(counter.get() + 1);
            }
            false
        });
        trigger_rekey(&mut world);
        world.advance(seconds(30));
        for number in 1..=members {
            assert_eq!(world.member(number).rekeys.len(), 1);
        }
        count.get()
    };
    let few = datagrams(2);
    assert!(few > 0);
    assert_eq!(datagrams(200), few);
}

// GET VPN row 86
#[test]
fn member_activity_is_unknown_with_multicast() {
    let activity = |world: &mut World| -> Vec<MemberActivity> {
        let rows = world.primary().members(GROUP).expect("the group");
        rows.iter().map(|row| row.activity).collect()
    };
    let mut world = World::new(1, 122);
    let mut policy = long_lived_policy();
    policy.rekey.transport = multicast();
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    world.member(2).online = false;
    trigger_rekey(&mut world);
    world.advance(seconds(60));
    assert_eq!(activity(&mut world), [MemberActivity::Unknown; 2]);
    // With unicast, the offline member is reported as silent. The rekey that switches to unicast is
    // itself still multicast.
    policy.rekey.transport = RekeyTransport::Unicast;
    world.put_policy(&policy).expect("accepted");
    assert_eq!(activity(&mut world), [MemberActivity::Unknown; 2]);
    trigger_rekey(&mut world);
    world.advance(seconds(5));
    assert_eq!(activity(&mut world), [MemberActivity::Active, MemberActivity::Silent]);
}

// GET VPN row 88
#[test]
fn lost_acknowledgement_causes_one_retransmission() {
    let mut world = World::new(1, 123);
    let mut policy = long_lived_policy();
    policy.rekey.acknowledgement_timeout_ms = 10_000;
    world.put_policy(&policy).expect("accepted");
    world.join(1);
    let rekeys = Rc::new(Cell::new(0));
    let acknowledgements = Rc::new(Cell::new(0));
    let sent = rekeys.clone();
    let arrived = acknowledgements.clone();
    let mut lost = false;
    world.should_drop = Box::new(move |datagram| match datagram.payload.get(18) {
        Some(&GSA_REKEY) => {
            sent.set(sent.get() + 1);
            false
        }
        Some(&REKEY_ACK) if !lost => {
            lost = true;
            true
        }
        Some(&REKEY_ACK) => {
            arrived.set(arrived.get() + 1);
            false
        }
        _ => false,
    });
    trigger_rekey(&mut world);
    world.advance(seconds(60));
    assert_eq!((rekeys.get(), acknowledgements.get()), (2, 1));
    assert_eq!(world.member(1).rekeys.len(), 1);
    let last = world.status().last_rekey.expect("a rekey");
    assert_eq!((last.acknowledged, last.complete), (Some(1), true));
}

#[test]
fn rekeys_pending_at_reregistration_are_reported_once_as_missed() {
    let mut world = World::new(3, 126);
    let mut policy = long_lived_policy();
    policy.rekey.acknowledgement_timeout_ms = 10_000;
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.member(2).online = false;
    for _ in 0..3 {
        trigger_rekey(&mut world);
        world.advance(seconds(1));
    }
    let silent = |world: &World, by_self: bool| -> Vec<u32> {
        let events = world.audit.iter().filter_map(|event| match event {
            AuditEvent::Delivered { unacknowledged: silent, sent_by_self: own, .. }
                if *own == by_self =>
            {
                Some(*silent)
            }
            _ => None,
        });
        events.collect()
    };
    assert!(silent(&world, true).is_empty(), "all deliveries should still be waiting for member 2");
    world.member(2).online = true;
    world.reregister(2, 1);
    world.advance(seconds(1));
    assert_eq!(silent(&world, true), [1; 3]);
    assert_eq!(silent(&world, false), [1; 6], "both secondaries should report each delivery");
}

// GET VPN row 90
#[test]
fn unresponsive_member_is_removed_and_gets_no_more_rekeys() {
    let mut world = World::new(1, 124);
    let policy = policy();
    let threshold = usize::from(policy.rekey.eviction_threshold);
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    let unreachable_ip = world.member(3).address.ip();
    let registration = world.member(3).registration_id.expect("registered");
    let pushes: Rc<RefCell<BTreeMap<u32, u32>>> = Rc::default();
    let seen = pushes.clone();
    world.should_drop = Box::new(move |datagram| {
        let is_push =
            datagram.payload.get(18) == Some(&GSA_REKEY) && datagram.remote.ip() == unreachable_ip;
        if is_push {
            let id = u32::from_be_bytes(*datagram.payload[20..].first_chunk().expect("an ID"));
            *seen.borrow_mut().entry(id).or_default() += 1;
        }
        is_push
    });
    world.advance(seconds(70));
    let rows = world.primary().members(GROUP).expect("the group");
    assert_eq!(rows.len(), 2);
    assert!(rows.iter().all(|row| row.address.ip() != unreachable_ip));
    let removals = world.audit.iter().filter(|event| {
        matches!(event, AuditEvent::Removed { registration_ids, .. } if *registration_ids == [registration])
    });
    assert_eq!(removals.count(), 1, "expected one Removed audit event");
    assert_eq!(
        pushes.borrow().len(),
        threshold,
        "the number of rekeys sent should equal the eviction threshold"
    );
    pushes.borrow_mut().clear();
    world.advance(seconds(60));
    assert!(pushes.borrow().is_empty(), "the removed member should get no more rekeys");
    assert!(world.member(1).rekeys.len() > 5);
}

// GET VPN row 91
#[test]
fn dead_members_are_removed_from_member_table() {
    let mut world = World::new(3, 125);
    world.put_policy(&policy()).expect("accepted");
    world.join(8);
    for number in 4..=8 {
        world.member(number).online = false;
    }
    world.advance(seconds(90));
    let rows = world.primary().members(GROUP).expect("the group");
    let mut addresses: Vec<IpAddr> = rows.iter().map(|row| row.address.ip()).collect();
    addresses.sort_unstable();
    let alive: Vec<IpAddr> = (1..=3).map(|number| [10, 1, number, 2].into()).collect();
    assert_eq!(addresses, alive);
    assert!(rows.iter().all(|row| row.activity == MemberActivity::Active));
}

#[test]
fn first_rekey_of_new_primary_resends_missed_keys() {
    let mut world = World::new(2, 128);
    let mut policy = policy();
    policy.rekey.transport = multicast();
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    world.advance(seconds(10));
    world.member(2).online = false;
    world.advance(seconds(10));
    world.member(2).online = true;
    world.elect(Some(1));
    // Advance until the other member sends with the key that member 2 missed.
    world.advance(seconds(16));
    let now = world.now;
    let spi = world.member(1).outbound_spi(now, 1).expect("a key");
    assert!(world.member(2).can_decrypt(now, spi));
}

// GET VPN row 31
#[test]
fn three_hundred_members_spread_over_three_key_servers_are_rekeyed_by_one() {
    let mut world = World::new(3, 126);
    world.put_policy(&long_lived_policy()).expect("accepted");
    for number in 1..=300 {
        world.add_member(Member::with_number(number), usize::from(number) % 3);
    }
    world.settle();
    let rows = world.primary().members(GROUP).expect("the group");
    let mut shares = BTreeMap::new();
    for row in &rows {
        *shares.entry(row.key_server.clone()).or_insert(0) += 1;
    }
    assert_eq!(shares.values().sum::<u32>(), 300);
    assert!(shares.values().all(|share| (75..=126).contains(share)), "{shares:?}");
    trigger_rekey(&mut world);
    world.advance(seconds(10));
    assert!(world.members.values().all(|member| member.rekeys.len() == 1));
    assert_eq!(world.rekey_senders.len(), 1);
}

// GET VPN row 64
#[test]
fn rekey_waits_for_replication_to_all_reachable_key_servers() {
    let mut world = World::new(3, 127);
    world.put_policy(&long_lived_policy()).expect("accepted");
    world.join(4);
    let rekey_counts = |world: &World| -> Vec<usize> {
        let members = world.members.values();
        members.map(|member| member.rekeys.len()).collect()
    };
    let replace = || AdminRequest::Rekey {
        group: GROUP.to_owned(),
        replace: true,
        key_encryption_key: false,
    };
    // With two of three replicas, the rekey is committed but not sent yet.
    world.nodes[2].receives_log = false;
    world.submit_admin(0, replace());
    world.settle();
    assert_eq!(world.rekeys().last().map(|it| it.reason), Some(RekeyReason::Replaced));
    assert_eq!(rekey_counts(&world), [0; 4]);
    world.nodes[2].receives_log = true;
    world.settle();
    assert_eq!(rekey_counts(&world), [1; 4]);
    let now = world.now;
    let held: Vec<_> = world.member(1).keys.keys().map(|spi| format!("{:08x}", spi.0)).collect();
    for node in &world.nodes {
        let status = node.server.group_status(now, GROUP).expect("the group");
        let known = |spi: &String| status.traffic_keys.iter().any(|key| key.spi == *spi);
        assert!(held.iter().all(known));
    }

    // The primary waits only briefly for a lagging key server, and not at all for a stopped key
    // server.
    world.nodes[2].receives_log = false;
    world.submit_admin(0, replace());
    world.advance(Duration::from_millis(300));
    assert_eq!(rekey_counts(&world), [2; 4]);
    world.kill(2);
    world.submit_admin(0, replace());
    world.settle();
    assert_eq!(rekey_counts(&world), [3; 4]);
}

/// Returns a policy with `count` rules. Each rule takes 40 bytes in a message.
fn policy_with_rules(count: u8) -> GroupPolicy {
    let mut policy = long_lived_policy();
    let rules = &mut policy.security_associations[0].rules;
    let template = rules[0].clone();
    rules.extend((1..count).map(|number| {
        let mut rule = template.clone();
        rule.name = format!("r-{number}");
        rule.source = format!("172.16.{number}.0/24").parse().expect("a network");
        rule
    }));
    policy
}

#[test]
fn access_list_is_resent_only_if_a_member_may_lack_it() {
    const RULE_COUNT: u8 = 60;
    const ACCESS_LIST_LEN: usize = RULE_COUNT as usize * 40;
    let mut world = World::new(3, 129);
    let mut policy = policy_with_rules(RULE_COUNT);
    policy.rekey.eviction_threshold = 10;
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    let rekey_includes_list = |world: &mut World| {
        trigger_rekey(world);
        world.advance(seconds(5));
        let rekeys = world.rekeys();
        let message = rekeys.last().and_then(|rekey| rekey.message.clone());
        let datagrams = message.expect("a message").datagrams;
        datagrams.iter().map(Vec::len).sum::<usize>() > ACCESS_LIST_LEN
    };
    rekey_includes_list(&mut world);
    assert!(!rekey_includes_list(&mut world), "all members already have the access list");
    world.member(3).online = false;
    assert!(!rekey_includes_list(&mut world));
    assert!(!rekey_includes_list(&mut world), "the offline member already has the access list");

    policy.security_associations[0].rules.pop();
    world.put_policy(&policy).expect("accepted");
    world.advance(seconds(5));
    assert!(rekey_includes_list(&mut world), "the offline member lacks the new access list");
    world.member(3).online = true;
    assert!(rekey_includes_list(&mut world));
    assert!(!rekey_includes_list(&mut world), "member 3 has acknowledged the new access list");
    let expected = world.member(1).access_list.clone();
    assert_eq!(world.member(3).access_list, expected);

    // A new primary only knows how many members acknowledged the last rekey, not which access list
    // each member has.
    world.elect(Some(1));
    assert!(rekey_includes_list(&mut world));
    assert!(!rekey_includes_list(&mut world));
}
