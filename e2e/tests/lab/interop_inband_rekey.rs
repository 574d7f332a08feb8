//! Checks GSA_INBAND_REKEY with an independent Python script. The script derives the IKE SA's key
//! wrap key, decrypts the message and unwraps the keys.
//!
//! The `gikev2` crate exports keys only in debug builds, so this test is not compiled in release
//! builds.
#![cfg(debug_assertions)]

use crate::support::pipe;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use crate::support::ike::single_pre_shared_key;
use gikev2::Secret;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::initiator::{self, IkeSaPurpose, Initiator, RegistrationParameters};
use gikev2::responder::{
    self, InbandRekey, RegistrationResponse, RegistrationResponseKeys, Responder,
};
use gikev2::wire::{
    AddressRange, DataSaPolicy, EncryptionId, GroupSecurityAssociation, GroupWidePolicy, IdType,
    Identification, KeyWrapId, PortRange, RekeySaPolicy, RekeySpi, SaPolicy, SequenceNumbersId,
    Spi, TrafficSelector, Transform,
};
use runtime::entropy;

const PYTHON: &str = "/usr/bin/python3";
const MEMBER_FQDN: &str = "m-1.member.getvpn";
const SERVER_FQDN: &str = "ks-0.keyserver.getvpn";
const PRE_SHARED_KEY: &[u8] = b"correct horse battery staple 0001";
const OLD_SPI: Spi = Spi(0xc0ff_ee01);
const NEW_SPI: Spi = Spi(0xc0ff_ee02);
const REKEY_SPI: RekeySpi = RekeySpi(*b"REKEYSA1REKEYSA2");

fn data_policy(spi: Spi) -> SaPolicy {
    let everything = TrafficSelector::from_addresses(AddressRange::ANY_V4);
    let transforms = vec![
        Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
        Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
    ];
    let mut policy = DataSaPolicy::new_esp(spi, everything, everything, transforms);
    policy.lifetime_seconds = Some(3600);
    SaPolicy::Data(policy)
}

fn rekey_policy() -> SaPolicy {
    let multicast = TrafficSelector {
        protocol: 17,
        ports: PortRange::from_port(848),
        addresses: AddressRange::from_address([239, 192, 0, 1].into()),
    };
    SaPolicy::Rekey(RekeySaPolicy {
        spi: REKEY_SPI,
        source: TrafficSelector::from_addresses(AddressRange::ANY_V4),
        destination: multicast,
        transforms: vec![
            Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Transform::new_key_wrap(KeyWrapId::KW_5649_256),
        ],
        lifetime_seconds: Some(86_400),
        initial_message_id: None,
        next_spis: Vec::new(),
        unknown: Vec::new(),
    })
}

/// A member and a key server that are connected in memory, without delay or loss.
struct ConnectedPair {
    now: Instant,
    member: Initiator,
    server: Responder,
    ike_sa: Option<responder::IkeSaHandle>,
}

impl ConnectedPair {
    fn new() -> Self {
        let now = Instant::now();
        let config = initiator::Config::new(
            Identification::from_fqdn(MEMBER_FQDN),
            Credentials::PreSharedKey(Secret::from_slice(PRE_SHARED_KEY)),
            vec![IdentityPattern::new(IdType::FQDN, SERVER_FQDN)],
            IkeSaPurpose::Registration(RegistrationParameters {
                group: Identification::from_group_id(1234),
                capabilities: Vec::new(),
                sender_ids: None,
                supports_rekey_acks: false,
                used_traffic_keys: Vec::new(),
            }),
        );
        let [local, remote] =
            [[10, 1, 0, 2], [172, 20, 0, 2]].map(|ip| SocketAddr::from((ip, 848)));
        let member = Initiator::new(config, local, remote, now, &mut entropy::fill);
        let mut config = responder::Config::new(Identification::from_fqdn(SERVER_FQDN));
        config.pre_shared_keys = Some(single_pre_shared_key(MEMBER_FQDN, PRE_SHARED_KEY));
        Self { now, member, server: Responder::new(config, now, &mut entropy::fill), ike_sa: None }
    }

