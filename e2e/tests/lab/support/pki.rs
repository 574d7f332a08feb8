//! A test CA and certificates, generated with the third-party `rcgen` crate.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use gikev2::crypto::certificate::TrustAnchors;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::CertificateCredentials;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256, RsaKeySize, date_time_ymd,
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Rsa,
    /// An ECDSA key on the P-256 curve.
    EcdsaP256,
}

fn key_pair(kind: Kind) -> KeyPair {
    match kind {
        Kind::Rsa => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
        Kind::EcdsaP256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
    }
    .expect("a key pair")
}

fn valid(mut parameters: CertificateParams, name: &str) -> CertificateParams {
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = date_time_ymd(2024, 1, 1);
    parameters.not_after = date_time_ymd(2044, 1, 1);
    parameters
}

pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

/// An issued certificate and its private key.
pub(crate) struct Issued {
    key: KeyPair,
    certificate: rcgen::Certificate,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let name = "authority of the interoperability tests";
        let mut parameters = valid(
            CertificateParams::new(Vec::new()).expect("parameters"),
            name,
        );
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(
            CertifiedIssuer::self_signed(parameters, key_pair(Kind::EcdsaP256))
                .expect("a certificate"),
        )
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate with `name` as its subject alternative name.
    pub(crate) fn issue(&self, name: &str, kind: Kind) -> Issued {
        self.issue_with(name, kind, None)
    }

    /// Issues a certificate for `name` that expires `lifetime` from now.
    pub(crate) fn issue_for(&self, name: &str, kind: Kind, life: Duration) -> Issued {
        self.issue_with(name, kind, Some(life))
    }

    fn issue_with(&self, name: &str, kind: Kind, life: Option<Duration>) -> Issued {
        let key = key_pair(kind);
        let mut parameters = valid(
            CertificateParams::new(vec![name.to_owned()]).expect("parameters"),
            name,
        );
        if let Some(life) = life {
            let now = UNIX_EPOCH.elapsed().expect("a clock");
            parameters.not_after = date_time_ymd(1970, 1, 1) + now + life;
        }
        let certificate = parameters.signed_by(&key, &self.0).expect("a certificate");
        Issued { key, certificate }
    }

    /// Issues G-IKEv2 certificate credentials for the identity `name`.
    pub(crate) fn credentials(&self, name: &str, kind: Kind) -> CertificateCredentials {
        self.credentials_of(&self.issue(name, kind))
    }

    /// Issues GDOI phase 1 credentials with an RSA certificate for the identity `name`.
    pub(crate) fn credentials_for_gdoi(&self, name: &str) -> gdoi::phase1::Credentials {
        let issued = self.issue(name, Kind::Rsa);
        let identity = gikev2::wire::Identification::fqdn(name);
        let (own, key) = (self.credentials_of(&issued), issued.key.serialized_der());
        gdoi::phase1::Credentials::new(identity, &own, key).expect("an RSA key")
    }

    fn credentials_of(&self, issued: &Issued) -> CertificateCredentials {
        CertificateCredentials {
            chain: vec![issued.certificate.der().to_vec()],
            signer: Arc::new(
                PrivateKey::from_pkcs8(issued.key.serialized_der()).expect("a key we can use"),
            ),
            trust_anchors: Arc::new(
                TrustAnchors::new([self.0.der().to_vec()]).expect("a valid CA certificate"),
            ),
        }
    }
}

impl Issued {
    pub(crate) fn pem(&self) -> String {
        self.certificate.pem()
    }

    pub(crate) fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }
}
