//! Member 3 has the TEK and its own private key, and attacks the traffic from member 1 to member 2.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::pair_keys::{Owner, PeerKey, PublicKey};
use crds::pod::HELLO_PORT;
use gm_core::DropReason;
use gm_core::esp::pair_keys::{GroupSecret, PrivateKey};
use gm_core::esp::{Algorithm, KeyMaterial, SenderId, Spi};
use gm_core::ip::Family;
use gm_core::sad::{OutboundOutcome, PeerTable};
use gm_core::spd::Action;

use super::packet::{PacketSpec, checksum, put_u16};
use super::world::{Member, association, outer_header, protect_all_rules};

const GROUP: Algorithm = Algorithm::Aes256Gcm;
const PAIRS: Algorithm = Algorithm::Aes256GcmPairs;

fn private(number: u8) -> PrivateKey {
    PrivateKey::new(&[number; 32]).expect("a scalar")
}

fn tek(algorithm: Algorithm) -> KeyMaterial {
    KeyMaterial::new(algorithm, &[1; 36]).expect("36 bytes")
}

fn group_secret() -> GroupSecret {
    GroupSecret::new(&tek(PAIRS), 1, Spi(0x4001))
}

fn roster(own: u8) -> PeerTable {
    let mut peers = PeerTable::new(private(own));
    (1..=3).for_each(|it| set_key(&mut peers, it, Some(private(it).public())));
    peers
}

fn set_key(peers: &mut PeerTable, host: u8, key: Option<PublicKey>) {
    peers.set(1, IpAddr::from([10, 0, 0, host]).into(), key.map(|key| PeerKey::new(Owner(0), key)));
}

fn update(member: &mut Member, peers: &PeerTable) {
    member.outbound.update_peers(&member.installed, peers);
    member.inbound.update_peers(&member.installed, peers);
}

fn members(algorithm: Algorithm) -> [Member; 3] {
    let now = Instant::now();
    [1, 2, 3].map(|number| {
        let mut member = Member::new(number.into(), now);
        member.plane.pair_associations.extend((algorithm == PAIRS).then_some((0, 1)));
        member.reinstall_sas(|it| it.key = tek(algorithm));
        update(&mut member, &roster(number));
        member
    })
}

fn send(from: &mut Member, to: &mut Member, packet: &[u8]) -> Result<(), DropReason> {
    if let OutboundOutcome::Dropped(reason) = from.seal(packet) {
        return Err(reason);
    }
    deliver_last(from, to).map(|opened| assert_eq!(opened, packet))
}

fn deliver_last(from: &Member, to: &mut Member) -> Result<Vec<u8>, DropReason> {
    let (route, packet, _) = from.wire.bursts.last().expect("a packet");
    to.open(&outer_header(route), packet)
}

fn datagram(port: u16, payload: &[u8]) -> Vec<u8> {
    PacketSpec { ports: (5000, port), payload: payload.to_vec(), ..PacketSpec::default() }.build()
}

fn secret() -> Vec<u8> {
    datagram(5001, b"secret")
}

/// Changes one 16-bit word of the IPv4 header.
fn edit(mut packet: Vec<u8>, offset: usize, word: u16) -> Vec<u8> {
    put_u16(&mut packet, offset, word);
    put_u16(&mut packet, 10, 0);
    let sum = checksum(&[&packet[..20]]);
    put_u16(&mut packet, 10, sum);
    packet
}

/// Ordinary packets, and the packets that come closest to a hello.
fn forgeries() -> [Vec<u8>; 6] {
    let hello = || datagram(HELLO_PORT, b"");
    [
        secret(),
        edit(secret(), 6, 1),
        datagram(5001, b""),
        datagram(HELLO_PORT, b"1"),
        edit(hello(), 6, 0x2000),
        edit(hello(), 6, 1),
    ]
}

/// Adds an SA with a group key whose rule matches everything and comes first in its group.
fn add_group_key(member: &mut Member, sender: u32, group: usize) {
    let mut sa = association(0x4002, Family::V4, sender, member.now);
    (sa.group, sa.association) = (group, 2);
    member.plane.associations.push(Arc::new(sa));
    let mut rule = protect_all_rules().remove(0);
    let mut other = member.plane.groups[0].clone();
    (rule.action, other.group_id, other.rules) =
        (Action::Protect { association: 2 }, 2, Vec::new());
    member.plane.groups.push(other);
    member.plane.groups[group].rules.insert(0, rule);
    member.install();
}

