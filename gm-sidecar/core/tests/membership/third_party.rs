//! Tests against third-party key servers, which send no private attributes. Each SA's selectors
//! define the traffic that it protects.

use std::time::Duration;

use gikev2::responder::InbandRekey;
use gikev2::wire::{Delete, EncryptionId, ProtocolId, SequenceNumbersId, Spi, Transform};
use gm_core::data_plane::AntiReplaySettings;
use gm_core::esp::Encapsulation;
use gm_core::esp::SequenceNumbering;
use gm_core::member::traffic_plan::{FlowAction, RuleOrigin};
use gm_core::spd::Action;

use super::group::RekeyOptions;
use super::policy::{PROTECT_BOTH, treatments};
use super::world::World;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a member registered with a third-party key server that protects 10.1.0.0/16
/// and 10.2.0.0/16.
fn registered_world() -> World {
    let mut world = World::new(1);
    world.groups[0].third_party = true;
    world.groups[0].teks[0].network = Some([10, 1, 0, 0]);
    add_key_for(&mut world, 0x1800, [10, 2, 0, 0]);
    world.run_until_registered();
    world
}

fn add_key_for(world: &mut World, spi: u32, network: [u8; 4]) {
    let now = world.now;
    world.groups[0].add_tek(spi, now, seconds(3600));
    let tek = world.groups[0].teks.last_mut().expect("just added");
    tek.network = Some(network);
}

/// Returns each key's SPI and the source network of the rule that uses its association.
fn networks_by_spi(world: &World) -> Vec<(u32, String)> {
    let plane = world.member.build_data_plane();
    let flows = |association| {
        let mut rules = plane.groups[0].rules.iter();
        rules.find(|rule| rule.action == Action::Protect { association })
    };
    let keys = plane.associations.iter().map(|sa| {
        let flows =
            flows(sa.association).map(|rule| rule.selector.source.cidr_prefixes()[0].to_string());
        (sa.spi.0, flows.unwrap_or_default())
    });
    let mut keys: Vec<_> = keys.collect();
    keys.sort_unstable();
    keys
}

#[test]
fn rekey_adds_protected_flow_without_access_list() {
    let mut world = registered_world();
    assert_eq!(treatments(&world), [(RuleOrigin::Group(7), PROTECT_BOTH); 2]);
    add_key_for(&mut world, 0x2000, [10, 3, 0, 0]);
    let now = world.now;
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(2));
    assert_eq!(treatments(&world), [(RuleOrigin::Group(7), PROTECT_BOTH); 3]);
    let all = [(0x1700, "10.1.0.0/16"), (0x1800, "10.2.0.0/16"), (0x2000, "10.3.0.0/16")];
    assert_eq!(networks_by_spi(&world), all.map(|(spi, flows)| (spi, flows.to_owned())));
}

#[test]
fn keys_are_matched_by_selectors_not_by_message_order() {
    let mut world = registered_world();
    add_key_for(&mut world, 0x2800, [10, 2, 0, 0]);
    let now = world.now;
    let datagrams = world.groups[0].rekey(now, &[0x2800], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    let mut all = vec![
        (0x1700, "10.1.0.0/16".to_owned()),
        (0x1800, "10.2.0.0/16".to_owned()),
        (0x2800, "10.2.0.0/16".to_owned()),
    ];
    assert_eq!(networks_by_spi(&world), all);
    // The order of the keys in a registration does not matter either.
    world.groups[0].teks.reverse();
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_until_registered();
    assert_eq!(world.status().registrations, 2);
    all.retain(|(spi, _)| world.spis().contains(spi));
    assert_eq!(networks_by_spi(&world), all);
}

#[test]
fn new_flow_is_blocked_until_its_first_key_activates() {
    let mut world = registered_world();
    world.groups[0].activation_delay = Some(10);
    add_key_for(&mut world, 0x2000, [10, 3, 0, 0]);
    let now = world.now;
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    let group = RuleOrigin::Group(7);
    // Inbound plaintext is accepted for a while, because other members may not have received the
    // rekey yet.
    let outbound_only = FlowAction::Protect { outbound: true, inbound: false };
    let changing = [(group, PROTECT_BOTH), (group, PROTECT_BOTH), (group, outbound_only)];
    assert_eq!(treatments(&world), changing);
    world.run_for(seconds(9));
    assert_eq!(treatments(&world), changing);
    world.run_for(seconds(3));
    assert_eq!(treatments(&world), [(group, PROTECT_BOTH); 3]);
}

#[test]
fn defaults_to_raw_esp_without_private_attribute() {
    for (third_party, expected) in [(true, Encapsulation::Raw), (false, Encapsulation::Udp)] {
        let mut world = World::new(1);
        world.groups[0].third_party = third_party;
        world.run_until_registered();
        let plane = world.member.build_data_plane();
        assert_eq!(plane.associations[0].encapsulation, expected);
    }
}

#[test]
fn sas_with_equal_selectors_coexist_until_deleted() {
    let mut world = World::new(1);
    world.groups[0].third_party = true;
    let now = world.now;
    world.groups[0].add_tek(0x1800, now, seconds(3600));
    world.run_until_registered();
    world.run_for(seconds(5));
    assert_eq!(world.spis(), [0x1700, 0x1800], "longer than the DTD of 2 s");
    // A rekey without a Delete payload does not remove the existing SAs either.
    let now = world.now;
    world.groups[0].add_tek(0x2000, now, seconds(3600));
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(5));
    assert_eq!(world.spis(), [0x1700, 0x1800, 0x2000]);
    let deletion = RekeyOptions {
        deletes: vec![Delete::Data { protocol: ProtocolId::ESP, spis: vec![Spi(0x1700)] }],
        ..RekeyOptions::default()
    };
    let datagrams = world.groups[0].rekey(world.now, &[], &deletion);
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(3));
    assert_eq!(world.spis(), [0x1800, 0x2000]);
}

