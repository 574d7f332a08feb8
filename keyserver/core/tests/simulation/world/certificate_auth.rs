//! Authorisation checks for members with a certificate. Simulated members use a pre-shared key, so
//! these helpers call the authorisation logic directly.

use std::net::SocketAddr;

use gikev2::Secret;
use gikev2::crypto::{PeerCertificate, TrustAnchors};
use gikev2::exchange::proposal::IkeProposal;
use gikev2::responder::RegistrationRequest;
use gikev2::wire::Identification;
use keyserver_core::audit::RejectionCause;
use keyserver_core::identity::MemberIdentity;
use keyserver_core::registration::authorise_gikev2;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::{GROUP_ID, START_UNIX_MS, World, server_address};

/// The name from its certificate that a member uses as its IKE identity.
#[derive(Clone, Copy)]
pub(crate) enum CertificateName {
    Host,
    Subject,
}

/// Issues a certificate with `name` as both its DNS name and its common name.
fn issue_certificate(name: &str) -> PeerCertificate {
    let mut ca = CertificateParams::new(Vec::new()).expect("parameters");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key pair");
    let ca = CertifiedIssuer::self_signed(ca, key).expect("a CA certificate");
    let mut leaf = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
    leaf.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().expect("a key pair");
    let leaf = leaf.signed_by(&key, &ca).expect("a certificate");
    let anchors = TrustAnchors::new([ca.der().to_vec()]).expect("valid trust anchors");
    let leaf: &[u8] = leaf.der();
    anchors.verify_chain(&[leaf], START_UNIX_MS / 1_000).expect("valid")
}

impl World {
    /// Checks whether member `number` may join when it authenticates with a certificate.
    pub(crate) fn authorise_with_certificate(
        &mut self,
        number: u8,
        name_kind: CertificateName,
    ) -> Result<(), RejectionCause> {
        let host = format!("m-{number}.member.getvpn");
        let certificate = issue_certificate(&host);
        let name = match name_kind {
            CertificateName::Host => Identification::from_fqdn(&host),
            CertificateName::Subject => {
                Identification::from_distinguished_name(certificate.subject_der())
            }
        };
        let identity = MemberIdentity::new(&name, Some(certificate.subject()));
        let request = RegistrationRequest {
            identity: name,
            certificate: Some(certificate),
            group: Identification::from_group_id(GROUP_ID),
            capabilities: None,
            sender_ids: Some(1),
            proposal: IkeProposal::DEFAULT[0],
            local: server_address(0),
            remote: SocketAddr::from(([10, 1, number, 2], 848)),
            behind_nat: false,
            fragmentation: true,
            private_extensions: true,
            supports_rekey_acks: true,
            used_traffic_keys: Vec::new(),
            acknowledgement_key: Secret::new(vec![7; 32]),
            is_initial: true,
        };
        let group = self.primary().state().group(GROUP_ID).expect("the group");
        authorise_gikev2(group, &identity, &request)
    }
}
