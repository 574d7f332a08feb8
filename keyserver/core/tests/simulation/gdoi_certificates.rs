//! Tests of GDOI routers that authenticate with a certificate.

use std::time::Duration;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::GroupPolicy;
use keyserver_core::audit::RejectionCause;
use test_support::gdoi::pki;

use crate::gdoi::{evict, policy};
use crate::world::{GROUP, Router, World, multicast, server_address};

const DAY_SECONDS: u64 = 86_400;

/// Creates a simulation with one G-IKEv2 member and one router for each
/// `(certificate name, validity in seconds)` pair.
fn world(policy: &GroupPolicy, routers: &[(&str, u64)]) -> World {
    let ca = pki::TestCa::new("ours");
    let mut world = crate::gdoi::world(230, policy, 1, 0);
    let server_credentials = ca.credentials(&server_address(0).ip().to_string(), DAY_SECONDS);
    world.primary().set_gdoi_certificate(Some(server_credentials));
    for (number, (name, seconds)) in (1..).zip(routers) {
        let mut router = Router::new(number);
        router.certificate = Some(ca.credentials(name, *seconds));
        world.add_router(router, 0);
    }
    world.settle();
    world
}

fn has_current_key(world: &mut World, router: u8) -> bool {
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    world.router(router).keys.contains_key(&current)
}

#[test]
fn router_with_certificate_acknowledges_by_address_and_is_evicted_by_name() {
    let mut world = world(&policy(), &[("r-1.example", DAY_SECONDS), ("r-2.example", DAY_SECONDS)]);
    world.advance(Duration::from_secs(100));
    let rows = world.primary().members(GROUP).expect("the group");
    assert_eq!(rows.len(), 3);
    assert!(rows.iter().any(|row| row.identity == "FQDN:r-1.example"));
    assert!(rows.iter().all(|row| row.missed_rekeys == 0), "{rows:?}");
    evict(&mut world, "FQDN:r-2.example");
    world.advance(Duration::from_secs(5));
    assert_eq!(world.last_rejection(), Some((GROUP, RejectionCause::Evicted)));
    assert!(has_current_key(&mut world, 1) && !has_current_key(&mut world, 2));
}

#[test]
fn router_with_expired_certificate_cannot_decrypt_rekeys() {
    let mut policy = policy();
    // Use multicast, so that the expired router still receives the rekeys.
    policy.rekey.transport = multicast();
    let mut world = world(&policy, &[("r-1.example", DAY_SECONDS), ("r-2.example", 30)]);
    assert!(has_current_key(&mut world, 2));
    world.advance(Duration::from_secs(50));
    assert!(has_current_key(&mut world, 1) && !has_current_key(&mut world, 2));
    assert_eq!(world.status().members, 2);
}

#[test]
fn psk_address_wildcard_does_not_admit_certificates() {
    let mut policy = policy();
    let pattern = |kind, value: &str| IdentityPattern { kind, value: value.to_owned() };
    policy.authorization.identities =
        vec![pattern(IdentityKind::Fqdn, "*.member.getvpn"), pattern(IdentityKind::Address, "*")];
    let mut world =
        world(&policy, &[("10.99.1.1", DAY_SECONDS), ("r-2.member.getvpn", DAY_SECONDS)]);
    world.add_router(Router::new(3), 0);
    world.settle();
    assert_eq!(world.last_rejection(), Some((GROUP, RejectionCause::Identity)));
    let admitted = [1, 2, 3].map(|router| has_current_key(&mut world, router));
    assert_eq!(admitted, [false, true, true]);
}
