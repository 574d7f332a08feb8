//! Tests the initiator and the responder against stock strongSwan.
//!
//! Covers IKE_SA_INIT and childless IKE_AUTH (RFC 6023) in both directions, with pre-shared keys
//! and certificates. The exchanges specific to G-IKEv2 are not covered.

use std::net::{SocketAddr, UdpSocket};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use crate::support::endpoint::run_until;
use crate::support::ike::single_pre_shared_key;
use crate::support::namespaces::{OUR_ADDRESS, PEER_ADDRESS, VethLink};
use crate::support::pki::{KeyType, TestCa};
use e2e::strongswan::Charon;
use gikev2::Secret;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::initiator::{self, IkeSaPurpose, Initiator, InitiatorError};
use gikev2::responder::{self, Responder};
use gikev2::wire::{IdType, Identification};
use runtime::entropy;

/// The IKE identity of the getvpn key server.
const SERVER_FQDN: &str = "ks-0.keyserver.getvpn";
const MEMBER_FQDN: &str = "m-1.member.getvpn";
const CHARON_FQDN: &str = "charon.strongswan.getvpn";
const PRE_SHARED_KEY: &str = "correct horse battery staple 0001";

/// Returns the swanctl configuration of a connection to getvpn, whose identity is `our_id`. `local`
/// and `remote` are the authentication settings for charon and its peer.
fn swanctl_connection(our_id: &str, local: &str, remote: &str) -> String {
    format!(
        "connections {{
  getvpn {{
    version = 2
    local_addrs = {PEER_ADDRESS}
    remote_addrs = {OUR_ADDRESS}
    proposals = aes256gcm16-prfsha256-x25519
    childless = force
    mobike = no
    local {{
      id = {CHARON_FQDN}
      {local}
    }}
    remote {{
      id = {our_id}
      {remote}
    }}
  }}
}}
"
    )
}

fn start_charon_with_psk(link: &VethLink, our_id: &str, key: &str) -> Charon {
    let secrets =
        format!("secrets {{\n  ike-1 {{\n    id = {our_id}\n    secret = \"{key}\"\n  }}\n}}\n");
    let configuration = swanctl_connection(our_id, "auth = psk", "auth = psk") + &secrets;
    Charon::start(link.peer_netns(), &configuration, &[]).expect("charon starts")
}

fn start_charon_with_certificate(
    link: &VethLink,
    our_id: &str,
    ca: &TestCa,
    kind: KeyType,
) -> Charon {
    let issued = ca.issue(CHARON_FQDN, kind);
    let configuration = swanctl_connection(
        our_id,
        "auth = pubkey\n certs = charon.pem",
        "auth = pubkey\n cacerts = ca.pem",
    );
    let files = [
        ("x509/charon.pem", issued.pem()),
        ("private/charon.pem", issued.key_pem()),
        ("x509ca/ca.pem", ca.pem()),
    ];
    let files: Vec<_> = files.iter().map(|(name, text)| (*name, text.as_bytes())).collect();
    Charon::start(link.peer_netns(), &configuration, &files).expect("charon starts")
}

/// Returns charon's name for the signature scheme that is used with this key type.
fn signature_scheme_name(kind: KeyType) -> &'static str {
    match kind {
        KeyType::Rsa => "RSA_EMSA_PSS_SHA2_256_SALT_32",
        KeyType::EcdsaP256 => "ECDSA_WITH_SHA256_DER",
    }
}

/// Asserts that charon logs successful authentication of both sides with the expected signature
/// scheme.
fn assert_both_signed(charon: &Charon, our_id: &str, kind: KeyType) {
    for identity in [format!("'{our_id}'"), format!("'{CHARON_FQDN}' (myself)")] {
        let line =
            format!("authentication of {identity} with {} successful", signature_scheme_name(kind));
        wait_for_log(charon, &line);
    }
}

fn sockets(link: &VethLink) -> [UdpSocket; 2] {
    [link.bind(500), link.bind(4500)]
}

