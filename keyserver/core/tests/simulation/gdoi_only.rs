//! Tests of GDOI-only groups, which may use AES-CBC with HMAC.

use std::time::Duration;

use crds::policy::{EspEncryption, GroupPolicy};
use gdoi::crypto::{AesKeyLength, HashAlgorithm};
use gdoi::wire::{EspTransform, NotifyType};
use keyserver_core::audit::RejectionCause;

use crate::gdoi::{evict, policy, world};
use crate::world::{GROUP, GROUP_ID, Member, Router, multicast};

fn gdoi_only_policy(encryption: EspEncryption) -> GroupPolicy {
    let mut policy = policy();
    policy.registration.proposals.clear();
    policy.security_associations[0].encryption = encryption;
    policy
}

#[test]
fn routers_get_keys_for_cbc_and_no_sender_ids_and_follow_rekeys() {
    use AesKeyLength::{Aes128, Aes256};
    use HashAlgorithm::{Sha1, Sha256};
    for (encryption, length, hash) in [
        (EspEncryption::Aes256CbcSha256, Aes256, Sha256),
        (EspEncryption::Aes128CbcSha256, Aes128, Sha256),
        (EspEncryption::Aes256CbcSha1, Aes256, Sha1),
        (EspEncryption::Aes128CbcSha1, Aes128, Sha1),
    ] {
        let mut world = world(220, &gdoi_only_policy(encryption), 0, 2);
        world.advance(Duration::from_secs(45));
        for router in world.routers.values() {
            assert_eq!(router.transform, Some(EspTransform::AesCbc(length, hash)));
            assert_eq!((router.registrations, router.sender_ids.len()), (1, 0));
            assert!(router.rekeys.len() > 1 && !router.keys.is_empty());
        }
        let rekeys = world.rekeys();
        let mut messages = rekeys.iter().filter_map(|rekey| rekey.message.as_ref());
        assert!(messages.all(|message| message.datagrams_for_protocol(false).next().is_none()));
    }
}

#[test]
fn gdoi_only_group_rejects_gikev2_member() {
    let mut world = world(221, &gdoi_only_policy(EspEncryption::Aes256Gcm), 0, 1);
    let mut other = policy();
    (other.name, other.group_id) = ("other".into(), GROUP_ID + 1);
    world.put_policy(&other).expect("accepted");
    world.add_member(Member::new(1), 0);
    world.settle();
    assert_eq!(world.last_rejection(), Some((GROUP, RejectionCause::Protocol)));
    assert!(world.member(1).keys.is_empty());
}

#[test]
fn switch_to_cbc_drops_gikev2_members_and_switch_to_gcm_restores_sender_ids() {
    for transport in [policy().rekey.transport, multicast()] {
        let with_transport = |mut policy: GroupPolicy| {
            policy.rekey.transport = transport.clone();
            policy
        };
        let mut world = world(222, &with_transport(policy()), 1, 1);
        let cbc = with_transport(gdoi_only_policy(EspEncryption::Aes256CbcSha1));
        world.put_policy(&cbc).expect("accepted");
        world.advance(Duration::from_secs(60));
        assert_eq!(world.status().members, 1);
        let now = world.now;
        assert_eq!(world.member(1).outbound_spi(now, 1), None);
        let router = world.router(1);
        assert_eq!((router.registrations, router.sender_ids.len()), (2, 0));
        assert!(!router.keys.is_empty());

        let gcm = with_transport(gdoi_only_policy(EspEncryption::Aes256Gcm));
        world.put_policy(&gcm).expect("accepted");
        world.advance(Duration::from_secs(5));
        let router = world.router(1);
        assert_eq!((router.registrations, router.sender_ids.len()), (3, 1));
    }
}

#[test]
fn router_can_be_evicted_before_it_registers() {
    let mut world = world(223, &gdoi_only_policy(EspEncryption::Aes256CbcSha256), 0, 1);
    evict(&mut world, "Address:10.99.2.1");
    world.add_router(Router::new(2), 0);
    world.advance(Duration::from_secs(5));
    let refused = Some(NotifyType::AUTHENTICATION_FAILED);
    assert_eq!(world.router(2).rejection, refused);
    assert!(!world.router(1).keys.is_empty());
}
