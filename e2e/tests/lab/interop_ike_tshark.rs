//! Checks that tshark dissects IKE_SA_INIT, and that it decrypts GSA_AUTH and GSA_REKEY and
//! verifies their ICVs when given the keys.
//!
//! The `gikev2` crate exports keys only in debug builds, so these tests are not compiled in release
//! builds.
#![cfg(debug_assertions)]

use crate::support::{group, ip, tshark};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Instant;

use crate::support::ike::single_pre_shared_key;
use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::signature::Ed25519KeyPair;
use gikev2::crypto::signature::{PrivateKey, Signer};
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{self, ExportedIkeSaKeys, IkeSaPurpose, Initiator, RegistrationParameters};
use gikev2::responder::{
    self, RegistrationResponse, RegistrationResponseKeys, RekeySaKeyMaterial, RekeySaSpiAndKey,
    Responder,
};
use gikev2::wire::{
    AddressRange, EncryptionId, GroupSecurityAssociation, GroupWidePolicy, IdType, Identification,
    KeyWrapId, PortRange, RekeySaPolicy, SaPolicy, TrafficSelector, Transform,
};
use gikev2::{Secret, Transmit};
use runtime::entropy;

const MEMBER_FQDN: &str = "m-1.member.getvpn";
const SERVER_FQDN: &str = "ks-0.keyserver.getvpn";
const PRE_SHARED_KEY: &[u8] = b"correct horse battery staple 0001";
const MEMBER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
const SERVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 20, 0, 2);

/// Returns the policies and keys that the key server grants for the test group in
/// `support/group.rs`.
fn grant(signer: &dyn Signer) -> RegistrationResponse {
    let port = |address| TrafficSelector {
        protocol: 17,
        ports: PortRange::from_port(848),
        addresses: AddressRange::from_address(IpAddr::V4(address)),
    };
    let rekey = RekeySaPolicy {
        spi: group::REKEY_SPI,
        source: port(SERVER_ADDRESS),
        destination: port(Ipv4Addr::new(239, 192, 0, 1)),
        transforms: vec![
            Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Transform::new_key_wrap(KeyWrapId::KW_5649_256),
            Transform::new_rekey_signature_authentication(
                signer.algorithm().algorithm_identifier(),
            ),
        ],
        lifetime_seconds: Some(86_400),
        initial_message_id: Some(group::MESSAGE_ID),
        next_spis: Vec::new(),
        unknown: Vec::new(),
    };
    RegistrationResponse {
        gsa: GroupSecurityAssociation {
            policies: vec![SaPolicy::Rekey(rekey), group::data_policy(group::OLD_SPI)],
            group_wide: Some(GroupWidePolicy {
                sender_id_bits: Some(24),
                ..GroupWidePolicy::default()
            }),
        },
        keys: RegistrationResponseKeys {
            rekey: Some(RekeySaSpiAndKey {
                spi: group::REKEY_SPI,
                key: RekeySaKeyMaterial::Plain(Secret::new(group::rekey_material())),
            }),
            data: vec![(group::OLD_SPI, Secret::new(group::data_material()))],
            auth_key: Some(signer.public_key_spki().to_vec()),
            sender_ids: vec![5],
            ..RegistrationResponseKeys::default()
        },
        registration_id: 1,
    }
}

/// The packets and IKE SA keys of a complete registration.
struct RegistrationTranscript {
    keys: ExportedIkeSaKeys,
    packets: Vec<Vec<u8>>,
}

