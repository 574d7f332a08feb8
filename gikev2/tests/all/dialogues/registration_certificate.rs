//! Tests of registration with certificates (RFC 7427), covering every key type and the failure
//! cases.

use gikev2::crypto::certificate::CertificateError;
use gikev2::exchange::authentication::{AuthenticationError, CertificateCredentials, Credentials};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{Event, InitiatorError};
use gikev2::responder::RejectReason;
use gikev2::wire::{IdType, Identification};

use crate::support::pki::{EXPIRED_YEARS, KeyType, TestCa, VALID_YEARS};
use crate::support::{Pair, member_config, server_config};

const MEMBER: &str = "m-1.member.getvpn";
const SERVER: &str = "ks-0.keyserver.getvpn";

fn pair(member: CertificateCredentials, server: CertificateCredentials) -> Pair {
    pair_with_key_exchange(KeyExchangeChoice::X25519, member, server)
}

fn pair_with_key_exchange(
    choice: KeyExchangeChoice,
    member: CertificateCredentials,
    server: CertificateCredentials,
) -> Pair {
    let mut member_side = member_config();
    member_side.credentials = Credentials::Certificate(member);
    member_side.proposals = vec![IkeProposal::from_key_exchange(choice)];
    let mut server_side = server_config();
    server_side.pre_shared_keys = None;
    server_side.certificate = Some(server);
    Pair::new(member_side, server_side)
}

fn assert_registers(key_type: KeyType, choice: KeyExchangeChoice) {
    let ca = TestCa::new("getvpn test authority");
    let member = ca.issue(MEMBER, key_type, VALID_YEARS, ca.anchors());
    let server = ca.issue(SERVER, key_type, VALID_YEARS, ca.anchors());
    let mut pair = pair_with_key_exchange(choice, member, server);
    let registration = pair.expect_registration();
    assert_eq!(registration.peer, Identification::from_fqdn(SERVER));
    let request = &pair.open_registrations[0].1;
    let certificate = request.certificate.as_ref().expect("the member's certificate");
    assert_eq!(certificate.subject_alt_names(), [Identification::from_fqdn(MEMBER)]);
}

#[test]
fn authenticates_with_rsa_pss() {
    assert_registers(KeyType::RsaPss, KeyExchangeChoice::X25519MlKem768);
    assert_registers(KeyType::RsaPss, KeyExchangeChoice::P256);
}

#[test]
fn authenticates_with_ecdsa_p256() {
    assert_registers(KeyType::EcdsaP256, KeyExchangeChoice::X25519MlKem768);
    assert_registers(KeyType::EcdsaP256, KeyExchangeChoice::P384);
}

#[test]
fn authenticates_with_ecdsa_p384() {
    assert_registers(KeyType::EcdsaP384, KeyExchangeChoice::X25519MlKem768);
    assert_registers(KeyType::EcdsaP384, KeyExchangeChoice::X25519);
}

#[test]
fn authenticates_with_ed25519() {
    assert_registers(KeyType::Ed25519, KeyExchangeChoice::X25519MlKem768);
    assert_registers(KeyType::Ed25519, KeyExchangeChoice::X25519);
}

fn expect_server_rejection(mut pair: Pair) -> AuthenticationError {
    match pair.run_until_event() {
        Event::Failed(InitiatorError::RejectedByPeer) => {}
        other => panic!("{other:?}"),
    }
    assert!(pair.open_registrations.is_empty(), "no registration event must be emitted");
    match pair.rejections().as_slice() {
        [RejectReason::Authentication(error)] => error.clone(),
        other => panic!("{other:?}"),
    }
}

