//! Keys and certificates of the simulated hosts.
//!
//! Certificates and RSA-PSS signatures do not depend on the seed. They affect only the content of
//! encrypted IKE messages, not their length or timing.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};

use crds::policy::SignatureAlgorithm;
use gikev2::crypto::TrustAnchors;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::{CertificateCredentials, PreSharedKeys};
use gikev2::wire::Identification;
use gikev2::{Entropy, Secret};
use keyserver_core::secret::SecretBytes;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519,
};
use rsa::pkcs8::EncodePrivateKey;

use super::rng::Rng;

/// A pre-shared key that authenticates any identity. Authorization is left to the group policy.
pub struct WildcardPsk(pub(super) Secret);

impl Default for WildcardPsk {
    fn default() -> Self {
        Self(Secret::from_slice(b"a pre-shared key of the simulation"))
    }
}

impl PreSharedKeys for WildcardPsk {
    fn key(&self, _: &Identification) -> Option<&Secret> {
        Some(&self.0)
    }
}

impl gdoi::responder::PreSharedKeys for WildcardPsk {
    fn key(&self, _: IpAddr) -> Option<&Secret> {
        Some(&self.0)
    }
}

pub(super) fn issue_certificate(name: &str) -> CertificateCredentials {
    static CA: LazyLock<CertifiedIssuer<'_, KeyPair>> = LazyLock::new(|| {
        let (mut params, key) = build_certificate_request("ca");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, key).expect("a CA")
    });
    let (params, key) = build_certificate_request(name);
    CertificateCredentials {
        chain: vec![params.signed_by(&key, &CA).expect("a certificate").der().to_vec()],
        signer: Arc::new(PrivateKey::from_der(key.serialized_der()).expect("a key")),
        trust_anchors: Arc::new(TrustAnchors::new([CA.der().to_vec()]).expect("a trust anchor")),
    }
}

fn build_certificate_request(name: &str) -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::new([name.to_owned()]).expect("a DNS name");
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(1.into());
    (params, KeyPair::generate_for(&PKCS_ED25519).expect("a key"))
}

/// Returns a rekey signing key in PKCS#8 DER format.
pub(super) fn signing_key(algorithm: SignatureAlgorithm, entropy: &mut dyn Entropy) -> SecretBytes {
    /// The DER encoding that precedes an Ed25519 seed (RFC 8410 §7).
    const ED25519_PREFIX: &[u8] =
        b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    static RSA_KEYS: [OnceLock<Vec<u8>>; 2] = [const { OnceLock::new() }; 2];
    let mut seed = [0; 32];
    entropy.fill(&mut seed);
    SecretBytes::new(match algorithm {
        SignatureAlgorithm::Ed25519 => [ED25519_PREFIX, &seed].concat(),
        SignatureAlgorithm::RsaPss3072 => {
            let index = seed[0] % 2;
            let generate = || {
                let key =
                    rsa::PrivateKey::new(&mut Rng::new(index.into(), 0), 3072).expect("a key");
                key.to_pkcs8_der().expect("DER").as_bytes().to_vec()
            };
            RSA_KEYS[usize::from(index)].get_or_init(generate).clone()
        }
    })
}
