//! Benchmarks the packet path between two members, without sockets. The cases enable all features,
//! no features, or one feature at a time.

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::pair_keys::{Owner, PeerKey};
use gm_core::data_plane::{
    AntiReplaySettings, DataPlane, Direction, Group, Pseudotime, SecurityAssociation,
};
use gm_core::drop_reason::DropCounters;
use gm_core::esp::aead::ICV_LEN;
use gm_core::esp::pair_keys::PrivateKey;
use gm_core::esp::{AeadProvider, AuthenticationFailed, CipherFactory, KeyFingerprint, PacketAead};
use gm_core::esp::{Algorithm, Encapsulation, KeyMaterial, SenderId, Spi};
use gm_core::ip::Family;
use gm_core::ip::flow::{Flow, address_to_u128};
use gm_core::ip::virtio::{GsoType, VirtioHeader};
use gm_core::sad::{
    CounterRegistry, Inbound, InstalledDataPlane, Outbound, OutboundOutcome, OuterHeader,
    PacketSink, PeerTable, ReplayTable, Route, SendOutcome,
};
use gm_core::spd::{AccessList, Action, AddressRange, Rule, Selector};

use crate::Case;

const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const DESTINATION: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const LINK_MTU: u16 = 1500;
/// The payload size of each segment in a GSO batch, in bytes.
const SEGMENT_SIZE: u16 = 1300;
/// The number of segments in a GSO batch.
const SEGMENTS_PER_BATCH: u16 = 16;

/// A no-op cipher that leaves the payload unchanged and accepts every ICV.
pub struct NoCipher;

impl PacketAead for NoCipher {
    fn seal(&self, _: &[u8; 12], _: &[u8; 8], _: &mut [u8]) -> [u8; ICV_LEN] {
        [0; ICV_LEN]
    }

    fn open(&self, _: &[u8; 12], _: &[u8; 8], _: &mut [u8]) -> Result<(), AuthenticationFailed> {
        Ok(())
    }
}

impl AeadProvider for NoCipher {
    fn new_cipher(&self, _: &KeyMaterial) -> Box<dyn PacketAead> {
        Box::new(Self)
    }

    fn pair_cipher_factory(&self) -> CipherFactory {
        |key| Self.new_cipher(key)
    }

    fn fingerprint(&self, key: &KeyMaterial) -> KeyFingerprint {
        let mut fingerprint = [0; 16];
        fingerprint.copy_from_slice(&key.key()[..16]);
        KeyFingerprint(fingerprint)
    }
}

/// The policy features that a benchmark case enables.
#[derive(Clone, Copy)]
pub struct Features {
    /// The number of non-matching ACL rules before the matching rule.
    pub rules: u32,
    /// The number of additional SAs in the group.
    pub other_associations: u8,
    pub anti_replay: AntiReplaySettings,
    /// The size of the roster for pair keys, or 0 for group keys.
    pub peers: u32,
}

/// All features enabled: 100 rules, seven SAs, time-based anti-replay and a replay bitmap per
/// sender.
pub const ALL_FEATURES: Features = Features {
    peers: 0,
    rules: 100,
    other_associations: 6,
    anti_replay: AntiReplaySettings::time_and_counter_based(Duration::from_secs(5)),
};

/// The baseline configuration: one rule, one SA and no anti-replay.
pub const BASELINE: Features =
    Features { peers: 0, rules: 0, other_associations: 0, anti_replay: AntiReplaySettings::NONE };

/// Returns [`BASELINE`] with `rules` non-matching rules before the matching rule.
const fn with_rules(rules: u32) -> Features {
    Features { rules, ..BASELINE }
}

/// Builds a rule that protects traffic between addresses in `first..=last`.
fn rule(first: u32, last: u32) -> Rule {
    Rule {
        selector: Selector {
            source: AddressRange::V4(first.into(), last.into()),
            destination: AddressRange::V4(first.into(), last.into()),
            protocol: None,
            source_ports: 0..=u16::MAX,
            destination_ports: 0..=u16::MAX,
        },
        action: Action::Protect { association: 1 },
    }
}

