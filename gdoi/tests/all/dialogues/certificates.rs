//! Phase 1 with RSA signatures.

use gdoi::initiator::{self, Event, InitiatorError};
use gdoi::phase1::{Credentials, ProofError, Proposal};
use gdoi::responder::{self, RejectReason};
use gikev2::crypto::CertificateError;
use gikev2::wire::Identification;

use crate::support::pki::{Authority, NOW, rsa_key};
use crate::support::{GROUP, Link, Pair, member_config, server_config};

const DAY: u64 = 86_400;
const ROUTER: &str = "r-1.example";
const SERVER: &str = "ks-0.example";

fn member(own: Credentials) -> initiator::Config {
    let mut config = initiator::Config::with_certificate(own, NOW, Identification::group(GROUP));
    config.key_server_identities = vec![Identification::fqdn(SERVER)];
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
fn refusals(member: initiator::Config, server: Option<Credentials>) -> Vec<RejectReason> {
    let mut pair = pair(member, server, 1);
    assert!(matches!(pair.outcome(), Event::Failed(_)));
    assert!(pair.requests.is_empty());
    let reasons = pair.server_events.into_iter().map(|event| match event {
        responder::Event::Rejected { reason, .. } => reason,
        other => panic!("{other:?}"),
    });
    reasons.collect()
}

#[test]
fn both_ends_prove_themselves_by_certificate_with_every_proposal() {
    let authority = Authority::new("ours");
    let [router, server] = [ROUTER, SERVER].map(|name| authority.credentials(name, DAY));
    for proposal in Proposal::ALL {
        let mut config = member(router.clone());
        config.proposals = vec![proposal];
        let mut pair = pair(config, Some(server.clone()), 1);
        assert_eq!(pair.registered().peer, Identification::fqdn(SERVER));
        let request = &pair.requests[0];
        assert_eq!(request.identity, Identification::fqdn(ROUTER));
        let certificate = request.certificate.as_ref().expect("a certificate");
        assert_eq!(certificate.subject(), format!("CN={ROUTER}"));
    }
    let mut by_key = pair(member_config(), Some(server), 1);
    by_key.registered();
    assert_eq!(by_key.requests[0].certificate, None);
}

#[test]
fn damaged_and_repeated_proofs_admit_nobody_else() {
    let authority = Authority::new("ours");
    let [router, server] = [ROUTER, SERVER].map(|name| authority.credentials(name, DAY));
    let mut registered = 0;
    for seed in 0..40 {
        let mut pair = pair(member(router.clone()), Some(server.clone()), seed);
        pair.link = Link {
            repeated: 20,
            damaged: 30,
            ..Link::default()
        };
        registered += usize::from(matches!(pair.outcome(), Event::Registered(_)));
        let mut identities = pair.requests.iter().map(|request| &request.identity);
        let router = Identification::fqdn(ROUTER);
        assert!(identities.all(|it| *it == router), "seed {seed}");
    }
    assert!(registered > 20, "{registered}");
}

#[test]
fn the_key_server_refuses_what_a_certificate_does_not_prove() {
    let (authority, other) = (Authority::new("ours"), Authority::new("other"));
    let server = authority.credentials(SERVER, DAY);
    let (key, name) = (rsa_key(), Identification::fqdn(ROUTER));
    let refused = |name: &Identification, certificate: rcgen::Certificate| {
        let own = authority.trusted_by(name.clone(), &certificate, &key);
        match refusals(member(own), Some(server.clone())).remove(0) {
            RejectReason::Certificate(error) => error,
            other => panic!("{other}"),
        }
    };
    assert!(matches!(
        refused(&name, other.issue(ROUTER, &key, DAY)),
        ProofError::Certificate(CertificateError::UnknownIssuer { .. })
    ));
    assert!(matches!(
        refused(&name, authority.issue("r-2.example", &key, DAY)),
        ProofError::Certificate(CertificateError::NameNotCovered { .. })
    ));
    let of_another_key = authority.issue(ROUTER, &rsa_key(), DAY);
    assert_eq!(refused(&name, of_another_key), ProofError::Signature);
    let curve = rcgen::KeyPair::generate().expect("a key pair");
    let of_a_curve = authority.issue(ROUTER, &curve, DAY);
    assert_eq!(refused(&name, of_a_curve), ProofError::Key);

    let router = authority.credentials(ROUTER, 10);
    let mut late = pair(member(router.clone()), Some(server), 1);
    late.server.set_unix_time(NOW + 11);
    assert!(matches!(late.outcome(), Event::Failed(_)));
    let rejections = late.rejections();
    let looked_at = rejections.iter().filter(|it| **it == "certificate");
    assert_eq!(looked_at.count(), 4.min(rejections.len()), "{rejections:?}");
    assert_eq!(
        refusals(member(router), None)[0],
        RejectReason::NoCertificate
    );
}

#[test]
fn a_member_listens_to_no_other_holder_of_a_certificate_than_its_key_server() {
    let (authority, other) = (Authority::new("ours"), Authority::new("other"));
    let router = authority.credentials(ROUTER, DAY);
    let refused = |server: Credentials| {
        let mut pair = pair(member(router.clone()), Some(server), 1);
        let failed = pair.outcome();
        assert!(
            matches!(failed, Event::Failed(InitiatorError::KeyServerProof(_))),
            "{failed:?}"
        );
        assert!(pair.requests.is_empty());
        pair.member.refused_proof().expect("a reason").clone()
    };
    assert_eq!(
        refused(authority.credentials("r-2.example", DAY)),
        ProofError::Identity(Identification::fqdn("r-2.example"))
    );
    let key = rsa_key();
    let foreign = other.issue(SERVER, &key, DAY);
    let foreign = authority.trusted_by(Identification::fqdn(SERVER), &foreign, &key);
    assert!(matches!(refused(foreign), ProofError::Certificate(_)));
}