/// Waits until charon has logged `text`.
pub(crate) fn wait_for_log(charon: &Charon, text: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !charon.log().contains(text) {
        assert!(Instant::now() < deadline, "charon did not log {text:?}:\n{}", charon.log());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Makes charon initiate an IKE SA with the getvpn responder. Returns the results of
/// `swanctl --initiate` and of the responder.
fn initiate_from_charon(
    link: &VethLink,
    charon: &Charon,
    config: responder::Config,
) -> (Result<String, String>, Result<Identification, responder::RejectReason>) {
    let sockets = sockets(link);
    let mut server = Responder::new(config, Instant::now(), &mut entropy::fill);
    std::thread::scope(|scope| {
        let call = scope.spawn(|| {
            charon
                .swanctl(&["--initiate", "--ike", "getvpn", "--timeout", "60"])
                .map_err(|error| error.to_string())
        });
        let outcome = run_until(&mut server, &sockets, |event| match event {
            responder::Event::Authenticated { identity, remote, .. } => {
                assert_eq!(remote.ip(), PEER_ADDRESS);
                ControlFlow::Break(Ok(identity))
            }
            responder::Event::Rejected { reason, .. } => ControlFlow::Break(Err(reason)),
            other => ControlFlow::Continue(other),
        });
        (call.join().expect("no panic"), outcome)
    })
}

fn assert_charon_authenticates(link: &VethLink, charon: &Charon, config: responder::Config) {
    let (charon_result, server_result) = initiate_from_charon(link, charon, config);
    assert_eq!(server_result.expect("we admit charon"), Identification::from_fqdn(CHARON_FQDN));
    let printed = charon_result.expect("swanctl --initiate succeeds");
    assert!(printed.contains("initiate completed successfully"), "{printed}");
    wait_for_log(
        charon,
        &format!(
            "established between {PEER_ADDRESS}[{CHARON_FQDN}]...{OUR_ADDRESS}[{SERVER_FQDN}]"
        ),
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_by_pre_shared_key() {
    let link = VethLink::create();
    let charon = start_charon_with_psk(&link, SERVER_FQDN, PRE_SHARED_KEY);
    let mut config = responder::Config::new(Identification::from_fqdn(SERVER_FQDN));
    config.pre_shared_keys = Some(single_pre_shared_key(CHARON_FQDN, PRE_SHARED_KEY.as_bytes()));
    assert_charon_authenticates(&link, &charon, config);
}

#[test]
#[ignore = "needs root and strongSwan"]
fn key_server_rejects_charon_with_wrong_pre_shared_key() {
    let link = VethLink::create();
    let charon = start_charon_with_psk(&link, SERVER_FQDN, "another key, just as long as ours");
    let mut config = responder::Config::new(Identification::from_fqdn(SERVER_FQDN));
    config.pre_shared_keys = Some(single_pre_shared_key(CHARON_FQDN, PRE_SHARED_KEY.as_bytes()));
    let (charon_result, server_result) = initiate_from_charon(&link, &charon, config);
    server_result.expect_err("the key server rejects charon");
    let error = charon_result.expect_err("charon reports the rejection");
    assert!(error.contains("AUTHENTICATION_FAILED"), "{error}");
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_by_certificate() {
    for kind in [KeyType::Rsa, KeyType::EcdsaP256] {
        let link = VethLink::create();
        let ca = TestCa::new();
        let charon = start_charon_with_certificate(&link, SERVER_FQDN, &ca, kind);
        let mut config = responder::Config::new(Identification::from_fqdn(SERVER_FQDN));
        config.certificate = Some(ca.credentials(SERVER_FQDN, kind));
        assert_charon_authenticates(&link, &charon, config);
        assert_both_signed(&charon, SERVER_FQDN, kind);
    }
}

/// Initiates an IKE SA with charon as a member, and returns charon's authenticated identity.
fn initiate_to_charon(
    link: &VethLink,
    credentials: Credentials,
) -> Result<Identification, InitiatorError> {
    let sockets = sockets(link);
    let config = initiator::Config::new(
        Identification::from_fqdn(MEMBER_FQDN),
        credentials,
        vec![IdentityPattern::new(IdType::FQDN, CHARON_FQDN)],
        IkeSaPurpose::ChildlessAuthentication,
    );
    let [local, remote] = [OUR_ADDRESS, PEER_ADDRESS].map(|address| SocketAddr::new(address, 500));
    let mut member = Initiator::new(config, local, remote, Instant::now(), &mut entropy::fill);
    run_until(&mut member, &sockets, |event| match event {
        initiator::Event::Authenticated { peer } => ControlFlow::Break(Ok(peer)),
        initiator::Event::Failed(error) => ControlFlow::Break(Err(error)),
        other => ControlFlow::Continue(other),
    })
}

fn assert_member_authenticates(link: &VethLink, charon: &Charon, credentials: Credentials) {
    let peer = initiate_to_charon(link, credentials)
        .unwrap_or_else(|error| panic!("not authenticated: {error}\n{}", charon.log()));
    assert_eq!(peer, Identification::from_fqdn(CHARON_FQDN));
    wait_for_log(
        charon,
        &format!(
            "established between {PEER_ADDRESS}[{CHARON_FQDN}]...{OUR_ADDRESS}[{MEMBER_FQDN}]"
        ),
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_by_pre_shared_key() {
    let link = VethLink::create();
    let charon = start_charon_with_psk(&link, MEMBER_FQDN, PRE_SHARED_KEY);
    assert_member_authenticates(
        &link,
        &charon,
        Credentials::PreSharedKey(Secret::from_slice(PRE_SHARED_KEY.as_bytes())),
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_rejects_member_with_wrong_pre_shared_key() {
    let link = VethLink::create();
    let charon = start_charon_with_psk(&link, MEMBER_FQDN, "another key, just as long as ours");
    let error = initiate_to_charon(
        &link,
        Credentials::PreSharedKey(Secret::from_slice(PRE_SHARED_KEY.as_bytes())),
    )
    .expect_err("charon rejects the member");
    assert!(matches!(error, InitiatorError::RejectedByPeer), "{error:?}\n{}", charon.log());
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_by_certificate() {
    for kind in [KeyType::Rsa, KeyType::EcdsaP256] {
        let link = VethLink::create();
        let ca = TestCa::new();
        let charon = start_charon_with_certificate(&link, MEMBER_FQDN, &ca, kind);
        assert_member_authenticates(
            &link,
            &charon,
            Credentials::Certificate(ca.credentials(MEMBER_FQDN, kind)),
        );
        assert_both_signed(&charon, MEMBER_FQDN, kind);
    }
}