/// Builds `non_matching` rules for unrelated networks, followed by a catch-all rule.
fn rules(non_matching: u32) -> Vec<Rule> {
    (0..non_matching)
        .map(|index| rule(0xac10_0000 + (index << 8), 0xac10_00ff + (index << 8)))
        .chain([rule(0, u32::MAX)])
        .collect()
}

fn build_data_plane(features: &Features, sender: u32, now: Instant) -> DataPlane {
    let hour = Duration::from_secs(3600);
    let algorithm =
        if features.peers > 0 { Algorithm::Aes256GcmPairs } else { Algorithm::Aes256Gcm };
    let association = |spi: u32, key: u8, number: u16| {
        Arc::new(SecurityAssociation {
            spi: Spi(spi),
            group: 0,
            association: number,
            family: Family::V4,
            key: KeyMaterial::new(algorithm, &[key; 36]).expect("36 bytes"),
            sender_id_bits: 24,
            sender_ids: vec![SenderId(sender)],
            byte_limit: None,
            activate_at: now,
            stop_sending_at: now + hour,
            delete_at: now + hour,
            anti_replay: features.anti_replay,
            encapsulation: Encapsulation::Udp,
        })
    };
    DataPlane {
        groups: vec![Group {
            group_id: 1,
            direction: Direction::Both,
            transition_rules: None,
            rules: rules(features.rules),
            pseudotime: Some(Pseudotime { at: now, milliseconds: 1_000_000 }),
        }],
        associations: (0..features.other_associations)
            .map(|at| association(0x5000 + u32::from(at), at + 2, u16::from(at) + 2))
            .chain([association(0x4001, 1, 1)])
            .collect(),
        pair_associations: Vec::from_iter((features.peers > 0).then_some((0, 1))),
        ..DataPlane::default()
    }
}

/// Installs the keys and rules for the member with Sender-ID `sender`.
fn install(
    features: Features,
    sender: u32,
    now: Instant,
    ciphers: &dyn AeadProvider,
) -> InstalledDataPlane {
    let plane = build_data_plane(&features, sender, now);
    InstalledDataPlane::new(&plane, 1, LINK_MTU, &mut CounterRegistry::new(|_| {}), ciphers)
        .expect("data plane is valid")
}

/// A carrier that discards all packets.
struct NullCarrier;

impl PacketSink for NullCarrier {
    fn send(&mut self, _: &Route, batch: &[u8], _: usize) -> SendOutcome {
        black_box(batch);
        SendOutcome::Sent
    }

    fn reply(&mut self, _: &[u8]) {}
}

/// A carrier that records the last GSO batch sent.
struct RecordingCarrier {
    route: Option<Route>,
    bytes: Vec<u8>,
    segment_size: usize,
}

impl PacketSink for RecordingCarrier {
    fn send(&mut self, route: &Route, batch: &[u8], segment_size: usize) -> SendOutcome {
        self.route = Some(*route);
        self.bytes.clear();
        self.bytes.extend_from_slice(batch);
        self.segment_size = segment_size;
        SendOutcome::Sent
    }

    fn reply(&mut self, _: &[u8]) {}
}

/// Builds the result of one TUN read: a TCP GSO packet of [`SEGMENTS_PER_BATCH`] segments if `gso`
/// is set, otherwise a 64-byte UDP datagram.
fn build_tun_frame(gso: bool) -> Vec<u8> {
    let payload = if gso { usize::from(SEGMENT_SIZE * SEGMENTS_PER_BATCH) } else { 64 };
    let (protocol, transport) = if gso { (6, 20) } else { (17, 8) };
    let virtio = VirtioHeader {
        needs_checksum: true,
        segmentation: if gso { GsoType::TcpV4 } else { GsoType::None },
        header_length: 20 + transport,
        segment_size: if gso { SEGMENT_SIZE } else { 0 },
        checksum_start: 20,
        checksum_offset: if gso { 16 } else { 6 },
    };
    let length =
        u16::try_from(20 + usize::from(transport) + payload).expect("packet length fits in u16");
    let mut packet = vec![0x45, 0];
    packet.extend(length.to_be_bytes());
    packet.extend([0, 7, 0x40, 0, 64, protocol, 0, 0]);
    packet.extend(SOURCE.octets());
    packet.extend(DESTINATION.octets());
    let sum =
        packet.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum::<u32>();
    let folded = (sum & 0xffff) + (sum >> 16);
    packet[10..12].copy_from_slice(&(!(folded as u16)).to_be_bytes());
    packet.extend([0x13, 0x88, 0x13, 0x89]);
    if gso {
        packet.extend([0, 0, 3, 0xe8, 0, 0, 0, 9, 0x50, 0x10, 0x20, 0, 0, 0, 0, 0]);
    } else {
        packet.extend([0, 72, 0, 0]);
    }
    packet.resize(20 + usize::from(transport) + payload, 9);
    let mut frame = virtio.encode().to_vec();
    frame.extend(packet);
    frame
}