fn expect_member_rejection(mut pair: Pair) -> AuthenticationError {
    match pair.run_until_event() {
        Event::Failed(InitiatorError::Authentication(error)) => error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn rejects_expired_member_certificate() {
    let ca = TestCa::new("getvpn test authority");
    let member = ca.issue(MEMBER, KeyType::Ed25519, EXPIRED_YEARS, ca.anchors());
    let server = ca.issue(SERVER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let error = expect_server_rejection(pair(member, server));
    assert!(
        matches!(error, AuthenticationError::Certificate(CertificateError::Expired { .. })),
        "{error:?}"
    );
}

#[test]
fn rejects_member_certificate_from_untrusted_ca() {
    let trusted = TestCa::new("getvpn test authority");
    let untrusted = TestCa::new("getvpn test authority");
    let member = untrusted.issue(MEMBER, KeyType::Ed25519, VALID_YEARS, trusted.anchors());
    let server = trusted.issue(SERVER, KeyType::Ed25519, VALID_YEARS, trusted.anchors());
    let error = expect_server_rejection(pair(member, server));
    assert!(matches!(error, AuthenticationError::Certificate(_)), "{error:?}");
}

#[test]
fn rejects_identity_not_in_certificate() {
    let ca = TestCa::new("getvpn test authority");
    let member = ca.issue("m-2.member.getvpn", KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let server = ca.issue(SERVER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let error = expect_server_rejection(pair(member, server));
    let expected =
        matches!(error, AuthenticationError::Certificate(CertificateError::NameNotCovered { .. }));
    assert!(expected, "{error:?}");
}

#[test]
fn rejects_signature_from_wrong_key() {
    let ca = TestCa::new("getvpn test authority");
    let mut member = ca.issue(MEMBER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    member.signer = ca.issue(MEMBER, KeyType::Ed25519, VALID_YEARS, ca.anchors()).signer;
    let server = ca.issue(SERVER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    assert_eq!(expect_server_rejection(pair(member, server)), AuthenticationError::Signature);
}

#[test]
fn rejects_key_server_certificate_from_untrusted_ca() {
    let trusted = TestCa::new("getvpn test authority");
    let untrusted = TestCa::new("somebody else");
    let member = trusted.issue(MEMBER, KeyType::Ed25519, VALID_YEARS, trusted.anchors());
    let server = untrusted.issue(SERVER, KeyType::Ed25519, VALID_YEARS, trusted.anchors());
    assert!(matches!(
        expect_member_rejection(pair(member, server)),
        AuthenticationError::Certificate(_)
    ));
}

#[test]
fn rejects_expired_key_server_certificate() {
    let ca = TestCa::new("getvpn test authority");
    let member = ca.issue(MEMBER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let server = ca.issue(SERVER, KeyType::Ed25519, EXPIRED_YEARS, ca.anchors());
    let error = expect_member_rejection(pair(member, server));
    assert!(
        matches!(error, AuthenticationError::Certificate(CertificateError::Expired { .. })),
        "{error:?}"
    );
}

#[test]
fn member_certificate_cannot_impersonate_key_server() {
    let ca = TestCa::new("getvpn test authority");
    let member = ca.issue(MEMBER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let impostor = ca.issue("m-2.member.getvpn", KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let mut pair = {
        let mut member_side = member_config();
        member_side.credentials = Credentials::Certificate(member);
        let mut server_side = server_config();
        server_side.identity = Identification::from_fqdn("m-2.member.getvpn");
        server_side.certificate = Some(impostor);
        Pair::new(member_side, server_side)
    };
    match pair.run_until_event() {
        Event::Failed(InitiatorError::Authentication(AuthenticationError::IdentityNotAllowed)) => {}
        other => panic!("{other:?}"),
    }
    // Stop well before the idle timeout would close the IKE SA.
    pair.run_for(std::time::Duration::from_secs(7));
    let closed = pair
        .server_events
        .iter()
        .any(|event| matches!(event, gikev2::responder::Event::Closed { .. }));
    assert!(closed, "the member must notify the impostor, which closes the IKE SA");
}

#[test]
fn accepts_distinguished_name_identity() {
    let ca = TestCa::new("getvpn test authority");
    let member = ca.issue(MEMBER, KeyType::EcdsaP256, VALID_YEARS, ca.anchors());
    let server = ca.issue(SERVER, KeyType::EcdsaP256, VALID_YEARS, ca.anchors());
    // DER encoding of CN=ks-0.keyserver.getvpn as produced by rcgen: SET, SEQUENCE, commonName,
    // UTF8String.
    let mut name = vec![0x30, 32, 0x31, 30, 0x30, 28, 0x06, 3, 0x55, 0x04, 0x03, 0x0c, 21];
    name.extend_from_slice(SERVER.as_bytes());
    let mut member_side = member_config();
    member_side.credentials = Credentials::Certificate(member);
    member_side.key_server_identities =
        vec![IdentityPattern::new(IdType::DER_ASN1_DN, name.clone())];
    let mut server_side = server_config();
    server_side.identity = Identification::from_distinguished_name(&name);
    server_side.certificate = Some(server);
    let registration = Pair::new(member_side, server_side).expect_registration();
    assert_eq!(registration.peer.id_type, IdType::DER_ASN1_DN);
}

#[test]
fn psk_member_cannot_register_with_certificate_only_key_server() {
    let ca = TestCa::new("getvpn test authority");
    let server = ca.issue(SERVER, KeyType::Ed25519, VALID_YEARS, ca.anchors());
    let mut server_side = server_config();
    server_side.pre_shared_keys = None;
    server_side.certificate = Some(server);
    let mut pair = Pair::new(member_config(), server_side);
    assert!(matches!(pair.run_until_event(), Event::Failed(InitiatorError::RejectedByPeer)));
}
