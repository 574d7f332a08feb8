//! Authorisation checks for members with a certificate. Simulated members use a pre-shared key, so
//! these helpers call the authorisation logic directly.

use std::net::SocketAddr;

use gikev2::Secret;
use gikev2::crypto::{PeerCertificate, TrustAnchors};
use gikev2::exchange::proposal::IkeProposal;
use gikev2::responder::RegistrationRequest;
use gikev2::wire::Identification;
use keyserver_core::audit::RefusalCause;
use keyserver_core::identity::MemberIdentity;
use keyserver_core::registration::authorise;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::{GROUP_ID, UNIX_MS, World, server_address};

/// The name from its certificate that a member uses as its IKE identity.
#[derive(Clone, Copy)]
pub(crate) enum Name {
    Host,
    Subject,
}

/// Issues a certificate with `name` as both its DNS name and its common name.
fn certificate(name: &str) -> PeerCertificate {
    let mut authority = CertificateParams::new(Vec::new()).expect("parameters");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key pair");
    let authority = CertifiedIssuer::self_signed(authority, key).expect("a CA certificate");
    let mut own = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
    own.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().expect("a key pair");
    let own = own.signed_by(&key, &authority).expect("a certificate");
    let anchors = TrustAnchors::new([authority.der().to_vec()]).expect("valid trust anchors");
    let own: &[u8] = own.der();
    anchors.verify(&[own], UNIX_MS / 1_000).expect("valid")
}

impl World {
    /// Checks whether member `number` may join when it authenticates with a certificate.
    pub(crate) fn decides(&mut self, number: u8, by: Name) -> Result<(), RefusalCause> {
        let host = format!("m-{number}.member.getvpn");
        let certificate = certificate(&host);
        let name = match by {
            Name::Host => Identification::fqdn(&host),
            Name::Subject => Identification::distinguished_name(certificate.subject_der()),
        };
        let identity = MemberIdentity::new(&name, Some(certificate.subject()));
        let request = RegistrationRequest {
            identity: name,
            certificate: Some(certificate),
            group: Identification::group(GROUP_ID),
            capabilities: None,
            sender_ids: Some(1),
            proposal: IkeProposal::DEFAULT[0],
            local: server_address(0),
            remote: SocketAddr::from(([10, 1, number, 2], 848)),
            behind_nat: false,
            fragmentation: true,
            private_extensions: true,
            acknowledges: true,
            used_traffic_keys: Vec::new(),
            acknowledgement_key: Secret::new(vec![7; 32]),
            initial: true,
        };
        let group = self.primary().state().group(GROUP_ID).expect("the group");
        authorise(group, &identity, &request)
    }
}
