//! Tests GDOI phase 1 (IKEv1) against stock strongSwan, in both directions.
//!
//! Covers main mode with pre-shared keys and certificates, NAT traversal, dead peer detection and
//! SA deletion. strongSwan does not implement GDOI, so it rejects the registration that follows.

use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::time::Instant;

use e2e::strongswan::Charon;
use gdoi::initiator::{self, Initiator};
use gdoi::phase1::Credentials;
use gdoi::responder::{self, PreSharedKeys, Responder};
use gdoi::wire::NotifyType;
use gikev2::Secret;
use gikev2::wire::Identification;
use runtime::entropy;

use crate::interop_strongswan::wait_for_log;
use crate::support::endpoint::{run_until, unix_time};
use crate::support::namespaces::{Cable, INSIDE, OURS, THEIRS};
use crate::support::pki::{Authority, Kind};

/// The notification with which charon rejects GDOI payloads (RFC 2408 §3.14.1).
const INVALID_PAYLOAD_TYPE: NotifyType = NotifyType(1);
const KEY: &str = "correct horse battery staple 0001";
/// The DNS name in getvpn's certificate.
const OUR_NAME: &str = "ours.getvpn";
const CHARON: &str = "charon.strongswan.getvpn";

struct OneKey(Secret);

impl PreSharedKeys for OneKey {
    fn key(&self, address: IpAddr) -> Option<&Secret> {
        (address == THEIRS).then_some(&self.0)
    }
}

fn key() -> Secret {
    Secret::from_slice(KEY.as_bytes())
}

/// A strongSwan charon daemon at the remote end of a veth link.
struct Peer {
    charon: Charon,
    cable: Cable,
    /// getvpn's certificate credentials, if both sides authenticate with certificates.
    certificate: Option<Credentials>,
    /// The public address of the side that is behind a NAT, if any.
    translated: Option<IpAddr>,
}

