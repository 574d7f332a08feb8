//! Tests the initiator and the responder against stock strongSwan.
//!
//! Covers IKE_SA_INIT and childless IKE_AUTH (RFC 6023) in both directions, with pre-shared keys
//! and certificates. The exchanges specific to G-IKEv2 are not covered.

use std::net::{SocketAddr, UdpSocket};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use crate::support::endpoint::run_until;
use crate::support::ike::one_key;
use crate::support::namespaces::{Cable, OURS, THEIRS};
use crate::support::pki::{Authority, Kind};
use e2e::strongswan::Charon;
use gikev2::Secret;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::initiator::{self, Initiator, InitiatorError, Purpose};
use gikev2::responder::{self, Responder};
use gikev2::wire::{IdType, Identification};
use runtime::entropy;

/// The IKE identity of the getvpn key server.
const SERVER: &str = "ks-0.keyserver.getvpn";
const MEMBER: &str = "m-1.member.getvpn";
const CHARON: &str = "charon.strongswan.getvpn";
const KEY: &str = "correct horse battery staple 0001";

/// Returns the swanctl configuration of a connection to getvpn, whose identity is `our_id`. `local`
/// and `remote` are the authentication settings for charon and its peer.
fn connection(ours: &str, local: &str, remote: &str) -> String {
    format!(
        "connections {{
  getvpn {{
    version = 2
    local_addrs = {THEIRS}
    remote_addrs = {OURS}
    proposals = aes256gcm16-prfsha256-x25519
    childless = force
    mobike = no
    local {{
      id = {CHARON}
      {local}
    }}
    remote {{
      id = {ours}
      {remote}
    }}
  }}
}}
"
    )
}

fn charon_by_key(cable: &Cable, ours: &str, key: &str) -> Charon {
    let secrets =
        format!("secrets {{\n  ike-1 {{\n    id = {ours}\n    secret = \"{key}\"\n  }}\n}}\n");
    let configuration = connection(ours, "auth = psk", "auth = psk") + &secrets;
    Charon::start(cable.theirs(), &configuration, &[]).expect("charon starts")
}

fn charon_by_certificate(cable: &Cable, ours: &str, authority: &Authority, kind: Kind) -> Charon {
    let issued = authority.issue(CHARON, kind);
    let configuration = connection(
        ours,
        "auth = pubkey\n certs = charon.pem",
        "auth = pubkey\n cacerts = ca.pem",
    );
    let files = [
        ("x509/charon.pem", issued.pem()),
        ("private/charon.pem", issued.key_pem()),
        ("x509ca/ca.pem", authority.pem()),
    ];
    let files: Vec<_> = files
        .iter()
        .map(|(name, text)| (*name, text.as_bytes()))
        .collect();
    Charon::start(cable.theirs(), &configuration, &files).expect("charon starts")
}

/// Returns charon's name for the signature scheme that is used with this key type.
fn signature(kind: Kind) -> &'static str {
    match kind {
        Kind::Rsa => "RSA_EMSA_PSS_SHA2_256_SALT_32",
        Kind::EcdsaP256 => "ECDSA_WITH_SHA256_DER",
    }
}

/// Asserts that charon logs successful authentication of both sides with the expected signature
/// scheme.
fn both_signed(charon: &Charon, ours: &str, kind: Kind) {
    for who in [format!("'{ours}'"), format!("'{CHARON}' (myself)")] {
        let line = format!(
            "authentication of {who} with {} successful",
            signature(kind)
        );
        wait_for_log(charon, &line);
    }
}

fn sockets(cable: &Cable) -> [UdpSocket; 2] {
    [cable.socket(500), cable.socket(4500)]
}

