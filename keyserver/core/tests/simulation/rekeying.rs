use std::time::Duration;

use gikev2::wire::Spi;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::command::{Rekey, RekeyReason};

use crate::world::{GROUP, World, multicast, policy};

fn rekey(world: &mut World, replace: bool) {
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace, key_encryption_key: false };
    world.admin(request).expect("a rekey");
}

// GET VPN rows 65, 80
#[test]
fn no_traffic_loss_over_twenty_key_lifetimes() {
    for prestaged in 0..=3 {
        let mut world = World::new(3, 20 + u64::from(prestaged));
        let mut policy = policy();
        policy.prestaged_keys = prestaged;
        world.put_policy(&policy).expect("accepted");
        world.join(4);
        world.expects_traffic = true;
        world.advance(Duration::from_secs(20 * 20));
        for number in 1..=4 {
            assert!(world.member(number).rekeys.len() >= 20, "{:?}", world.member(number).rekeys);
            assert_eq!(world.member(number).registrations, 1);
        }
        assert_eq!(world.rekey_senders.len(), 1, "only the primary rekeys");
        let status = world.status();
        assert_eq!(status.traffic_keys.len(), world.member(1).keys.len());
    }
}

// GET VPN row 82
#[test]
fn a_lossy_network_delays_rekeys_but_loses_no_key() {
    let mut world = World::new(1, 30);
    world.put_policy(&policy()).expect("accepted");
    world.join(5);
    world.expects_traffic = true;
    let mut count = 0_u32;
    world.should_drop = Box::new(move |_| {
        count = count.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        count >> 24 < 77
    });
    world.advance(Duration::from_secs(200));
    let silent: u32 = world
        .primary()
        .members(GROUP)
        .expect("the group")
        .iter()
        .map(|row| row.missed_rekeys)
        .sum();
    assert_eq!(silent, 0);
}

#[test]
fn rapid_triggered_rekeys_cause_no_traffic_loss() {
    let mut world = World::new(1, 31);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    for _ in 0..50 {
        let now = world.now;
        let before = world.member(1).outbound_spi(now, 1);
        rekey(&mut world, false);
        world.advance(Duration::from_millis(1_500));
        let now = world.now;
        assert_ne!(world.member(1).outbound_spi(now, 1), before, "the staged key became current");
    }
    for _ in 0..50 {
        rekey(&mut world, false);
        world.advance(Duration::from_millis(100));
    }
    assert!(
        world.member(1).keys.len() < 80,
        "superseded keys are deleted: {}",
        world.member(1).keys.len()
    );
    world.advance(Duration::from_secs(60));
    assert!(world.member(1).keys.len() <= 3);
}

// GET VPN row 129
#[test]
fn volume_limit_triggers_one_early_rekey_without_traffic_loss() {
    for prestaged in 0..=2 {
        let mut world = World::new(3, 60 + u64::from(prestaged));
        let mut policy = policy();
        policy.prestaged_keys = prestaged;
        world.put_policy(&policy).expect("accepted");
        world.join(3);
        world.expects_traffic = true;
        let count = |world: &World| {
            let volume = |rekey: &&Rekey| rekey.reason == RekeyReason::TrafficKeyVolume;
            world.rekeys().iter().filter(volume).count()
        };
        let now = world.now;
        let used = world.member(1).outbound_spi(now, 1).expect("a key");
        // Report the exhausted key to a secondary. The unknown SPI 7 must be ignored.
        world.member(1).used_traffic_keys = vec![used, Spi(7)];
        world.reregister(1, 2);
        world.advance(Duration::from_secs(3));
        let now = world.now;
        for number in 1..=3 {
            assert_ne!(world.member(number).outbound_spi(now, 1), Some(used));
        }
        assert_eq!(count(&world), 1);
        world.member(2).used_traffic_keys = vec![used];
        world.reregister(2, 1);
        world.advance(Duration::from_secs(3));
        assert_eq!(
            count(&world),
            1,
            "a second report for the same key should not cause another rekey"
        );
        world.advance(Duration::from_secs(60));
        assert_eq!(count(&world), 1);
    }
}

