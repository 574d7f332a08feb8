//! Tests of the rekey signing key, which is generated once, shared by all key servers and only
//! replaced on request.

use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use keyserver_core::outcome::CommandError;
use keyserver_core::rekey::signing;
use keyserver_core::server::{AdminError, AdminRequest};

use crate::world::{GROUP, GROUP_ID, Member, World, multicast, policy};

/// Returns the label and fingerprint of the group's signing key on each key server, or `None` for a
/// key server without the key.
fn signing_key_per_node(world: &World) -> Vec<Option<(String, String)>> {
    let key_on_node = |node: &crate::world::Node| {
        let status = node.server.group_status(world.now, GROUP)?;
        let key = status.signing_key?;
        Some((key.label, key.fingerprint))
    };
    world.nodes.iter().map(key_on_node).collect()
}

fn assert_all_agree(world: &World) -> String {
    let keys = signing_key_per_node(world);
    let (label, fingerprint) = keys[0].clone().expect("a key");
    assert!(
        keys.iter().all(|key| key.as_ref() == Some(&(label.clone(), fingerprint.clone()))),
        "{keys:?}"
    );
    fingerprint
}

// GET VPN rows 194, 195, 198
#[test]
fn primary_generates_signing_key_and_replicates_it() {
    let mut world = World::new(3, 90);
    assert_eq!(signing_key_per_node(&world), [None, None, None]);
    world.put_policy(&policy()).expect("accepted");
    world.settle();
    assert_all_agree(&world);
    assert_eq!(world.signing_key_requesters, [0], "only the primary should generate a key");
}

// GET VPN rows 197, 199
#[test]
fn fingerprints_converge_when_key_servers_are_added_and_when_the_key_is_replaced() {
    let mut world = World::new(1, 91);
    world.put_policy(&policy()).expect("accepted");
    world.settle();
    let original = assert_all_agree(&world);

    let added = [world.add_key_server(), world.add_key_server()];
    assert_eq!(
        signing_key_per_node(&world)[1..],
        [None, None],
        "the new key servers should not have the key yet"
    );
    for index in added {
        world.nodes[index].receives_log = true;
    }
    world.advance(Duration::from_secs(1));
    assert_eq!(
        assert_all_agree(&world),
        original,
        "the new key servers should get the existing key"
    );
    assert_eq!(
        world.signing_key_requesters.len(),
        1,
        "no key should be generated for the new key servers"
    );

    let private_key = crate::world::ed25519_key(&mut world.entropy);
    let request = AdminRequest::ImportSigningKey {
        group: GROUP.to_owned(),
        label: "another".to_owned(),
        private_key,
        overwrite: true,
    };
    world.admin(request).expect("the key import succeeds");
    world.advance(Duration::from_secs(30));
    assert_ne!(assert_all_agree(&world), original);
}

// GET VPN row 200
#[test]
fn rejects_different_key_with_same_label() {
    let mut world = World::new(3, 92);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    world.expects_traffic = true;
    let original = assert_all_agree(&world);
    let private_key = crate::world::ed25519_key(&mut world.entropy);
    let label = signing_key_per_node(&world)[0].clone().expect("a key").0;
    let request = AdminRequest::ImportSigningKey {
        group: GROUP.to_owned(),
        label,
        private_key,
        overwrite: false,
    };
    assert_eq!(world.admin(request), Err(AdminError::Rejected(CommandError::SigningKeyConflict)));
    world.advance(Duration::from_secs(60));
    assert_eq!(assert_all_agree(&world), original);
}

/// Returns a request to import a new signing key under `label`.
fn rotation_request(world: &mut World, label: &str) -> AdminRequest {
    AdminRequest::ImportSigningKey {
        group: GROUP.to_owned(),
        label: label.to_owned(),
        private_key: crate::world::ed25519_key(&mut world.entropy),
        overwrite: false,
    }
}

/// Returns the labels of the current and the next signing key.
fn labels(world: &mut World) -> (String, Option<String>) {
    let status = world.status();
    let signing = status.signing_key.expect("a key").label;
    (signing, status.next_signing_key.map(|key| key.label))
}

fn assert_no_rekey_was_rejected(world: &World) {
    for member in world.members.values() {
        assert_eq!(member.rekey_errors, [], "{}", member.name);
        assert_eq!(member.registrations, 1, "{}", member.name);
    }
}

