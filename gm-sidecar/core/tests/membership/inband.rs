//! Tests that rekeys over the IKE SA (GSA_INBAND_REKEY) have the same effect as a GSA_REKEY.

use std::time::Duration;

use gikev2::responder::InbandRekey;
use gikev2::wire::{Delete, ProtocolId, Spi};
use gm_core::member::{MemberEventKind, RegistrationReason};

use super::group::RekeyOptions;
use super::world::World;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn registered_world(has_rekey_sa: bool) -> World {
    let mut world = World::new(1);
    world.groups[0].has_rekey_sa = has_rekey_sa;
    world.run_until_registered();
    world
}

#[test]
fn inband_rekey_installs_and_deletes_teks() {
    for has_rekey_sa in [true, false] {
        let mut world = registered_world(has_rekey_sa);
        let now = world.now;
        world.groups[0].add_tek(0x2000, now + seconds(1), seconds(3600));
        let rekey = world.groups[0].inband_rekey(now, &[0x2000], false);
        world.rekey_inband(&rekey);
        assert_eq!(world.confirmed_inband, 1);
        assert_eq!(world.status().rekeys_accepted, 1);
        assert_eq!(world.spis(), [0x1700, 0x2000], "accepted at once");
        let deletion = InbandRekey::Deletes(vec![Delete::Data {
            protocol: ProtocolId::ESP,
            spis: vec![Spi(0x1700)],
        }]);
        world.rekey_inband(&deletion);
        assert_eq!(world.spis(), [0x1700, 0x2000], "not before DTD");
        world.run_for(seconds(3));
        assert_eq!(world.spis(), [0x2000]);
        assert_eq!(world.status().registrations, 1);
    }
}

#[test]
fn inband_rekey_replaces_rekey_sa() {
    let mut world = registered_world(true);
    let now = world.now;
    let rekey = world.groups[0].inband_rekey(now, &[], true);
    world.rekey_inband(&rekey);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RekeyAccepted { new_rekey_sa: true, .. }
    )));
    // The next rekey uses the new Rekey SA and the same signing key.
    world.groups[0].add_tek(0x2000, now + seconds(1), seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700, 0x2000]);
}

#[test]
fn an_inband_rekey_that_cannot_be_used_leads_to_a_registration() {
    let mut world = registered_world(false);
    let now = world.now;
    // The member registered without a Rekey SA, so it has no key to verify rekey signatures.
    let rekey = world.groups[0].inband_rekey(now, &[0x1700], true);
    world.rekey_inband(&rekey);
    assert_eq!(world.confirmed_inband, 1, "the member responded to the request");
    assert_eq!(world.status().rekeys_accepted, 0);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationDue { reason: RegistrationReason::UnusableRekey, .. }
    )));
}

#[test]
fn an_exclusion_over_the_ike_sa_leads_to_a_registration() {
    let mut world = registered_world(true);
    let out =
        InbandRekey::Deletes(vec![Delete::for_all_data_sas(), Delete::new_member_exclusion()]);
    world.rekey_inband(&out);
    assert!(world.has_event(|event| *event == MemberEventKind::Excluded));
    world.run_until_registered();
    assert_eq!(world.status().registrations, 2);
}