// GET VPN row 129
#[test]
fn staged_key_that_reaches_volume_limit_is_replaced() {
    let mut world = World::new(3, 66);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let now = world.now;
    let first = world.member(1).outbound_spi(now, 1).expect("a key");
    world.member(1).used_traffic_keys = vec![first];
    world.reregister(1, 2);
    world.advance(Duration::from_millis(200));
    // The next key is still staged, but a member that exhausted the current key starts using it
    // before the other members.
    let now = world.now;
    assert_eq!(world.member(2).outbound_spi(now, 1), Some(first));
    let next = world.member(1).outbound_spi(now + Duration::from_secs(2), 1);
    let next = next.expect("the next key");
    world.member(1).used_traffic_keys = vec![next];
    world.reregister(1, 2);
    world.advance(Duration::from_secs(4));
    let now = world.now;
    for number in 1..=3 {
        let sealing = world.member(number).outbound_spi(now, 1);
        assert!(sealing.is_some_and(|spi| spi != first && spi != next));
    }
}

#[test]
fn replacing_deletes_every_old_key_without_loss() {
    let mut world = World::new(1, 32);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let old: Vec<_> = world.member(2).keys.keys().copied().collect();
    rekey(&mut world, true);
    world.advance(Duration::from_secs(5));
    assert!(world.member(2).keys.keys().all(|spi| !old.contains(spi)));
    assert_eq!(world.member(2).keys.len(), 2);
}

// GET VPN row 58
#[test]
fn kek_is_replaced_before_it_expires() {
    let mut world = World::new(1, 33);
    let mut policy = policy();
    policy.rekey.kek_lifetime_seconds = 300;
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let spi = |world: &mut World| {
        world.primary().state().group(1234).and_then(|g| g.rekey_sa.as_ref().map(|sa| sa.spi))
    };
    let before = spi(&mut world);
    world.advance(Duration::from_secs(280));
    assert_eq!(
        spi(&mut world),
        before,
        "the KEK should only be replaced shortly before it expires"
    );
    world.advance(Duration::from_secs(15));
    assert_ne!(spi(&mut world), before);
    world.advance(Duration::from_secs(1_200));
    assert!(world.members.values().all(|member| member.registrations == 1));
    let replaced =
        world.rekeys().iter().filter(|rekey| rekey.reason == RekeyReason::KeyEncryptionKey).count();
    assert!((4..=6).contains(&replaced), "{replaced}");
}

#[test]
fn multicast_sends_the_configured_copies_to_the_group_address() {
    let mut world = World::new(1, 34);
    let mut policy = policy();
    policy.rekey.transport = multicast();
    policy.rekey.retransmit_attempts = 2;
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let copies = std::rc::Rc::new(std::cell::Cell::new(0));
    let counter = copies.clone();
    world.should_drop = Box::new(move |datagram| {
        if datagram.remote.ip().is_multicast() {
            counter.set(counter.get() + 1);
            // The first copy of each rekey is lost.
            return counter.get() % 3 == 1;
        }
        false
    });
    world.advance(Duration::from_secs(200));
    let rekeys = world.rekeys().len() - 1;
    assert_eq!(copies.get(), 3 * rekeys);
    assert_eq!(
        world.primary().find_multicast_options("239.1.2.3".parse().expect("an address")),
        Some((8, None))
    );
}

#[test]
fn unresponsive_members_are_removed_after_threshold() {
    let mut world = World::new(1, 35);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.member(3).online = false;
    world.advance(Duration::from_secs(30));
    assert_eq!(world.primary().members(GROUP).expect("the group").len(), 3);
    world.advance(Duration::from_secs(40));
    assert_eq!(world.primary().members(GROUP).expect("the group").len(), 2);
}

#[test]
fn traffic_continues_without_key_servers_until_staged_key_expires() {
    let mut world = World::new(1, 36);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    world.expects_traffic = true;
    world.advance(Duration::from_secs(40));
    world.kill(0);
    world.advance(Duration::from_secs(17));
    world.expects_traffic = false;
    world.advance(Duration::from_secs(60));
    let now = world.now;
    assert_eq!(
        world.member(1).outbound_spi(now, 1),
        None,
        "an expired key must not be used for sending"
    );
    world.restart(0);
    world.expects_traffic = true;
    world.reregister(1, 0);
    world.reregister(2, 0);
    world.expects_traffic = false;
    world.settle();
    world.expects_traffic = true;
    world.advance(Duration::from_secs(40));
}
