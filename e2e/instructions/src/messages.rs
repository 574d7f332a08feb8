//! G-IKEv2 benchmarks: message parsing and a complete registration on both member and key server.

use std::collections::VecDeque;
use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Instant;

use gikev2::crypto::prf::Prf;
use gikev2::exchange::authentication::{Credentials, PreSharedKeys};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{self, IkeSaPurpose, Initiator, RegistrationParameters};
use gikev2::responder::{
    self, RegistrationResponse, RegistrationResponseKeys, RekeySaKeyMaterial, RekeySaSpiAndKey,
    Responder,
};
use gikev2::wire::{
    AddressRange, DataSaPolicy, EncryptionId, GroupSecurityAssociation, GroupWidePolicy, IdType,
    Identification, KeyWrapId, Message, Payload, PayloadChain, PortRange, RekeySaPolicy, RekeySpi,
    SaPolicy, SequenceNumbersId, Spi, TrafficSelector, Transform,
};
use gikev2::{Entropy, Secret};

use crate::Case;

const GROUP_ID: u32 = 1234;
/// SubjectPublicKeyInfo of the Ed25519 key of RFC 8032 §7.1 test 1.
const AUTH_KEY: [u8; 44] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00, 0xd7, 0x5a, 0x98, 0x01,
    0x82, 0xb1, 0x0a, 0xb7, 0xd5, 0x4b, 0xfe, 0xd3, 0xc9, 0x64, 0x07, 0x3a, 0x0e, 0xe1, 0x72, 0xf3,
    0xda, 0xa6, 0x23, 0x25, 0xaf, 0x02, 0x1a, 0x68, 0xf7, 0x07, 0x51, 0x1a,
];
/// DER AlgorithmIdentifier of Ed25519.
const ED25519: [u8; 7] = [0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70];

/// A deterministic pseudorandom generator that yields the same bytes in every run.
pub(crate) struct DeterministicEntropy(pub(crate) u64);