fn register(
    key_exchange: KeyExchangeChoice,
    fragment_size: usize,
    signer: &dyn Signer,
) -> RegistrationTranscript {
    let now = Instant::now();
    let mut config = initiator::Config::new(
        Identification::from_fqdn(MEMBER_FQDN),
        Credentials::PreSharedKey(Secret::from_slice(PRE_SHARED_KEY)),
        vec![IdentityPattern::new(IdType::FQDN, SERVER_FQDN)],
        IkeSaPurpose::Registration(RegistrationParameters {
            group: Identification::from_group_id(1234),
            capabilities: Vec::new(),
            sender_ids: Some(1),
            supports_rekey_acks: true,
            used_traffic_keys: Vec::new(),
        }),
    );
    config.proposals = vec![IkeProposal::from_key_exchange(key_exchange)];
    config.fragment_size = fragment_size;
    let [local, remote] =
        [MEMBER_ADDRESS, SERVER_ADDRESS].map(|address| SocketAddr::from((address, 848)));
    let mut member = Initiator::new(config, local, remote, now, &mut entropy::fill);
    let mut config = responder::Config::new(Identification::from_fqdn(SERVER_FQDN));
    config.pre_shared_keys = Some(single_pre_shared_key(MEMBER_FQDN, PRE_SHARED_KEY));
    config.fragment_size = fragment_size;
    let mut server = Responder::new(config, now, &mut entropy::fill);

    let mut packets = Vec::new();
    let mut record = |Transmit { local, remote, payload }: &Transmit| {
        packets.push(ip::datagram(
            (local.ip(), local.port()),
            (remote.ip(), remote.port()),
            payload,
        ));
    };
    loop {
        let mut idle = true;
        while let Some(sent) = member.poll_transmit() {
            idle = false;
            record(&sent);
            server.handle_datagram(
                now,
                0,
                sent.remote,
                sent.local,
                &sent.payload,
                &mut entropy::fill,
            );
        }
        while let Some(event) = server.poll_event() {
            idle = false;
            match event {
                responder::Event::Registration { handle, .. } => {
                    server
                        .accept(now, handle, grant(signer), &mut entropy::fill)
                        .expect("a pending request");
                }
                other => panic!("{other:?}"),
            }
        }
        while let Some(sent) = server.poll_transmit() {
            idle = false;
            record(&sent);
            member.handle_datagram(
                now,
                0,
                sent.remote,
                sent.local,
                &sent.payload,
                &mut entropy::fill,
            );
        }
        if idle {
            break;
        }
    }
    let event = member.poll_event();
    assert!(matches!(event, Some(initiator::Event::Registered(_))), "{event:?}");
    let keys = member.export_ike_sa_keys().expect("an established IKE SA");
    RegistrationTranscript { keys, packets }
}

fn signer() -> PrivateKey {
    let key = Ed25519KeyPair::generate().expect("a key");
    let der: aws_lc_rs::encoding::Pkcs8V1Der<'static> = key.as_der().expect("DER");
    PrivateKey::from_pkcs8(der.as_ref()).expect("a valid signing key")
}

/// Formats a line of tshark's IKEv2 decryption table.
fn decryption_table_line(spis: [&[u8]; 2], keys: [&[u8]; 2]) -> String {
    let [initiator_spi, responder_spi] = spis.map(hex::encode);
    let [initiator_key, responder_key] = keys.map(hex::encode);
    format!(
        "{initiator_spi},{responder_spi},{initiator_key},{responder_key},\"AES-GCM-256 with 16 octet ICV [RFC5282]\",,,\"NONE [RFC4306]\"\n"
    )
}

fn registration_keys(keys: &ExportedIkeSaKeys) -> String {
    decryption_table_line(
        [&keys.initiator_spi.0, &keys.responder_spi.0],
        [keys.initiator_encryption.as_bytes(), keys.responder_encryption.as_bytes()],
    )
}

fn rekey_keys() -> String {
    let material = group::rekey_material();
    decryption_table_line(
        [&group::REKEY_SPI.0[..8], &group::REKEY_SPI.0[8..]],
        [&material[..36]; 2],
    )
}

const DECODE_AS_ISAKMP: [&str; 2] = ["-d", "udp.port==848,isakmp"];

fn dissect(packets: &[Vec<u8>], table: String, fields: &[&str]) -> Vec<Vec<String>> {
    tshark::dissect(packets, &[("ikev2_decryption_table", table)], &DECODE_AS_ISAKMP, fields)
}