/// Returns a closure that seals one TUN frame per call: a GSO batch if `gso` is set, otherwise a
/// single datagram.
pub fn seal_workload(
    features: Features,
    gso: bool,
    provider: &dyn AeadProvider,
) -> impl FnMut() + use<> {
    let now = Instant::now();
    let installed = install(features, 1, now, provider);
    let mut outbound = Outbound::new(Arc::new(DropCounters::default()), 1);
    let template = build_tun_frame(gso);
    let mut buffer = template.clone();
    move || {
        buffer.copy_from_slice(&template);
        let outcome = outbound.process_packet(&installed, now, &mut buffer, &mut NullCarrier);
        assert_ne!(outcome, OutboundOutcome::Sealed(0));
        assert!(matches!(outcome, OutboundOutcome::Sealed(_)), "{outcome:?}");
        outbound.flush(now, &mut NullCarrier);
    }
}

/// Returns a closure that seals packets on one member and opens them on another. Each call seals
/// new packets, because anti-replay would reject duplicates.
pub fn seal_and_open_workload(
    features: Features,
    gso: bool,
    provider: &dyn AeadProvider,
) -> impl FnMut() + use<> {
    let mut exchange = exchange_workload(features, gso, provider);
    move || exchange(None)
}

/// Works like [`seal_and_open_workload`], but each call can name the peer, in `2..features.peers`.
pub fn exchange_workload(
    features: Features,
    gso: bool,
    provider: &dyn AeadProvider,
) -> impl FnMut(Option<u32>) + use<> {
    let now = Instant::now();
    let [sender, receiver] = [1, 2].map(|id| install(features, id, now, provider));
    let mut outbound = Outbound::new(Arc::new(DropCounters::default()), 1);
    let mut inbound = Inbound::new(16);
    if features.peers > 0 {
        let mut peers = PeerTable::new(PrivateKey::new(&[1; 32]).expect("a scalar"));
        for address in (2..features.peers).map(Ipv4Addr::from).chain([SOURCE, DESTINATION]) {
            let key = peers.own_key().map(|key| PeerKey::new(Owner(0), key));
            peers.set(1, IpAddr::V4(address).into(), key);
        }
        outbound.update_peers(&sender, &peers);
        inbound.update_peers(&receiver, &peers);
    }
    let template = build_tun_frame(gso);
    let mut buffer = template.clone();
    let mut wire =
        RecordingCarrier { route: None, bytes: Vec::with_capacity(65_536), segment_size: 0 };
    let source_offset =
        template.windows(4).position(|it| it == SOURCE.octets()).expect("an IP header");
    move |peer| {
        buffer.copy_from_slice(&template);
        if let Some(peer) = peer {
            buffer[source_offset..][..8].copy_from_slice([peer.to_be_bytes(); 2].as_flattened());
        }
        outbound.process_packet(&sender, now, &mut buffer, &mut wire);
        outbound.flush(now, &mut wire);
        let route = wire.route.expect("sent");
        let outer = OuterHeader {
            source: route.source,
            destination: route.destination,
            traffic_class: route.traffic_class,
            encapsulation: route.encapsulation,
        };
        for packet in wire.bytes.chunks_mut(wire.segment_size) {
            let result = inbound.process_packet(&receiver, now, &outer, packet);
            assert!(result.is_ok(), "{result:?}");
        }
    }
}