impl Entropy for DeterministicEntropy {
    fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            let bytes = (self.0 ^ (self.0 >> 31)).to_be_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

struct SinglePsk {
    identity: Identification,
    key: Secret,
}

impl PreSharedKeys for SinglePsk {
    fn key(&self, identity: &Identification) -> Option<&Secret> {
        (identity == &self.identity).then_some(&self.key)
    }
}

fn member_identity() -> Identification {
    Identification::from_fqdn("m-1.member.getvpn")
}

fn shared_key() -> Secret {
    Secret::from_slice(b"a key of the bench, thirty-two o")
}

/// Returns a responder configuration with the pre-shared key of one member.
pub(crate) fn responder_config() -> responder::Config {
    let mut config = responder::Config::new(Identification::from_fqdn("ks-0.keyserver.getvpn"));
    config.pre_shared_keys =
        Some(Box::new(SinglePsk { identity: member_identity(), key: shared_key() }));
    config
}

/// Builds a group policy with a Rekey SA and `data_sa_count` data SAs.
fn policy(data_sa_count: u32) -> GroupSecurityAssociation {
    let udp_selector = |address: [u8; 4]| TrafficSelector {
        protocol: 17,
        ports: PortRange::from_port(848),
        addresses: AddressRange::from_address(IpAddr::V4(Ipv4Addr::from(address))),
    };
    let rekey = SaPolicy::Rekey(RekeySaPolicy {
        spi: RekeySpi(*b"REKEYSA1REKEYSA2"),
        source: udp_selector([192, 0, 2, 10]),
        destination: udp_selector([239, 192, 0, 1]),
        transforms: vec![
            Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Transform::new_key_wrap(KeyWrapId::KW_5649_256),
            Transform::new_rekey_signature_authentication(&ED25519),
        ],
        lifetime_seconds: Some(86_400),
        initial_message_id: None,
        next_spis: Vec::new(),
        unknown: Vec::new(),
    });
    let esp = |index: u32| {
        let mut policy = DataSaPolicy::new_esp(
            Spi(0xc0ff_ee00 + index),
            TrafficSelector::from_addresses(AddressRange::ANY_V4),
            TrafficSelector::from_addresses(AddressRange::ANY_V4),
            vec![
                Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
                Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
            ],
        );
        policy.lifetime_seconds = Some(3600);
        SaPolicy::Data(policy)
    };
    GroupSecurityAssociation {
        policies: std::iter::once(rekey).chain((0..data_sa_count).map(esp)).collect(),
        group_wide: Some(GroupWidePolicy {
            activation_delay_seconds: Some(10),
            deactivation_delay_seconds: Some(20),
            sender_id_bits: Some(24),
            ..GroupWidePolicy::default()
        }),
    }
}

fn grant() -> RegistrationResponse {
    RegistrationResponse {
        gsa: policy(1),
        keys: RegistrationResponseKeys {
            rekey: Some(RekeySaSpiAndKey {
                spi: RekeySpi(*b"REKEYSA1REKEYSA2"),
                key: RekeySaKeyMaterial::Plain(Secret::new(vec![1; 68])),
            }),
            data: vec![(Spi(0xc0ff_ee00), Secret::new(vec![2; 36]))],
            auth_key: Some(AUTH_KEY.to_vec()),
            sender_ids: vec![5],
            ..RegistrationResponseKeys::default()
        },
        registration_id: 1,
    }
}

/// A key server and its members, exchanging datagrams in memory without delay.
struct RegistrationBench {
    now: Instant,
    entropy: DeterministicEntropy,
    server: Responder,
    key_exchange: KeyExchangeChoice,
    member_count: u8,
}

impl RegistrationBench {
    const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(172, 20, 0, 2)), 848);

    fn new(choice: KeyExchangeChoice) -> Self {
        let now = Instant::now();
        let mut entropy = DeterministicEntropy(1);
        Self {
            now,
            server: Responder::new(responder_config(), now, &mut entropy),
            entropy,
            key_exchange: choice,
            member_count: 0,
        }
    }

    /// Runs one registration and returns the datagrams that the member sent.
    fn register(&mut self) -> Vec<Vec<u8>> {
        self.member_count = self.member_count.wrapping_add(1);
        let address = SocketAddr::from(([10, 1, 0, self.member_count], 848));
        let mut config = initiator::Config::new(
            member_identity(),
            Credentials::PreSharedKey(shared_key()),
            vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
            IkeSaPurpose::Registration(RegistrationParameters {
                group: Identification::from_group_id(GROUP_ID),
                capabilities: Vec::new(),
                sender_ids: Some(1),
                supports_rekey_acks: true,
                used_traffic_keys: Vec::new(),
            }),
        );
        // Pin the PRF with which the baseline instruction counts were recorded.
        config.proposals =
            vec![IkeProposal { prf: Prf::HmacSha256, key_exchange: self.key_exchange }];
        let now = self.now;
        let server = &mut self.server;
        let entropy = &mut self.entropy;
        let mut member = Initiator::new(config, address, Self::SERVER, now, entropy);
        let mut sent = Vec::new();
        loop {
            let mut to_server = VecDeque::new();
            while let Some(datagram) = member.poll_transmit() {
                to_server.push_back((datagram.remote, datagram.local, datagram.payload));
            }
            for (local, remote, payload) in to_server {
                server.handle_datagram(now, 0, local, remote, &payload, entropy);
                sent.push(payload);
            }
            while let Some(event) = server.poll_event() {
                if let responder::Event::Registration { handle, .. } = event {
                    let accepted = server.accept(now, handle, grant(), entropy);
                    accepted.expect("registration request is pending");
                }
            }
            while let Some(datagram) = server.poll_transmit() {
                let local = datagram.remote;
                let remote = datagram.local;
                member.handle_datagram(now, 0, local, remote, &datagram.payload, entropy);
            }
            match member.poll_event() {
                Some(initiator::Event::Registered(_)) => return sent,
                Some(other) => panic!("not registered: {other:?}"),
                None => {}
            }
        }
    }
}

fn bench_registration(choice: KeyExchangeChoice) -> Box<dyn FnMut()> {
    let mut bench = RegistrationBench::new(choice);
    Box::new(move || {
        black_box(bench.register());
    })
}

fn bench_parse_ike_sa_init() -> Box<dyn FnMut()> {
    let datagrams = RegistrationBench::new(KeyExchangeChoice::X25519).register();
    let first = datagrams.into_iter().next().expect("a datagram");
    Box::new(move || {
        black_box(Message::parse(black_box(&first)).expect("generated message parses"));
    })
}

fn bench_parse_group_policy() -> Box<dyn FnMut()> {
    let chain = PayloadChain::write(&[Payload::GroupSecurityAssociation(policy(8))])
        .expect("policy fits in a payload");
    Box::new(move || {
        black_box(black_box(&chain).parse().expect("generated payload parses"));
    })
}

/// Returns the G-IKEv2 parsing and registration cases.
pub fn cases() -> Vec<Case> {
    let case = Case::single_unit;
    let both_ends = "registration, both ends";
    vec![
        case("parse-ike-sa-init", "message", bench_parse_ike_sa_init),
        case("parse-policy-of-eight-associations", "payload", bench_parse_group_policy),
        case("registration-x25519", both_ends, || bench_registration(KeyExchangeChoice::X25519)),
        case("registration-hybrid", both_ends, || {
            bench_registration(KeyExchangeChoice::X25519MlKem768)
        }),
    ]
}