// GET VPN row 204
#[test]
fn new_signing_key_activates_only_after_all_members_have_it() {
    let mut world = World::new(3, 93);
    world.put_policy(&policy()).expect("accepted");
    world.join(5);
    world.expects_traffic = true;
    // Drop all rekeys to member 5 for a while.
    let blocked = Rc::new(Cell::new(true));
    let is_blocked = blocked.clone();
    let address = IpAddr::from([10, 1, 5, 2]);
    world.should_drop = Box::new(move |datagram| {
        is_blocked.get() && datagram.remote.ip() == address && datagram.payload.get(18) == Some(&41)
    });
    let request = rotation_request(&mut world, "second");
    world.admin(request).expect("the key import succeeds");
    world.advance(Duration::from_secs(5));
    let mid_rotation = ("rekey".to_owned(), Some("second".to_owned()));
    assert_eq!(labels(&mut world), mid_rotation, "the old signing key should still be active");
    // A member that joins now receives the next signing key at registration.
    world.add_member(Member::new(6), 1);
    world.settle();
    blocked.set(false);
    assert_eq!(labels(&mut world), mid_rotation);
    world.advance(Duration::from_secs(20));
    assert_eq!(
        labels(&mut world),
        ("second".to_owned(), None),
        "the next rekey should deliver the key to the last member"
    );
    assert_all_agree(&world);
    assert_no_rekey_was_rejected(&world);

    // Rotate the key repeatedly with 25 % packet loss.
    let mut count = 0_u32;
    world.should_drop = Box::new(move |_| {
        count = count.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        count >> 24 < 64
    });
    for round in 0..10 {
        let label = format!("round-{round}");
        let request = rotation_request(&mut world, &label);
        world.admin(request).expect("the key import succeeds");
        world.advance(Duration::from_secs(60));
        assert_eq!(labels(&mut world), (label, None));
    }
    assert_no_rekey_was_rejected(&world);
}

// GET VPN row 204
#[test]
fn multicast_rotation_completes_when_older_traffic_keys_expire() {
    let mut world = World::new(1, 94);
    let mut policy = policy();
    policy.rekey.transport = multicast();
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let held: Vec<_> = world.member(1).keys.keys().copied().collect();
    let request = rotation_request(&mut world, "second");
    world.admin(request).expect("the key import succeeds");
    while held.iter().any(|spi| world.member(1).keys.contains_key(spi)) {
        assert_eq!(labels(&mut world).0, "rekey");
        world.advance(Duration::from_secs(1));
    }
    world.advance(Duration::from_secs(5));
    assert_eq!(labels(&mut world), ("second".to_owned(), None));
    world.advance(Duration::from_secs(60));
    assert_no_rekey_was_rejected(&world);
}

#[test]
fn importing_current_key_cancels_rotation() {
    let mut world = World::new(1, 95);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    let group = world.primary().state().group(GROUP_ID).expect("the group");
    let current = group.signing_key.clone().expect("a key");
    world.should_drop = Box::new(|datagram| datagram.payload.get(18) == Some(&41));
    let request = rotation_request(&mut world, "second");
    world.admin(request).expect("the key import succeeds");
    world.should_drop = Box::new(|_| false);
    let request = AdminRequest::ImportSigningKey {
        group: GROUP.to_owned(),
        label: current.label,
        private_key: current.private_key,
        overwrite: false,
    };
    world.admin(request).expect("the key import succeeds");
    world.advance(Duration::from_secs(60));
    assert_eq!(labels(&mut world), ("rekey".to_owned(), None));
    assert_no_rekey_was_rejected(&world);
}

// GET VPN row 202
#[test]
fn rotation_is_atomic_across_primary_failure() {
    // A rotation takes five log entries: the key import, the announcing rekey and its `Delivered`
    // entry, and the activating rekey and its `Delivered` entry.
    for entries in 0..=5 {
        let mut world = World::new(3, 100);
        world.put_policy(&policy()).expect("accepted");
        world.join(4);
        world.expects_traffic = true;
        let old = assert_all_agree(&world);
        let request = rotation_request(&mut world, "second");
        world.commit_budget = entries;
        world.submit_admin(0, request);
        world.settle();
        assert_eq!(world.commit_budget, 0, "the rotation should have used all allowed commits");
        world.kill(0);
        world.commit_budget = usize::MAX;
        world.elect(Some(1));
        world.advance(Duration::from_secs(30));
        world.restart(0);
        world.advance(Duration::from_secs(1));

        let now = assert_all_agree(&world);
        assert_eq!(
            now == old,
            entries == 0,
            "the rotation should complete if and only if the import was committed"
        );
        for node in &world.nodes {
            let group = node.server.state().group(GROUP_ID).expect("the group");
            let key = group.signing_key.as_ref().expect("a key");
            let public = signing::derive_public_key(&key.private_key, key.algorithm);
            assert_eq!(public.expect("a valid private key"), key.public_key);
            assert_eq!(group.next_signing_key, None);
        }
        let before = world.member(1).rekeys.len();
        world.advance(Duration::from_secs(25));
        assert!(world.member(1).rekeys.len() > before, "rekeys should continue");
        assert_no_rekey_was_rejected(&world);
    }
}
