//! Phase 1 with RSA signatures.

use gdoi::initiator::{self, Event, InitiatorError};
use gdoi::phase1::{CertificateAuthError, Credentials, Proposal};
use gdoi::responder::{self, RejectReason};
use gikev2::crypto::CertificateError;
use gikev2::wire::Identification;

use crate::support::pki::{NOW, TestCa, rsa_key};
use crate::support::{GROUP, Link, Pair, member_config, server_config};

const DAY: u64 = 86_400;
const ROUTER: &str = "r-1.example";
const SERVER: &str = "ks-0.example";

fn member(credentials: Credentials) -> initiator::Config {
    let mut config =
        initiator::Config::with_certificate(credentials, NOW, Identification::from_group_id(GROUP));
    config.key_server_identities = vec![Identification::from_fqdn(SERVER)];
    config
}

fn pair(member: initiator::Config, server: Option<Credentials>, seed: u64) -> Pair {
    let mut pair = Pair::with_seed(member, server_config(), seed);
    pair.server.set_certificate(server);
    pair.server.set_unix_time(NOW);
    pair
}

/// Runs a registration that must fail, and returns the key server's rejection reasons, including
/// those for retransmissions.
fn rejection_reasons(member: initiator::Config, server: Option<Credentials>) -> Vec<RejectReason> {
    let mut pair = pair(member, server, 1);
    assert!(matches!(pair.run_until_event(), Event::Failed(_)));
    assert!(pair.requests.is_empty());
    let reasons = pair.server_events.into_iter().map(|event| match event {
        responder::Event::Rejected { reason, .. } => reason,
        other => panic!("{other:?}"),
    });
    reasons.collect()
}

#[test]
fn certificate_auth_succeeds_with_every_proposal() {
    let ca = TestCa::new("ours");
    let [router, server] = [ROUTER, SERVER].map(|name| ca.credentials(name, DAY));
    for proposal in Proposal::ALL {
        let mut config = member(router.clone());
        config.proposals = vec![proposal];
        let mut pair = pair(config, Some(server.clone()), 1);
        assert_eq!(pair.expect_registration().peer, Identification::from_fqdn(SERVER));
        let request = &pair.requests[0];
        assert_eq!(request.identity, Identification::from_fqdn(ROUTER));
        let certificate = request.certificate.as_ref().expect("a certificate");
        assert_eq!(certificate.subject(), format!("CN={ROUTER}"));
    }
    let mut psk_pair = pair(member_config(), Some(server), 1);
    psk_pair.expect_registration();
    assert_eq!(psk_pair.requests[0].certificate, None);
}

#[test]
fn corruption_and_duplication_never_yield_a_wrong_identity() {
    let ca = TestCa::new("ours");
    let [router, server] = [ROUTER, SERVER].map(|name| ca.credentials(name, DAY));
    let mut registered = 0;
    for seed in 0..40 {
        let mut pair = pair(member(router.clone()), Some(server.clone()), seed);
        pair.link = Link { duplicate_percent: 20, corrupt_percent: 30, ..Link::default() };
        registered += usize::from(matches!(pair.run_until_event(), Event::Registered(_)));
        let mut identities = pair.requests.iter().map(|request| &request.identity);
        let router = Identification::from_fqdn(ROUTER);
        assert!(identities.all(|it| *it == router), "seed {seed}");
    }
    assert!(registered > 20, "{registered}");
}

#[test]
fn key_server_rejects_invalid_certificate_auth() {
    let ca = TestCa::new("ours");
    let other = TestCa::new("other");
    let server = ca.credentials(SERVER, DAY);
    let key = rsa_key();
    let name = Identification::from_fqdn(ROUTER);
    let auth_error = |name: &Identification, certificate: rcgen::Certificate| {
        let credentials = ca.custom_credentials(name.clone(), &certificate, &key);
        match rejection_reasons(member(credentials), Some(server.clone())).remove(0) {
            RejectReason::Certificate(error) => error,
            other => panic!("{other}"),
        }
    };
    assert!(matches!(
        auth_error(&name, other.issue(ROUTER, &key, DAY)),
        CertificateAuthError::Certificate(CertificateError::UnknownIssuer { .. })
    ));
    assert!(matches!(
        auth_error(&name, ca.issue("r-2.example", &key, DAY)),
        CertificateAuthError::Certificate(CertificateError::NameNotCovered { .. })
    ));
    let mismatched_cert = ca.issue(ROUTER, &rsa_key(), DAY);
    assert_eq!(auth_error(&name, mismatched_cert), CertificateAuthError::InvalidSignature);
    let ecdsa_key = rcgen::KeyPair::generate().expect("a key pair");
    let ecdsa_cert = ca.issue(ROUTER, &ecdsa_key, DAY);
    assert_eq!(auth_error(&name, ecdsa_cert), CertificateAuthError::UnsupportedKey);

    let router = ca.credentials(ROUTER, 10);
    let mut expired = pair(member(router.clone()), Some(server), 1);
    expired.server.set_unix_time(NOW + 11);
    assert!(matches!(expired.run_until_event(), Event::Failed(_)));
    let rejections = expired.rejections();
    let validated = rejections.iter().filter(|it| **it == "certificate");
    assert_eq!(validated.count(), 4.min(rejections.len()), "{rejections:?}");
    assert_eq!(rejection_reasons(member(router), None)[0], RejectReason::NoCertificate);
}

#[test]
fn member_rejects_key_server_with_wrong_identity_or_issuer() {
    let ca = TestCa::new("ours");
    let other = TestCa::new("other");
    let router = ca.credentials(ROUTER, DAY);
    let auth_error = |server: Credentials| {
        let mut pair = pair(member(router.clone()), Some(server), 1);
        let failed = pair.run_until_event();
        assert!(matches!(failed, Event::Failed(InitiatorError::KeyServerAuth(_))), "{failed:?}");
        assert!(pair.requests.is_empty());
        pair.member.auth_error().expect("a reason").clone()
    };
    assert_eq!(
        auth_error(ca.credentials("r-2.example", DAY)),
        CertificateAuthError::UnexpectedIdentity(Identification::from_fqdn("r-2.example"))
    );
    let key = rsa_key();
    let untrusted = other.issue(SERVER, &key, DAY);
    let untrusted = ca.custom_credentials(Identification::from_fqdn(SERVER), &untrusted, &key);
    assert!(matches!(auth_error(untrusted), CertificateAuthError::Certificate(_)));
}
