//! Tests of member eviction with the LKH key tree (RFC 9838 §3.2): which members can unwrap the new
//! keys, and how many wrapped keys are sent.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gikev2::crypto::signature::{PrivateKey, Signer};
use gikev2::keys::tree::WorkingKeyPath;
use gikev2::keys::wrap;
use gikev2::rekey::RekeyError;
use gikev2::rekey::key_tree::{
    KeyTree, KeyTreeError, MAX_LEAVES, MemberExclusionKeys, TREE_DEPTH, TreeNode, TreePosition,
};
use gikev2::rekey::receiver::{Receiver, RekeyOutcome};
use gikev2::rekey::sender::{self, KeyUpdate, NewRekeySaKey, RekeyMessage};
use gikev2::responder::{RekeySaKeyMaterial, RekeySaSpiAndKey};
use gikev2::wire::{Delete, GroupSecurityAssociation, SaPolicy, Spi, WrappedKey};
use gikev2::{Entropy, Secret};
use proptest::prelude::*;
use test_support::SeededEntropy;

use crate::support::grants;
use crate::support::group::{
    SECOND_REKEY_SPI, ed25519_private_key, expect_accepted, new_data_sa, rekey_sa_keys,
};
use crate::support::{Decision, Pair, member_config, server_config};

/// Adds a member at `leaf` and runs a full registration for it.
fn join(tree: &mut KeyTree, leaf: u32, signer: &PrivateKey) -> (Instant, Receiver) {
    let mut entropy = SeededEntropy::new(u64::from(leaf) + 1000);
    let change = tree.plan_member_join(leaf, &mut entropy).expect("a free leaf");
    tree.apply(&change).expect("a fresh plan");
    let keys = tree.build_registration_keys(leaf, &grants::rekey_material()).expect("a member");
    let algorithm = signer.algorithm().algorithm_identifier();
    let auth_key = signer.public_key_spki().to_vec();
    let mut pair = Pair::with_seed(member_config(), server_config(), u64::from(leaf) + 1);
    let mut keys = Some(keys);
    pair.decide = Box::new(move |_| {
        let keys = keys.take().expect("one registration");
        let mut grant = grants::with_auth_key(algorithm, auth_key.clone());
        grant.keys.rekey = Some(RekeySaSpiAndKey {
            spi: grants::REKEY_SPI,
            key: RekeySaKeyMaterial::Wrapped(keys.sa_key),
        });
        grant.keys.wrap_keys = keys.wrap_keys;
        grant.keys.plain_wrap_keys = vec![(keys.leaf_key_id, keys.leaf_key)];
        Decision::accept(grant)
    });
    let mut registration = pair.expect_registration();
    let material = &registration.rekey.as_ref().expect("a Rekey SA").1;
    assert!(
        material == &grants::rekey_material(),
        "the Rekey SA key must unwrap through the key tree"
    );
    assert_eq!(registration.working_key_path.key_ids().count(), usize::from(TREE_DEPTH));
    let receiver = Receiver::from_registration(pair.now, &mut registration)
        .expect("usable")
        .expect("a Rekey SA");
    (pair.now, receiver)
}

/// Builds the first eviction message, which uses the old Rekey SA to send a new Rekey SA to the
/// remaining members.
fn build_eviction(keys: MemberExclusionKeys, signer: &dyn Signer) -> Vec<Vec<u8>> {
    let gsa = GroupSecurityAssociation {
        policies: vec![SaPolicy::Rekey(grants::rekey_policy(SECOND_REKEY_SPI, None))],
        group_wide: Some(grants::group_wide(false)),
    };
    let message = RekeyMessage {
        spi: grants::REKEY_SPI,
        message_id: 0,
        gsa: Some(&gsa),
        keys: KeyUpdate {
            rekey: Some((SECOND_REKEY_SPI, NewRekeySaKey::Wrapped(keys.sa_keys))),
            wrap_keys: keys.wrap_keys,
            ..KeyUpdate::default()
        },
        deletes: &[],
        notifies: &[],
    };
    sender::build(&message, &rekey_sa_keys(&grants::rekey_material()), signer, None)
        .expect("a message")
}