    /// Delivers datagrams until both sides are idle. Returns the datagrams that the key server
    /// sent.
    fn run_until_idle(&mut self) -> Vec<Vec<u8>> {
        let now = self.now;
        let mut server_datagrams = Vec::new();
        loop {
            let mut idle = true;
            while let Some(sent) = self.member.poll_transmit() {
                idle = false;
                let from = sent.local;
                let to = sent.remote;
                self.server.handle_datagram(now, 0, to, from, &sent.payload, &mut entropy::fill);
            }
            while let Some(event) = self.server.poll_event() {
                idle = false;
                if let responder::Event::Registration { handle, .. } = event {
                    self.ike_sa = Some(handle.ike_sa());
                    self.server
                        .accept(now, handle, grant(), &mut entropy::fill)
                        .expect("a pending request");
                }
            }
            while let Some(sent) = self.server.poll_transmit() {
                idle = false;
                let from = sent.local;
                let to = sent.remote;
                self.member.handle_datagram(now, 0, to, from, &sent.payload, &mut entropy::fill);
                server_datagrams.push(sent.payload);
            }
            if idle {
                return server_datagrams;
            }
        }
    }
}

fn grant() -> RegistrationResponse {
    RegistrationResponse {
        gsa: GroupSecurityAssociation { policies: vec![data_policy(OLD_SPI)], group_wide: None },
        keys: RegistrationResponseKeys {
            data: vec![(OLD_SPI, Secret::new(vec![1; 36]))],
            ..RegistrationResponseKeys::default()
        },
        registration_id: 1,
    }
}

#[test]
#[ignore = "needs python3-cryptography"]
fn inband_rekey_wraps_keys_with_ike_sa_key_and_has_no_auth() {
    let mut pair = ConnectedPair::new();
    pair.run_until_idle();
    let event = pair.member.poll_event();
    assert!(matches!(event, Some(initiator::Event::Registered(_))), "{event:?}");
    let (data, rekey): (Vec<u8>, Vec<u8>) = ((0xc0..0xe4).collect(), (0..68).collect());
    let content = InbandRekey::Keys {
        gsa: GroupSecurityAssociation {
            policies: vec![rekey_policy(), data_policy(NEW_SPI)],
            group_wide: Some(GroupWidePolicy {
                activation_delay_seconds: Some(10),
                deactivation_delay_seconds: Some(20),
                ..GroupWidePolicy::default()
            }),
        },
        rekey: Some((REKEY_SPI, Secret::from_slice(&rekey))),
        data: vec![(NEW_SPI, Secret::from_slice(&data))],
    };
    let ike_sa = pair.ike_sa.expect("a registration");
    pair.server.send_inband_rekey(pair.now, ike_sa, &content, &mut entropy::fill).expect("sent");
    let server_datagrams = pair.run_until_idle();
    let [message] = server_datagrams.as_slice() else {
        panic!("{} datagrams", server_datagrams.len());
    };
    let event = pair.member.poll_event();
    assert!(matches!(event, Some(initiator::Event::Rekeyed(_))), "{event:?}");

    let keys = pair.member.export_ike_sa_keys().expect("an established IKE SA");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/inband.py");
    let job = serde_json::json!({
        "message": hex::encode(message),
        "derivation": hex::encode(keys.derivation.as_bytes()),
        "encryption": hex::encode(keys.responder_encryption.as_bytes()),
    });
    let output = pipe::run(Command::new(PYTHON).arg(script), job.to_string().as_bytes());
    let found: serde_json::Value = serde_json::from_slice(&output).expect("JSON");
    assert_eq!(
        found,
        serde_json::json!({
            // GSA_INBAND_REKEY is the first request that the responder of the IKE SA sends.
            "exchange": 42,
            "flags": 0,
            "message_id": 0,
            // The only payloads are GSA and KD. In particular, there is no AUTH.
            "payloads": [51, 52],
            // The SA policies have only GSA_KEY_LIFETIME. The group-wide policy has GWP_ATD and
            // GWP_DTD.
            "attributes": { "6": [1], "3": [1], "0": [1, 2] },
            // The KD payload has no Member Key Bag.
            "bags": [6, 3],
            "keys": {
                hex::encode(REKEY_SPI.0): hex::encode(&rekey),
                hex::encode(NEW_SPI.0.to_be_bytes()): hex::encode(&data),
            },
        })
    );
}
