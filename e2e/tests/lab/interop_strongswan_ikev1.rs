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
use crate::support::namespaces::{OUR_ADDRESS, PEER_ADDRESS, PRIVATE_ADDRESS, VethLink};
use crate::support::pki::{KeyType, TestCa};

/// The notification with which charon rejects GDOI payloads (RFC 2408 §3.14.1).
const INVALID_PAYLOAD_TYPE: NotifyType = NotifyType(1);
const PRE_SHARED_KEY: &str = "correct horse battery staple 0001";
/// The DNS name in getvpn's certificate.
const OUR_FQDN: &str = "ours.getvpn";
const CHARON_FQDN: &str = "charon.strongswan.getvpn";

struct SinglePreSharedKey(Secret);

impl PreSharedKeys for SinglePreSharedKey {
    fn key(&self, address: IpAddr) -> Option<&Secret> {
        (address == PEER_ADDRESS).then_some(&self.0)
    }
}

fn pre_shared_key() -> Secret {
    Secret::from_slice(PRE_SHARED_KEY.as_bytes())
}

/// A strongSwan charon daemon at the remote end of a veth link.
struct CharonPeer {
    charon: Charon,
    link: VethLink,
    /// getvpn's certificate credentials, if both sides authenticate with certificates.
    certificate: Option<Credentials>,
    /// The public address of the side that is behind a NAT, if any.
    nat_address: Option<IpAddr>,
}

impl CharonPeer {
    fn start(certificates: bool, nat_address: Option<IpAddr>) -> Self {
        let link = VethLink::create();
        nat_address.inspect(|side| link.enable_nat(*side));
        let local_address =
            if nat_address == Some(PEER_ADDRESS) { PRIVATE_ADDRESS } else { PEER_ADDRESS };
        let (local, remote) = if certificates {
            (
                format!("auth = pubkey\n id = {CHARON_FQDN}\n certs = charon.pem"),
                format!("auth = pubkey\n id = {OUR_FQDN}\n cacerts = ca.pem"),
            )
        } else {
            ("auth = psk".to_owned(), "auth = psk".to_owned())
        };
        let configuration = format!(
            "connections {{
  getvpn {{
    version = 1
    local_addrs = {local_address}
    remote_addrs = {OUR_ADDRESS}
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
    secret = \"{PRE_SHARED_KEY}\"
  }}
}}
"
        );
        let ca = TestCa::new();
        let issued = ca.issue(CHARON_FQDN, KeyType::Rsa);
        let certificate = issued.pem();
        let key = issued.key_pem();
        let ca_pem = ca.pem();
        let files = [
            ("x509/charon.pem", certificate.as_bytes()),
            ("private/charon.pem", key.as_bytes()),
            ("x509ca/ca.pem", ca_pem.as_bytes()),
        ];
        Self {
            charon: Charon::start(link.peer_netns(), &configuration, &files)
                .expect("charon starts"),
            link,
            certificate: certificates.then(|| ca.credentials_for_gdoi(OUR_FQDN)),
            nat_address,
        }
    }

    /// Asserts that charon's log shows an established SA, correct NAT detection and a DPD
    /// acknowledgement from getvpn.
    fn assert_established(&self) {
        let our_id = match (&self.certificate, self.nat_address) {
            (Some(_), _) => OUR_FQDN.to_owned(),
            (None, Some(OUR_ADDRESS)) => PRIVATE_ADDRESS.to_string(),
            (None, _) => OUR_ADDRESS.to_string(),
        };
        wait_for_log(&self.charon, "established between");
        wait_for_log(&self.charon, "N(DPD_ACK)");
        let log = self.charon.log();
        assert!(log.contains(&format!("...{OUR_ADDRESS}[{our_id}]")), "{log}");
        assert!(log.contains("received NAT-T (RFC 3947) vendor ID"), "{log}");
        for (side, log_line) in
            [(PEER_ADDRESS, "local host is behind NAT"), (OUR_ADDRESS, "remote host is behind NAT")]
        {
            assert_eq!(log.contains(log_line), self.nat_address == Some(side), "{log}");
        }
    }

    /// Makes charon establish and then delete an SA with the getvpn responder. Returns the identity
    /// that charon authenticated as.
    fn run_as_initiator(&self) -> Identification {
        let mut config = responder::Config::new(Box::new(SinglePreSharedKey(pre_shared_key())));
        config.certificate = self.certificate.clone();
        let mut server = Responder::new(config);
        server.set_unix_time(unix_time());
        let sockets = [500, 4500].map(|port| self.link.bind(port));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let initiate = ["--initiate", "--ike", "getvpn", "--timeout", "60"];
                self.charon.swanctl(&initiate).expect("swanctl --initiate succeeds");
                self.assert_established();
                let terminate = ["--terminate", "--ike", "getvpn", "--timeout", "60"];
                self.charon.swanctl(&terminate).expect("swanctl --terminate succeeds");
            });
            run_until(&mut server, &sockets, |event| match event {
                responder::Event::Closed { identity, .. } => ControlFlow::Break(identity),
                other => ControlFlow::Continue(other),
            })
        })
    }

    fn run_as_responder(&self) {
        let mut config = initiator::Config::new(pre_shared_key(), Identification::from_group_id(1));
        config.retransmission.max_retransmissions = 4;
        config.nat_traversal_port = Some(4500);
        config.certificate = self.certificate.clone();
        config.unix_time = unix_time();
        config.key_server_identities = vec![Identification::from_fqdn(CHARON_FQDN)];
        let behind_nat = self.nat_address == Some(OUR_ADDRESS);
        let local_address = if behind_nat { PRIVATE_ADDRESS } else { OUR_ADDRESS };
        let [local, remote] =
            [local_address, PEER_ADDRESS].map(|address| SocketAddr::new(address, 500));
        let mut member = Initiator::new(config, local, remote, Instant::now(), &mut entropy::fill);
        let sockets = [500, 4500].map(|port| self.link.bind_to(local_address, port));
        let rejection = run_until(&mut member, &sockets, |event| match event {
            initiator::Event::Rejected(rejection) => ControlFlow::Break(rejection),
            other => ControlFlow::Continue(other),
        });
        assert_eq!(rejection, INVALID_PAYLOAD_TYPE);
        assert_eq!(member.is_behind_nat(), behind_nat);
        assert_eq!(member.socket_addresses().1.port() == 4500, behind_nat);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                self.assert_established();
                let terminated = self.charon.swanctl(&["--terminate", "--ike", "getvpn"]);
                terminated.expect("swanctl --terminate succeeds");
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
    for nat_address in [None, Some(PEER_ADDRESS)] {
        let peer = CharonPeer::start(false, nat_address);
        let identity = peer.run_as_initiator();
        assert_eq!(identity, Identification::from_ip_address(PEER_ADDRESS));
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn charon_authenticates_to_our_key_server_by_certificate() {
    for nat_address in [None, Some(PEER_ADDRESS)] {
        let peer = CharonPeer::start(true, nat_address);
        let identity = peer.run_as_initiator();
        assert_eq!(identity, Identification::from_fqdn(CHARON_FQDN));
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_in_main_mode() {
    for nat_address in [None, Some(OUR_ADDRESS)] {
        let peer = CharonPeer::start(false, nat_address);
        peer.run_as_responder();
    }
}

#[test]
#[ignore = "needs root and strongSwan"]
fn our_member_authenticates_to_charon_by_certificate() {
    for nat_address in [None, Some(OUR_ADDRESS)] {
        let peer = CharonPeer::start(true, nat_address);
        peer.run_as_responder();
    }
}