/// Waits until charon has logged `text`.
pub(crate) fn wait_for_log(charon: &Charon, text: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !charon.log().contains(text) {
        assert!(
            Instant::now() < deadline,
            "charon did not log {text:?}:\n{}",
            charon.log()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Makes charon initiate an IKE SA with the getvpn responder. Returns the results of
/// `swanctl --initiate` and of the responder.
fn charon_calls(
    cable: &Cable,
    charon: &Charon,
    config: responder::Config,
) -> (
    Result<String, String>,
    Result<Identification, responder::RejectReason>,
) {
    let sockets = sockets(cable);
    let mut server = Responder::new(config, Instant::now(), &mut entropy::fill);
    std::thread::scope(|scope| {
        let call = scope.spawn(|| {
            charon
                .swanctl(&["--initiate", "--ike", "getvpn", "--timeout", "60"])
                .map_err(|error| error.to_string())
        });
        let outcome = run_until(&mut server, &sockets, |event| match event {
            responder::Event::Authenticated {
                identity, remote, ..
            } => {
                assert_eq!(remote.ip(), THEIRS);
                ControlFlow::Break(Ok(identity))
            }
            responder::Event::Rejected { reason, .. } => ControlFlow::Break(Err(reason)),
            other => ControlFlow::Continue(other),
        });
        (call.join().expect("no panic"), outcome)
    })
}

fn charon_is_admitted(cable: &Cable, charon: &Charon, config: responder::Config) {
    let (charon_says, we_say) = charon_calls(cable, charon, config);
    assert_eq!(
        we_say.expect("we admit charon"),
        Identification::fqdn(CHARON)
    );
    let printed = charon_says.expect("swanctl --initiate succeeds");
    assert!(
        printed.contains("initiate completed successfully"),
        "{printed}"
    );
    wait_for_log(
        charon,
        &format!("established between {THEIRS}[{CHARON}]...{OURS}[{SERVER}]"),
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_by_pre_shared_key() {
    let cable = Cable::lay();
    let charon = charon_by_key(&cable, SERVER, KEY);
    let mut config = responder::Config::new(Identification::fqdn(SERVER));
    config.pre_shared_keys = Some(one_key(CHARON, KEY.as_bytes()));
    charon_is_admitted(&cable, &charon, config);
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_with_a_wrong_pre_shared_key_is_refused_by_our_key_server() {
    let cable = Cable::lay();
    let charon = charon_by_key(&cable, SERVER, "another key, just as long as ours");
    let mut config = responder::Config::new(Identification::fqdn(SERVER));
    config.pre_shared_keys = Some(one_key(CHARON, KEY.as_bytes()));
    let (charon_says, we_say) = charon_calls(&cable, &charon, config);
    we_say.expect_err("the key server rejects charon");
    let error = charon_says.expect_err("charon reports the rejection");
    assert!(error.contains("AUTHENTICATION_FAILED"), "{error}");
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_by_certificate() {
    for kind in [Kind::Rsa, Kind::EcdsaP256] {
        let cable = Cable::lay();
        let authority = Authority::new();
        let charon = charon_by_certificate(&cable, SERVER, &authority, kind);
        let mut config = responder::Config::new(Identification::fqdn(SERVER));
        config.certificate = Some(authority.credentials(SERVER, kind));
        charon_is_admitted(&cable, &charon, config);
        both_signed(&charon, SERVER, kind);
    }
}

/// Initiates an IKE SA with charon as a member, and returns charon's authenticated identity.
fn we_call(cable: &Cable, credentials: Credentials) -> Result<Identification, InitiatorError> {
    let sockets = sockets(cable);
    let config = initiator::Config::new(
        Identification::fqdn(MEMBER),
        credentials,
        vec![IdentityPattern::new(IdType::FQDN, CHARON)],
        Purpose::ChildlessAuthentication,
    );
    let [local, remote] = [OURS, THEIRS].map(|address| SocketAddr::new(address, 500));
    let mut member = Initiator::new(config, local, remote, Instant::now(), &mut entropy::fill);
    run_until(&mut member, &sockets, |event| match event {
        initiator::Event::Authenticated { peer } => ControlFlow::Break(Ok(peer)),
        initiator::Event::Failed(error) => ControlFlow::Break(Err(error)),
        other => ControlFlow::Continue(other),
    })
}

fn we_are_admitted(cable: &Cable, charon: &Charon, credentials: Credentials) {
    let peer = we_call(cable, credentials)
        .unwrap_or_else(|error| panic!("not authenticated: {error}\n{}", charon.log()));
    assert_eq!(peer, Identification::fqdn(CHARON));
    wait_for_log(
        charon,
        &format!("established between {THEIRS}[{CHARON}]...{OURS}[{MEMBER}]"),
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_by_pre_shared_key() {
    let cable = Cable::lay();
    let charon = charon_by_key(&cable, MEMBER, KEY);
    we_are_admitted(
        &cable,
        &charon,
        Credentials::PreSharedKey(Secret::from_slice(KEY.as_bytes())),
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_with_a_wrong_pre_shared_key_is_refused_by_charon() {
    let cable = Cable::lay();
    let charon = charon_by_key(&cable, MEMBER, "another key, just as long as ours");
    let error = we_call(
        &cable,
        Credentials::PreSharedKey(Secret::from_slice(KEY.as_bytes())),
    )
    .expect_err("charon rejects the member");
    assert!(
        matches!(error, InitiatorError::RefusedByPeer),
        "{error:?}\n{}",
        charon.log()
    );
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_by_certificate() {
    for kind in [Kind::Rsa, Kind::EcdsaP256] {
        let cable = Cable::lay();
        let authority = Authority::new();
        let charon = charon_by_certificate(&cable, MEMBER, &authority, kind);
        we_are_admitted(
            &cable,
            &charon,
            Credentials::Certificate(authority.credentials(MEMBER, kind)),
        );
        both_signed(&charon, MEMBER, kind);
    }
}