#[test]
fn blocks_traffic_of_unsupported_policy() {
    for by_rekey in [true, false] {
        let mut world = registered_world();
        add_key_for(&mut world, 0x2000, [10, 3, 0, 0]);
        let now = world.now;
        world.groups[0].teks[2].encryption =
            Transform::new_encryption(EncryptionId::AES_CBC, Some(256));
        if by_rekey {
            let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
            world.deliver_rekey(&datagrams);
        } else {
            world.member.memberships_mut()[0].force_reregistration(now, false);
        }
        world.run_for(seconds(2));
        assert_eq!(treatments(&world), [(RuleOrigin::Group(7), PROTECT_BOTH); 3]);
        assert_eq!(world.spis(), [0x1700, 0x1800]);
        // A supported policy replaces the rejected policy and unblocks the flow.
        world.groups[0].teks.pop();
        world.member.memberships_mut()[0].force_reregistration(world.now, false);
        world.run_until_registered();
        world.run_for(seconds(2));
        assert_eq!(treatments(&world), [(RuleOrigin::Group(7), PROTECT_BOTH); 2]);
    }
}

#[test]
fn replay_window_applies_only_to_single_sender_sa() {
    let mut world = World::new(1);
    world.groups[0].third_party = true;
    let now = world.now;
    world.groups[0].add_tek(0x1800, now, seconds(3600));
    world.groups[0].teks[1].numbers = SequenceNumbersId::SEQUENTIAL_32;
    world.run_until_registered();
    let plane = world.member.build_data_plane();
    let sas = plane.associations.iter();
    let counted: Vec<_> =
        sas.map(|sa| (sa.spi.0, sa.key.sequence_numbering(), sa.anti_replay)).collect();
    // The multi-sender SA has no replay window, because its senders may use IVs in any order.
    assert_eq!(
        counted,
        [
            (0x1700, SequenceNumbering::PerSender, AntiReplaySettings::NONE),
            (0x1800, SequenceNumbering::Sequential, AntiReplaySettings::COUNTER_BASED)
        ]
    );
    // A new Sender-ID would not reset sequential sequence numbers, so the member must not
    // re-register.
    world.member.memberships_mut()[0]
        .handle_sender_id_exhausted(world.now, &[gm_core::esp::Spi(0x1800)]);
    world.run_for(seconds(2));
    assert_eq!(world.status().registrations, 1);
}

#[test]
fn omitted_activation_delay_is_zero() {
    let mut world = World::new(1);
    let group = &mut world.groups[0];
    group.third_party = true;
    group.activation_delay = Some(30);
    world.run_until_registered();
    let now = world.now;
    let group = &mut world.groups[0];
    group.activation_delay = None;
    group.add_tek(0x2000, now, seconds(3600));
    let datagrams = group.rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    let plane = world.member.build_data_plane();
    let new = plane.associations.iter().find(|sa| sa.spi.0 == 0x2000);
    assert!(new.expect("the new SA").activate_at <= now);
}

#[test]
fn keys_without_a_lifetime_are_used_until_the_key_server_deletes_them() {
    let mut world = World::new(1);
    let group = &mut world.groups[0];
    (group.third_party, group.has_rekey_sa) = (true, false);
    world.run_until_registered();
    let plane = world.member.build_data_plane();
    let a_month = seconds(30 * 24 * 3600);
    assert!(plane.associations[0].stop_sending_at > world.now + a_month);
    world.rekey_inband(&InbandRekey::Deletes(vec![Delete::for_all_data_sas()]));
    world.run_for(seconds(3));
    assert!(world.spis().is_empty());
}