fn flow(port: u16) -> Flow {
    Flow {
        source: address_to_u128(IpAddr::V4(SOURCE)),
        destination: address_to_u128(IpAddr::V4(DESTINATION)),
        ports: (port, 5001),
        has_ports: true,
        later_fragment: false,
        protocol: 17,
        family: Family::V4,
    }
}

/// Benchmarks a full ACL lookup, which only the first packet of a flow needs.
fn bench_acl_lookup(non_matching: u32) -> Box<dyn FnMut()> {
    let rules = rules(non_matching);
    let list = AccessList::new([], [rules.as_slice()]);
    Box::new(move || {
        black_box(list.lookup(black_box(&flow(5000))));
    })
}

fn bench_seal_batch(features: Features) -> Box<dyn FnMut()> {
    Box::new(seal_workload(features, true, &NoCipher))
}

/// Benchmarks sealing a 64-byte datagram of a cached flow.
fn bench_seal_64_bytes(features: Features) -> Box<dyn FnMut()> {
    Box::new(seal_workload(features, false, &NoCipher))
}

fn bench_seal_and_open_batch(features: Features) -> Box<dyn FnMut()> {
    Box::new(seal_and_open_workload(features, true, &NoCipher))
}

fn bench_replay_check() -> Box<dyn FnMut()> {
    let mut table = ReplayTable::new(64);
    let mut counter = 0;
    Box::new(move || {
        counter += 1;
        assert!(table.check_replay(Spi(1), SenderId(1), counter));
        assert!(table.accept(Spi(1), SenderId(1), counter));
    })
}

/// Returns the packet path cases.
pub fn cases() -> Vec<Case> {
    let packet = |name, prepare| Case::single_unit(name, "packet", prepare);
    let batch = |name, prepare| Case {
        name,
        unit: "packet of a GSO batch",
        units_per_iteration: u64::from(SEGMENTS_PER_BATCH),
        prepare,
    };
    vec![
        batch("seal-batch-all-features", || bench_seal_batch(ALL_FEATURES)),
        batch("seal-batch-bare", || bench_seal_batch(BASELINE)),
        batch("seal-and-open-batch-all-features", || bench_seal_and_open_batch(ALL_FEATURES)),
        batch("seal-and-open-batch-bare", || bench_seal_and_open_batch(BASELINE)),
        batch("seal-and-open-batch-100-rules", || {
            bench_seal_and_open_batch(with_rules(ALL_FEATURES.rules))
        }),
        batch("seal-and-open-batch-seven-associations", || {
            bench_seal_and_open_batch(Features {
                other_associations: ALL_FEATURES.other_associations,
                ..BASELINE
            })
        }),
        batch("seal-and-open-batch-pseudotime", || {
            let anti_replay =
                AntiReplaySettings { sender_window: false, ..ALL_FEATURES.anti_replay };
            bench_seal_and_open_batch(Features { anti_replay, ..BASELINE })
        }),
        batch("seal-and-open-batch-replay-bitmap", || {
            bench_seal_and_open_batch(Features {
                anti_replay: AntiReplaySettings::COUNTER_BASED,
                ..BASELINE
            })
        }),
        packet("seal-64-all-features", || bench_seal_64_bytes(ALL_FEATURES)),
        packet("seal-64-bare", || bench_seal_64_bytes(BASELINE)),
        packet("seal-and-open-64-all-features", || {
            Box::new(seal_and_open_workload(ALL_FEATURES, false, &NoCipher))
        }),
        packet("seal-and-open-64-pair-keys-5000-peers", || {
            let features = Features { peers: 5000, ..ALL_FEATURES };
            Box::new(seal_and_open_workload(features, false, &NoCipher))
        }),
        packet("seal-64-of-known-flow-10-rules", || bench_seal_64_bytes(with_rules(10))),
        packet("seal-64-of-known-flow-1000-rules", || bench_seal_64_bytes(with_rules(1000))),
        packet("search-of-10-rules", || bench_acl_lookup(10)),
        packet("search-of-1000-rules", || bench_acl_lookup(1000)),
        packet("replay-check-and-accept", bench_replay_check),
    ]
}