#[test]
fn only_remaining_members_can_decrypt_after_eviction() {
    let signer = ed25519_private_key();
    let mut tree = KeyTree::new();
    // Include siblings of an evicted member, and members of both nearby and distant subtrees.
    let leaves = [0, 1, 2, 4, 17, 300, 16_383];
    let mut members: BTreeMap<u32, (Instant, Receiver)> =
        leaves.into_iter().map(|leaf| (leaf, join(&mut tree, leaf, &signer))).collect();

    let mut entropy = SeededEntropy::new(5);
    let evicted = [1, 300];
    let change = tree.plan_member_exclusion(&evicted, &mut entropy).expect("members");
    tree.apply(&change).expect("a fresh plan");
    let new_material = Secret::random(68, &mut entropy);
    let first =
        build_eviction(tree.build_exclusion_keys(&change, &new_material).expect("keys"), &signer);

    // The second message uses the new Rekey SA. It delivers new TEKs and deletes all old data SAs.
    let spi = Spi(0xc0ff_ee07);
    let gsa = new_data_sa(spi);
    let key = Secret::random(36, &mut entropy);
    let message = RekeyMessage {
        spi: SECOND_REKEY_SPI,
        message_id: 0,
        gsa: Some(&gsa),
        keys: KeyUpdate { data: vec![(spi, &key)], ..KeyUpdate::default() },
        deletes: &[Delete::for_all_data_sas()],
        notifies: &[],
    };
    let second =
        sender::build(&message, &rekey_sa_keys(&new_material), &signer, None).expect("a message");

    for (leaf, (now, receiver)) in &mut members {
        if evicted.contains(leaf) {
            assert_eq!(
                receiver.handle_rekey(*now, &first[0]).err(),
                Some(RekeyError::Excluded(SECOND_REKEY_SPI))
            );
            // The group's traffic must not be sent unencrypted until the member has registered
            // again.
            assert!(receiver.take_rejected_policy().is_some());
            // The evicted member must not acknowledge, or the key server would assume that it has
            // the new keys.
            assert!(matches!(
                receiver.handle_rekey(*now + Duration::from_secs(1), &first[0]),
                Ok(RekeyOutcome::Duplicate { acknowledgement: None })
            ));
            assert_eq!(
                receiver.handle_rekey(*now, &second[0]).err(),
                Some(RekeyError::UnknownSpi { announced: false })
            );
            continue;
        }
        let message = expect_accepted(receiver, *now, &first);
        assert_eq!(message.new_rekey, Some(SECOND_REKEY_SPI), "leaf {leaf}");
        assert!(message.acknowledgement.is_some());
        let message = expect_accepted(receiver, *now, &second);
        assert!(message.data[0].1 == key && message.deletes.all_data, "leaf {leaf}");
        assert!(matches!(
            receiver.handle_rekey(*now, &second[0]),
            Ok(RekeyOutcome::Duplicate { .. })
        ));
    }
}

/// Tries every key that an evicted member held against every wrapped key in the eviction message.
#[test]
fn evicted_members_keys_unwrap_no_new_key() {
    let mut entropy = SeededEntropy::new(8);
    let mut tree = KeyTree::new();
    for leaf in 0..40 {
        let change = tree.plan_member_join(leaf, &mut entropy).expect("free");
        tree.apply(&change).expect("fresh");
    }
    let material = Secret::random(68, &mut entropy);
    let member_keys = tree.build_registration_keys(7, &material).expect("a member");
    let mut known = vec![(member_keys.leaf_key_id, member_keys.leaf_key)];
    for wrapped in member_keys.wrap_keys.iter().rev() {
        let key = known
            .iter()
            .find(|(key_id, _)| *key_id == wrapped.kwk_id)
            .map(|(_, key)| key.clone_secret());
        let key =
            wrap::unwrap(&key.expect("the child node's key"), &wrapped.encrypted).expect("unwraps");
        known.push((wrapped.key_id, key));
    }
    let change = tree.plan_member_exclusion(&[7], &mut entropy).expect("a member");
    tree.apply(&change).expect("fresh");
    let keys = tree.build_exclusion_keys(&change, &Secret::random(68, &mut entropy)).expect("keys");
    let sent: Vec<&WrappedKey> = keys.sa_keys.iter().chain(&keys.wrap_keys).collect();
    assert!(!sent.is_empty());
    for wrapped in sent {
        for (key_id, key) in &known {
            assert_ne!(wrapped.kwk_id, *key_id);
            assert!(wrap::unwrap(key, &wrapped.encrypted).is_err());
        }
    }
}