#[test]
fn keys_and_packets_equal_the_published_vectors() {
    let page = include_str!("../../../../docs/reference/pair-keys.md");
    let vector = |name: &str| {
        let text = page.lines().rev().find_map(|it| it.strip_prefix(&format!("{name:8} = ")));
        hex::decode(text.expect(name)).expect("hex")
    };
    let bytes = |key: KeyMaterial| [key.key(), &key.salt()].concat();
    let a = private(1).public();
    let b = private(2).public();
    assert_eq!([a.0.to_vec(), b.0.to_vec()], ["public A", "public B"].map(vector));
    let shared = private(2).agree(&a).expect("a valid point");
    assert_eq!(bytes(group_secret().pair_key(&shared, &a, &b)), vector("A to B"));
    assert_eq!(bytes(group_secret().pair_key(&shared, &b, &a)), vector("B to A"));
    assert_eq!(bytes(group_secret().hello_key()), vector("hello"));
    let [mut from, mut to, _] = members(PAIRS);
    assert_eq!(send(&mut from, &mut to, &vector("inner")), Ok(()));
    assert_eq!(from.wire.packets(), [vector("ESP")]);
}

#[test]
fn a_sender_id_that_is_assigned_twice_repeats_no_nonce() {
    for algorithm in [GROUP, PAIRS] {
        let seal_in_new_process = |fill_random: fn(&mut [u8])| {
            let [mut member, ..] = members(algorithm);
            member.restart(fill_random);
            update(&mut member, &roster(1));
            (0..1_000).for_each(|_| _ = member.seal(&secret()));
            member.wire.packets()
        };
        let packets = seal_in_new_process(|bytes| bytes.fill(0x11))
            .into_iter()
            .chain(seal_in_new_process(|bytes| bytes.fill(0x22)));
        let nonces: BTreeSet<_> = packets.map(|packet| packet[8..16].to_vec()).collect();
        assert_eq!(nonces.len(), 2_000);
    }
}

#[test]
fn sequence_numbers_cross_their_maximum_without_loss_or_replay() {
    for algorithm in [GROUP, PAIRS] {
        let [mut from, mut to, _] = members(algorithm);
        from.restart(|bytes| bytes.copy_from_slice(&(u64::from(u32::MAX) - 2).to_be_bytes()));
        update(&mut from, &roster(1));
        (0..4).for_each(|_| assert_eq!(send(&mut from, &mut to, &secret()), Ok(())));
        let mut numbers = Vec::new();
        for (route, packet, _) in &from.wire.bursts {
            numbers.push(u32::from_be_bytes(*packet[4..].first_chunk().expect("ESP")));
            let again = to.open(&outer_header(route), packet);
            assert_eq!(again, Err(DropReason::Replayed));
        }
        assert_eq!(numbers, [u32::MAX - 1, u32::MAX, 0, 1]);
    }
}

#[test]
fn only_hellos_pass_without_a_valid_key() {
    let point = |prefix, fill, last| {
        let mut bytes = [fill; 33];
        (bytes[0], bytes[32]) = (prefix, last);
        Some(PublicKey(bytes))
    };
    // No point has x = 1, and the last x is beyond the field.
    for key in [None, point(0, 0, 0), point(4, 1, 1), point(2, 0, 1), point(3, 0xff, 0xff)] {
        let [mut from, mut to, _] = members(PAIRS);
        assert_eq!(send(&mut from, &mut to, &secret()), Ok(()));
        for (own, peer) in [(2, 1), (1, 2)] {
            let mut peers = roster(own);
            set_key(&mut peers, peer, key);
            update(if own == 1 { &mut from } else { &mut to }, &peers);
            assert_eq!(send(&mut from, &mut to, &datagram(HELLO_PORT, b"")), Ok(()));
            assert_eq!(send(&mut from, &mut to, &secret()), Err(DropReason::NoPeerKey));
        }
        assert_eq!(from.wire.packets().len(), 4);
    }
}

#[test]
fn a_member_cannot_read_another_pair() {
    for (algorithm, expected) in [(GROUP, 1_000), (PAIRS, 0)] {
        let [mut from, mut to, mut attacker] = members(algorithm);
        let [.., mut with_tek] = members(GROUP);
        let mut opened = [0, 0];
        for _ in 0..1_000 {
            assert_eq!(send(&mut from, &mut to, &secret()), Ok(()));
            opened[0] += u32::from(deliver_last(&from, &mut attacker).is_ok());
            opened[1] += u32::from(deliver_last(&from, &mut with_tek).is_ok());
        }
        assert_eq!(opened, [expected; 2]);
    }
}

