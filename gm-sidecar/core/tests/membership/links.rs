//! Tests a member of its own group and of a link, whose key servers another site controls.

use std::net::Ipv4Addr;
use std::time::Duration;

use crds::link::Scope;
use gikev2::wire::{AccessEntry, AccessList};
use gm_core::ip::Family;
use gm_core::ip::flow::{Flow, address_to_u128};
use gm_core::spd::{self, Verdict};

use super::group::{deny, permit};
use super::policy::treatments;
use super::world::{World, settings};

const OWN: [u8; 4] = [10, 1, 0, 2];
const LOCAL: [u8; 4] = [10, 1, 0, 3];
const REMOTE: [u8; 4] = [10, 2, 0, 3];
const ELSEWHERE: [u8; 4] = [10, 3, 0, 3];
const LINK: u16 = 1;

fn link_with(entries: Vec<AccessEntry>) -> World {
    let mut link = settings(8, 1);
    let [local, remote] =
        ["10.1.0.0/16", "10.2.0.0/16"].map(|text| text.parse().expect("a network"));
    link.scope = Some(Scope::new(vec![local], vec![remote]));
    let mut world = World::with_settings(vec![settings(7, 1), link], 1);
    world.groups[0].access_list = AccessList { entries: vec![permit([10, 1, 0, 0], 16)] };
    world.groups[1].access_list = AccessList { entries };
    world
}

/// Returns whether the member sends and accepts such a packet under the link's keys.
fn uses_link(world: &World, source: [u8; 4], destination: [u8; 4]) -> bool {
    let plane = world.member.build_data_plane();
    let list = spd::AccessList::new([], plane.groups.iter().map(|group| &group.rules[..]));
    let flow = Flow {
        source: address_to_u128(Ipv4Addr::from(source).into()),
        destination: address_to_u128(Ipv4Addr::from(destination).into()),
        ports: (1000, 80),
        has_ports: true,
        later_fragment: false,
        protocol: 6,
        family: Family::V4,
    };
    let is_link = |verdict| matches!(verdict, Verdict::Protect { group: LINK, .. });
    let is_accepted = is_link(list.lookup_in_group(&flow, LINK));
    assert_eq!(is_link(list.lookup(&flow)), is_accepted);
    is_accepted
}

#[test]
fn the_key_of_a_link_covers_only_packets_between_its_sites_whatever_its_rules_say() {
    for entries in [
        vec![permit([10, 0, 0, 0], 8)],
        vec![permit([10, 1, 0, 0], 16)],
        vec![deny([10, 0, 0, 0], 8), permit([10, 3, 0, 0], 16)],
    ] {
        let mut world = link_with(entries);
        world.run_for(Duration::from_secs(2));
        assert!(world.member.status(world.now)[1].registrations > 0);
        assert!(uses_link(&world, OWN, REMOTE) && uses_link(&world, REMOTE, OWN));
        for other in [LOCAL, ELSEWHERE] {
            assert!(!uses_link(&world, other, OWN) && !uses_link(&world, OWN, other));
        }
        assert_eq!(treatments(&world).len(), 1, "the kernel has only the group's rule");
    }
}

#[test]
fn a_link_without_key_servers_holds_back_only_its_own_packets() {
    let mut world = link_with(Vec::new());
    world.groups.pop();
    world.run_for(Duration::from_secs(2));
    let mut alone = World::new(1);
    alone.groups[0].access_list = world.groups[0].access_list.clone();
    alone.run_for(Duration::from_secs(2));
    assert_eq!(world.member.build_traffic_plan(), alone.member.build_traffic_plan());
    assert!(uses_link(&world, OWN, REMOTE));
    let plane = world.member.build_data_plane();
    assert!(plane.associations.iter().all(|sa| sa.group != usize::from(LINK)));
}