#[test]
fn eviction_from_full_subtree_sends_four_keys_per_level() {
    let mut entropy = SeededEntropy::new(9);
    let mut tree = KeyTree::new();
    for leaf in 0..64 {
        let change = tree.plan_member_join(leaf, &mut entropy).expect("free");
        tree.apply(&change).expect("fresh");
    }
    let change = tree.plan_member_exclusion(&[10], &mut entropy).expect("a member");
    tree.apply(&change).expect("fresh");
    let keys = tree.build_exclusion_keys(&change, &Secret::random(68, &mut entropy)).expect("keys");
    // Expect 3 keys for the sibling leaves, 4 for each of the two full levels above, and 1 for each
    // level with a single child.
    assert_eq!(keys.wrap_keys.len(), 3 + 4 + 4 + 3);
    assert_eq!(keys.sa_keys.len(), 1);
}

#[test]
fn prunes_empty_branches_and_reuses_leaves() {
    let mut entropy = SeededEntropy::new(10);
    let mut tree = KeyTree::new();
    for leaf in [0, 1, 5000] {
        let change = tree.plan_member_join(leaf, &mut entropy).expect("free");
        tree.apply(&change).expect("fresh");
    }
    let change = tree.plan_member_exclusion(&[5000], &mut entropy).expect("a member");
    tree.apply(&change).expect("fresh");
    assert_eq!(tree.export_nodes().count(), 2 + usize::from(TREE_DEPTH) - 1);
    assert_eq!(tree.occupied_leaves().collect::<Vec<_>>(), [0, 1]);
    let change = tree.plan_member_exclusion(&[0, 1], &mut entropy).expect("members");
    tree.apply(&change).expect("fresh");
    assert_eq!(tree.export_nodes().count(), 0);
    assert!(tree.next_key_id() > 10, "key IDs must not be reused");
}

#[test]
fn rejects_invalid_requests_and_stale_plans() {
    let mut entropy = SeededEntropy::new(11);
    let mut tree = KeyTree::new();
    let first = tree.plan_member_join(3, &mut entropy).expect("free");
    let stale = tree.plan_member_join(4, &mut entropy).expect("free");
    tree.apply(&first).expect("fresh");
    let before = tree.export_nodes().count();
    assert_eq!(tree.apply(&stale), Err(KeyTreeError::Stale));
    assert_eq!(tree.apply(&first), Err(KeyTreeError::Stale));
    assert_eq!(tree.export_nodes().count(), before);
    assert_eq!(tree.plan_member_join(3, &mut entropy).err(), Some(KeyTreeError::LeafInUse(3)));
    assert_eq!(
        tree.plan_member_join(MAX_LEAVES, &mut entropy).err(),
        Some(KeyTreeError::NoSuchLeaf(MAX_LEAVES))
    );
    assert_eq!(
        tree.plan_member_exclusion(&[4], &mut entropy).err(),
        Some(KeyTreeError::LeafFree(4))
    );
    assert!(tree.build_registration_keys(4, &grants::rekey_material()).is_err());
}

fn export_nodes(tree: &KeyTree) -> Vec<TreeNode> {
    tree.export_nodes()
        .map(|(position, key_id, key)| TreeNode { position, key_id, key: key.clone_secret() })
        .collect()
}