/// Splits the comma-separated values of a repeated tshark field.
fn split_values(field: &str) -> Vec<&str> {
    field.split(',').filter(|value| !value.is_empty()).collect()
}

#[track_caller]
fn assert_contains_all(field: &str, expected: &[&str]) {
    let found = split_values(field);
    for value in expected {
        assert!(found.contains(value), "no {value} in {found:?}");
    }
}

#[test]
#[ignore = "needs tshark"]
fn tshark_dissects_both_messages_of_ike_sa_init() {
    let transcript = register(KeyExchangeChoice::X25519, 65_000, &signer());
    let fields = [
        "isakmp.exchangetype",
        "isakmp.typepayload",
        "isakmp.tf.id.encr",
        "isakmp.tf.id.prf",
        "isakmp.tf.id.dh",
        "isakmp.tf.type",
        "isakmp.key_exchange.dh_group",
        "isakmp.key_exchange.data",
        "isakmp.nonce",
        "isakmp.notify.msgtype",
        "isakmp.vid_bytes",
        "isakmp.ispi",
        "isakmp.rspi",
        "_ws.malformed",
    ];
    let rows = dissect(&transcript.packets, String::new(), &fields);
    let [request, response, ..] = rows.as_slice() else { panic!("{rows:?}") };
    for (message, packet) in [request, response].into_iter().zip(&transcript.packets) {
        let bytes = hex::encode(packet);
        assert_eq!(message[0], "34");
        // Payload types: Security Association, Key Exchange, Nonce, Notify and Vendor ID.
        assert_contains_all(&message[1], &["33", "34", "40", "41", "43"]);
        assert_contains_all(&message[2], &["20"]);
        assert_contains_all(&message[3], &["6"]);
        assert_contains_all(&message[4], &["31"]);
        // Transform types: encryption, PRF, key exchange and key wrap (RFC 9838 §4.4.2.1).
        assert_contains_all(&message[5], &["1", "2", "4", "13"]);
        assert_eq!(message[6], "31");
        for value in [&message[7], &message[8]] {
            assert!(value.len() >= 64 && bytes.contains(value.as_str()), "{value} in {bytes}");
        }
        assert_eq!(message[7].len(), 64, "an X25519 public key");
        // Notify types: NAT detection for source and destination, fragmentation support, and
        // signature hash algorithms.
        assert_contains_all(&message[9], &["16388", "16389", "16430", "16431"]);
        assert_eq!(message[10].len(), 32, "our Vendor ID: {}", message[10]);
        assert_eq!(message[11], hex::encode(transcript.keys.initiator_spi.0));
        assert_eq!(message[13], "", "malformed");
    }
    assert_eq!(request[12], "0000000000000000");
    assert_eq!(response[12], hex::encode(transcript.keys.responder_spi.0));
    assert_eq!(split_values(&response[2]), ["20"], "the response selects one cipher");
}

/// The tshark fields to extract from encrypted messages. Fields of inner payloads are set only if
/// decryption succeeds.
const DECRYPTED_FIELDS: [&str; 9] = [
    "isakmp.exchangetype",
    "isakmp.typepayload",
    "isakmp.id.data.fqdn",
    "isakmp.auth.method",
    "isakmp.notify.msgtype",
    "isakmp.delete.spi",
    "isakmp.messageid",
    "isakmp.ikev2.integrity_checksum",
    "_ws.malformed",
];

/// Returns the dissected messages with the given exchange type.
fn filter_by_exchange<'a>(rows: &'a [Vec<String>], exchange: &str) -> Vec<&'a Vec<String>> {
    rows.iter().filter(|message| message[0] == exchange).collect()
}

