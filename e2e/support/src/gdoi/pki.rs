//! A test CA and phase 1 certificates, generated independently with `rcgen`.

use std::sync::Arc;

use gdoi::phase1::Credentials;
use gikev2::crypto::TrustAnchors;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::CertificateCredentials;
use gikev2::wire::Identification;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_RSA_SHA256,
    RsaKeySize, date_time_ymd,
};

/// 2026-07-01 00:00 UTC as Unix time in seconds.
pub const NOW: u64 = 1_782_864_000;

pub fn rsa_key() -> KeyPair {
    KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).expect("a key pair")
}

pub struct TestCa(pub CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    pub fn new(name: &str) -> Self {
        let mut parameters = CertificateParams::new(Vec::new()).expect("parameters");
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key pair");
        Self(CertifiedIssuer::self_signed(parameters, key).expect("a certificate"))
    }

    /// Issues a certificate for `key` and a host name or IP address. It expires `seconds` after
    /// [`NOW`].
    pub fn issue(&self, name: &str, key: &KeyPair, seconds: u64) -> rcgen::Certificate {
        let mut parameters = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        parameters.distinguished_name = rcgen::DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.not_after =
            date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(NOW + seconds);
        parameters.signed_by(key, &self.0).expect("a certificate")
    }

    /// Creates credentials that trust this CA, claim `identity`, present `certificate` and sign
    /// with `key`.
    pub fn custom_credentials(
        &self,
        identity: Identification,
        certificate: &rcgen::Certificate,
        key: &KeyPair,
    ) -> Credentials {
        let key = key.serialized_der();
        let anchors = TrustAnchors::new([self.0.der().to_vec()]).expect("a CA certificate");
        let credentials = CertificateCredentials {
            chain: vec![certificate.der().to_vec()],
            signer: Arc::new(PrivateKey::from_pkcs8(key).expect("a key")),
            trust_anchors: Arc::new(anchors),
        };
        Credentials::new(identity, &credentials, key).expect("an RSA key")
    }

    /// Issues credentials for `name` that expire `seconds` after [`NOW`].
    pub fn credentials(&self, name: &str, seconds: u64) -> Credentials {
        let key = rsa_key();
        let identity = name.parse();
        let identity = identity
            .map_or_else(|_| Identification::from_fqdn(name), Identification::from_ip_address);
        self.custom_credentials(identity, &self.issue(name, &key, seconds), &key)
    }
}