#[test]
fn export_round_trips_and_malformed_import_fails() {
    let mut entropy = SeededEntropy::new(12);
    let mut tree = KeyTree::new();
    for leaf in [0, 9, 100] {
        let change = tree.plan_member_join(leaf, &mut entropy).expect("free");
        tree.apply(&change).expect("fresh");
    }
    let copy = KeyTree::from_nodes(export_nodes(&tree), tree.next_key_id()).expect("a tree");
    let material = grants::rekey_material();
    let one = tree.build_registration_keys(9, &material).expect("keys");
    let other = copy.build_registration_keys(9, &material).expect("keys");
    assert_eq!((one.sa_key, one.wrap_keys), (other.sa_key, other.wrap_keys));

    let without_parent = export_nodes(&tree).into_iter().skip(1);
    assert_eq!(
        KeyTree::from_nodes(without_parent, tree.next_key_id()).err(),
        Some(KeyTreeError::Malformed)
    );
    assert_eq!(KeyTree::from_nodes(export_nodes(&tree), 2).err(), Some(KeyTreeError::Malformed));
    let mut twice = export_nodes(&tree);
    twice.extend(export_nodes(&tree));
    assert_eq!(KeyTree::from_nodes(twice, tree.next_key_id()).err(), Some(KeyTreeError::Malformed));
    let outside = TreeNode {
        position: TreePosition { level: 1, index: 4 },
        key_id: 1,
        key: Secret::random(32, &mut entropy),
    };
    assert_eq!(KeyTree::from_nodes([outside], 2).err(), Some(KeyTreeError::Malformed));
}

/// A member's key tree state, without the rest of the protocol.
struct TreeMember {
    path: WorkingKeyPath,
    default_wrap_key: Secret,
}

impl TreeMember {
    fn join(tree: &mut KeyTree, leaf: u32, material: &Secret, entropy: &mut SeededEntropy) -> Self {
        let change = tree.plan_member_join(leaf, entropy).expect("free");
        tree.apply(&change).expect("fresh");
        let keys = tree.build_registration_keys(leaf, material).expect("keys");
        let default_wrap_key = Secret::random(32, entropy);
        let encrypted = wrap::wrap(&default_wrap_key, keys.leaf_key.as_bytes()).expect("wraps");
        let mut wrap_keys = keys.wrap_keys;
        wrap_keys.push(WrappedKey { key_id: keys.leaf_key_id, kwk_id: 0, encrypted });
        let unwrapped = WorkingKeyPath::default()
            .unwrap_sa_key(&default_wrap_key, &[keys.sa_key], &wrap_keys)
            .expect("a path");
        assert!(&unwrapped.key == material);
        Self { path: unwrapped.path.expect("new keys"), default_wrap_key }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// After each eviction in a random sequence of joins and evictions, exactly the remaining
    /// members can unwrap the new key.
    #[test]
    fn exactly_the_remaining_members_unwrap_new_key(seed in any::<u64>(), steps in prop::collection::vec((any::<bool>(), 0u32..80), 1..40)) {
        let mut entropy = SeededEntropy::new(seed);
        let mut tree = KeyTree::new();
        let mut material = Secret::random(68, &mut entropy);
        let mut members: BTreeMap<u32, TreeMember> = BTreeMap::new();
        let mut evicted: Vec<TreeMember> = Vec::new();
        for (evict, leaf) in steps {
            if !evict {
                if !tree.contains_leaf(leaf) {
                    let member = TreeMember::join(&mut tree, leaf, &material, &mut entropy);
                    members.insert(leaf, member);
                }
                continue;
            }
            let Some(member) = members.remove(&leaf) else { continue };
            evicted.push(member);
            let change = tree.plan_member_exclusion(&[leaf], &mut entropy).expect("a member");
            tree.apply(&change).expect("fresh");
            let next = Secret::random(68, &mut entropy);
            let keys = tree.build_exclusion_keys(&change, &next).expect("keys");
            for (leaf, member) in &mut members {
                let unwrapped = member.path.unwrap_sa_key(&member.default_wrap_key, &keys.sa_keys, &keys.wrap_keys);
                let unwrapped = unwrapped.map_err(|error| TestCaseError::fail(format!("leaf {leaf}: {error}")))?;
                prop_assert!(unwrapped.key == next);
                if let Some(path) = unwrapped.path {
                    member.path = path;
                }
            }
            for member in &evicted {
                prop_assert!(member.path.unwrap_sa_key(&member.default_wrap_key, &keys.sa_keys, &keys.wrap_keys).is_err());
            }
            material = next;
        }
        let nodes = tree.export_nodes().count();
        prop_assert!(nodes <= members.len() * usize::from(TREE_DEPTH));
        prop_assert_eq!(tree.occupied_leaves().count(), members.len());
        let mut bytes = [0; 1];
        entropy.fill(&mut bytes);
    }
}