/// Asserts that a GSA_AUTH exchange is well formed: ID and AUTH payloads from both sides, IDg from
/// the member, and GSA and KD from the key server.
#[track_caller]
fn assert_valid_gsa_auth(request: &[String], response: &[String]) {
    assert_contains_all(&request[1], &["35", "39", "50"]);
    assert_eq!(request[2], MEMBER_FQDN);
    assert_contains_all(&response[1], &["36", "39", "51", "52"]);
    assert_eq!(response[2], SERVER_FQDN);
    for message in [request, response] {
        assert_eq!(message[3], "2", "AUTH by pre-shared key");
        assert_eq!((message[7].as_str(), message[8].as_str()), ("", ""), "{message:?}");
    }
    // The request carries a GROUP_SENDER notification (RFC 9838 §4.7.2).
    assert_contains_all(&request[4], &["16429"]);
}

#[test]
#[ignore = "needs tshark"]
fn tshark_decrypts_gsa_auth_and_verifies_icv() {
    let transcript = register(KeyExchangeChoice::X25519, 65_000, &signer());
    let mut packets = transcript.packets;
    let mut forged = packets.last().expect("GSA_AUTH").clone();
    *forged.last_mut().expect("an ICV") ^= 1;
    packets.push(forged);
    let rows = dissect(&packets, registration_keys(&transcript.keys), &DECRYPTED_FIELDS);
    let [request, response, forged] = filter_by_exchange(&rows, "39")[..] else {
        panic!("{rows:?}")
    };
    assert_valid_gsa_auth(request, response);
    assert_ne!(forged[7], "", "tshark must flag the forged ICV: {forged:?}");

    let without_keys = dissect(&packets, String::new(), &DECRYPTED_FIELDS);
    assert!(
        filter_by_exchange(&without_keys, "39").iter().all(|message| message[2].is_empty()),
        "{without_keys:?}"
    );
}

#[test]
#[ignore = "needs tshark"]
fn tshark_reassembles_and_decrypts_fragments_with_ml_kem_keys() {
    let transcript = register(KeyExchangeChoice::X25519MlKem768, 250, &signer());
    let rows = dissect(&transcript.packets, registration_keys(&transcript.keys), &DECRYPTED_FIELDS);
    assert!(!filter_by_exchange(&rows, "43").is_empty(), "IKE_INTERMEDIATE: {rows:?}");
    let messages = filter_by_exchange(&rows, "39");
    let fragments =
        messages.iter().filter(|message| split_values(&message[1]).contains(&"53")).count();
    assert!(fragments > 1, "expected at least the response to be fragmented: {messages:?}");
    let reassembled: Vec<_> =
        messages.into_iter().filter(|message| !message[2].is_empty()).collect();
    let [request, response] = reassembled[..] else { panic!("{rows:?}") };
    assert_valid_gsa_auth(request, response);
}

#[test]
#[ignore = "needs tshark"]
fn tshark_decrypts_gsa_rekey_and_verifies_icv() {
    let from = (IpAddr::V4(SERVER_ADDRESS), 848);
    let to = (IpAddr::V4(Ipv4Addr::new(239, 192, 0, 1)), 848);
    let mut packets: Vec<_> = group::build_rekey(&signer(), 65_000)
        .iter()
        .map(|datagram| ip::datagram(from, to, datagram))
        .collect();
    let mut forged = packets.last().expect("one message").clone();
    *forged.last_mut().expect("an ICV") ^= 1;
    packets.push(forged);
    let rows = dissect(&packets, rekey_keys(), &DECRYPTED_FIELDS);
    let [good, forged] = rows.as_slice() else { panic!("{rows:?}") };
    assert_eq!(good[0], "41");
    assert_contains_all(&good[1], &["51", "52", "42", "39"]);
    assert_eq!(good[3], "14", "AUTH by digital signature");
    assert_eq!(good[5], format!("{:08x}", group::OLD_SPI.0));
    assert_eq!(good[6], format!("{:#010x}", group::MESSAGE_ID));
    assert_eq!((good[7].as_str(), good[8].as_str()), ("", ""), "{good:?}");
    assert_ne!(forged[7], "", "tshark must flag the forged ICV: {forged:?}");
}