#[test]
fn a_member_cannot_send_as_another() {
    for algorithm in [GROUP, PAIRS] {
        for key in [tek(algorithm), tek(GROUP)]
            .into_iter()
            .chain((algorithm == PAIRS).then(|| group_secret().hello_key()))
        {
            let [_, mut to, mut attacker] = members(algorithm);
            attacker.reinstall_sas(|it| {
                it.key = KeyMaterial::new(key.algorithm(), &[key.key(), &key.salt()].concat())
                    .expect("a key")
            });
            for packet in forgeries() {
                assert_eq!(send(&mut attacker, &mut to, &packet).is_ok(), algorithm == GROUP);
                // The attacker's own address as the outer source selects its key.
                attacker.wire.bursts.last_mut().expect("sent").0.source = [10, 0, 0, 3].into();
                assert!(deliver_last(&attacker, &mut to).is_err());
            }
        }
    }
}

#[test]
fn the_key_for_multicast_carries_no_unicast_of_members() {
    for (algorithm, expected) in [(GROUP, Ok(())), (PAIRS, Err(DropReason::GroupKeyRefused))] {
        for group in [0, 1] {
            let ([mut from, mut to, _], [.., mut attacker]) = (members(algorithm), members(GROUP));
            add_group_key(&mut from, 1, group);
            add_group_key(&mut to, 2, group);
            add_group_key(&mut attacker, 3, 0);
            for packet in forgeries() {
                assert_eq!(send(&mut attacker, &mut to, &packet), expected);
                assert_eq!(send(&mut from, &mut to, &packet), Ok(()));
            }
            assert_eq!(
                send(&mut attacker, &mut to, &edit(secret(), 16, 0xef01)),
                Ok(()),
                "multicast"
            );
            assert_eq!(
                send(&mut attacker, &mut to, &edit(secret(), 14, 99)),
                Ok(()),
                "not on the roster"
            );
        }
    }
}

#[test]
fn a_rule_that_has_left_pair_keys_does_not_hide_a_later_rule_with_them() {
    let [mut from, mut to, _] = members(PAIRS);
    from.plane.pair_associations.push((0, 2));
    add_group_key(&mut from, 1, 0);
    add_group_key(&mut to, 2, 0);
    assert_eq!(send(&mut from, &mut to, &secret()), Ok(()));
}

#[test]
fn expired_pair_keys_do_not_fall_back_to_another_rule() {
    let [mut from, mut to, _] = members(PAIRS);
    from.plane.associations.clear();
    add_group_key(&mut from, 1, 0);
    assert_eq!(send(&mut from, &mut to, &secret()), Err(DropReason::NoSecurityAssociation));
}

#[test]
fn a_member_cannot_advance_or_evict_the_replay_window_of_another() {
    for (algorithm, expected) in [(GROUP, Err(DropReason::Replayed)), (PAIRS, Ok(()))] {
        let [mut from, mut to, mut attacker] = members(algorithm);
        let mut attack = |to: &mut Member, sender| {
            attacker.reinstall_sas(|it| {
                (it.key, it.sender_ids) = (tek(algorithm), vec![SenderId(sender)])
            });
            attacker.installed.security_associations()[0].senders[0]
                .1
                .reserve(1 << 20)
                .expect("counters");
            for packet in [edit(secret(), 14, 3), datagram(HELLO_PORT, b"")] {
                assert_eq!(send(&mut attacker, to, &packet), Ok(()));
            }
        };
        attack(&mut to, 1);
        assert_eq!(send(&mut from, &mut to, &datagram(HELLO_PORT, b"")), expected);
        assert_eq!(send(&mut from, &mut to, &secret()), expected);
        (10..600).for_each(|sender| attack(&mut to, sender));
        assert_eq!(deliver_last(&from, &mut to).is_ok(), algorithm == GROUP);
    }
}

#[test]
fn deriving_a_key_again_resets_neither_nonces_nor_replay_windows() {
    let ([mut from, mut to, _], mut peers) = (members(PAIRS), roster(2));
    for _ in 0..3 {
        set_key(&mut peers, 1, Some(private(1).public()));
        update(&mut to, &peers);
        assert_eq!(send(&mut from, &mut to, &secret()), Ok(()));
        from.install();
        to.install();
        set_key(&mut peers, 1, Some(private(1).public()));
        update(&mut to, &peers);
        to.inbound.prune_replay_windows(&to.installed);
        assert_eq!(deliver_last(&from, &mut to), Err(DropReason::Replayed));
    }
}

#[test]
fn a_gateway_proves_its_network() {
    let ([mut gateway, mut to, mut attacker], mut peers) = (members(PAIRS), roster(2));
    let key = PeerKey::new(Owner(0), private(1).public());
    peers.set(1, "10.0.7.0/24".parse().expect("a network"), Some(key));
    update(&mut to, &peers);
    let packet = edit(secret(), 14, 0x0709);
    assert_eq!(send(&mut gateway, &mut to, &packet), Ok(()));
    assert_eq!(send(&mut attacker, &mut to, &packet), Err(DropReason::AuthenticationFailed));
}