impl Peer {
    fn start(certificates: bool, translated: Option<IpAddr>) -> Self {
        let cable = Cable::lay();
        translated.inspect(|end| cable.translate(*end));
        let own = if translated == Some(THEIRS) {
            INSIDE
        } else {
            THEIRS
        };
        let (local, remote) = if certificates {
            (
                format!("auth = pubkey\n id = {CHARON}\n certs = charon.pem"),
                format!("auth = pubkey\n id = {OUR_NAME}\n cacerts = ca.pem"),
            )
        } else {
            ("auth = psk".to_owned(), "auth = psk".to_owned())
        };
        let configuration = format!(
            "connections {{
  getvpn {{
    version = 1
    local_addrs = {own}
    remote_addrs = {OURS}
    proposals = aes256-sha256-modp2048
    dpd_delay = 1s
    local {{
      {local}
    }}
    remote {{
      {remote}
    }}
  }}
}}
secrets {{
  ike-1 {{
    secret = \"{KEY}\"
  }}
}}
"
        );
        let authority = Authority::new();
        let issued = authority.issue(CHARON, Kind::Rsa);
        let (certificate, key, trusted) = (issued.pem(), issued.key_pem(), authority.pem());
        let files = [
            ("x509/charon.pem", certificate.as_bytes()),
            ("private/charon.pem", key.as_bytes()),
            ("x509ca/ca.pem", trusted.as_bytes()),
        ];
        Self {
            charon: Charon::start(cable.theirs(), &configuration, &files).expect("charon starts"),
            cable,
            certificate: certificates.then(|| authority.credentials_for_gdoi(OUR_NAME)),
            translated,
        }
    }

    /// Asserts that charon's log shows an established SA, correct NAT detection and a DPD
    /// acknowledgement from getvpn.
    fn assert_was_content(&self) {
        let ours = match (&self.certificate, self.translated) {
            (Some(_), _) => OUR_NAME.to_owned(),
            (None, Some(OURS)) => INSIDE.to_string(),
            (None, _) => OURS.to_string(),
        };
        wait_for_log(&self.charon, "established between");
        wait_for_log(&self.charon, "N(DPD_ACK)");
        let log = self.charon.log();
        assert!(log.contains(&format!("...{OURS}[{ours}]")), "{log}");
        assert!(log.contains("received NAT-T (RFC 3947) vendor ID"), "{log}");
        for (end, words) in [
            (THEIRS, "local host is behind NAT"),
            (OURS, "remote host is behind NAT"),
        ] {
            assert_eq!(log.contains(words), self.translated == Some(end), "{log}");
        }
    }

    /// Makes charon establish and then delete an SA with the getvpn responder. Returns the identity
    /// that charon authenticated as.
    fn authenticates_to_our_key_server(&self) -> Identification {
        let mut config = responder::Config::new(Box::new(OneKey(key())));
        config.certificate = self.certificate.clone();
        let mut server = Responder::new(config);
        server.set_unix_time(unix_time());
        let sockets = [500, 4500].map(|port| self.cable.socket(port));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let initiate = ["--initiate", "--ike", "getvpn", "--timeout", "60"];
                self.charon
                    .swanctl(&initiate)
                    .expect("swanctl --initiate succeeds");
                self.assert_was_content();
                let terminate = ["--terminate", "--ike", "getvpn", "--timeout", "60"];
                self.charon
                    .swanctl(&terminate)
                    .expect("swanctl --terminate succeeds");
            });
            run_until(&mut server, &sockets, |event| match event {
                responder::Event::Closed { identity, .. } => ControlFlow::Break(identity),
                other => ControlFlow::Continue(other),
            })
        })
    }

    fn authenticates_our_member(&self) {
        let mut config = initiator::Config::new(key(), Identification::group(1));
        config.retransmission.repetitions = 4;
        config.nat_traversal_port = Some(4500);
        config.certificate = self.certificate.clone();
        config.unix_time = unix_time();
        config.key_server_identities = vec![Identification::fqdn(CHARON)];
        let behind_nat = self.translated == Some(OURS);
        let own = if behind_nat { INSIDE } else { OURS };
        let [local, remote] = [own, THEIRS].map(|address| SocketAddr::new(address, 500));
        let mut member = Initiator::new(config, local, remote, Instant::now(), &mut entropy::fill);
        let sockets = [500, 4500].map(|port| self.cable.socket_at(own, port));
        let refusal = run_until(&mut member, &sockets, |event| match event {
            initiator::Event::Refused(refusal) => ControlFlow::Break(refusal),
            other => ControlFlow::Continue(other),
        });
        assert_eq!(refusal, INVALID_PAYLOAD_TYPE);
        assert_eq!(member.is_behind_nat(), behind_nat);
        assert_eq!(member.addresses().1.port() == 4500, behind_nat);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                self.assert_was_content();
                let ended = self.charon.swanctl(&["--terminate", "--ike", "getvpn"]);
                ended.expect("swanctl --terminate succeeds");
            });
            run_until(&mut member, &sockets, |event| match event {
                initiator::Event::Deleted => ControlFlow::Break(()),
                other => ControlFlow::Continue(other),
            });
        });
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_in_main_mode() {
    for translated in [None, Some(THEIRS)] {
        let peer = Peer::start(false, translated);
        let identity = peer.authenticates_to_our_key_server();
        assert_eq!(identity, Identification::address(THEIRS));
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_by_certificate() {
    for translated in [None, Some(THEIRS)] {
        let peer = Peer::start(true, translated);
        let identity = peer.authenticates_to_our_key_server();
        assert_eq!(identity, Identification::fqdn(CHARON));
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_in_main_mode() {
    for translated in [None, Some(OURS)] {
        let peer = Peer::start(false, translated);
        peer.authenticates_our_member();
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_by_certificate() {
    for translated in [None, Some(OURS)] {
        let peer = Peer::start(true, translated);
        peer.authenticates_our_member();
    }
}
