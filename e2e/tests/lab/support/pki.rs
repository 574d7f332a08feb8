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
pub(crate) enum KeyType {
    Rsa,
    /// An ECDSA key on the P-256 curve.
    EcdsaP256,
}

fn key_pair(key_type: KeyType) -> KeyPair {
    match key_type {
        KeyType::Rsa => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
        KeyType::EcdsaP256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
    }
    .expect("a key pair")
}

fn with_name_and_validity(mut parameters: CertificateParams, name: &str) -> CertificateParams {
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = date_time_ymd(2024, 1, 1);
    parameters.not_after = date_time_ymd(2044, 1, 1);
    parameters
}

pub(crate) struct TestCa(CertifiedIssuer<'static, KeyPair>);

/// An issued certificate and its private key.
pub(crate) struct IssuedCertificate {
    key: KeyPair,
    certificate: rcgen::Certificate,
}

impl TestCa {
    pub(crate) fn new() -> Self {
        let name = "authority of the interoperability tests";
        let mut parameters =
            with_name_and_validity(CertificateParams::new(Vec::new()).expect("parameters"), name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(
            CertifiedIssuer::self_signed(parameters, key_pair(KeyType::EcdsaP256))
                .expect("a certificate"),
        )
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate with `name` as its subject alternative name.
    pub(crate) fn issue(&self, name: &str, key_type: KeyType) -> IssuedCertificate {
        self.issue_inner(name, key_type, None)
    }

    /// Issues a certificate for `name` that expires `lifetime` from now.
    pub(crate) fn issue_with_lifetime(
        &self,
        name: &str,
        key_type: KeyType,
        lifetime: Duration,
    ) -> IssuedCertificate {
        self.issue_inner(name, key_type, Some(lifetime))
    }

    fn issue_inner(
        &self,
        name: &str,
        key_type: KeyType,
        lifetime: Option<Duration>,
    ) -> IssuedCertificate {
        let key = key_pair(key_type);
        let mut parameters = with_name_and_validity(
            CertificateParams::new(vec![name.to_owned()]).expect("parameters"),
            name,
        );
        if let Some(lifetime) = lifetime {
            let now = UNIX_EPOCH.elapsed().expect("a clock");
            parameters.not_after = date_time_ymd(1970, 1, 1) + now + lifetime;
        }
        let certificate = parameters.signed_by(&key, &self.0).expect("a certificate");
        IssuedCertificate { key, certificate }
    }

    /// Issues G-IKEv2 certificate credentials for the identity `name`.
    pub(crate) fn credentials(&self, name: &str, key_type: KeyType) -> CertificateCredentials {
        self.build_credentials(&self.issue(name, key_type))
    }

    /// Issues GDOI phase 1 credentials with an RSA certificate for the identity `name`.
    pub(crate) fn credentials_for_gdoi(&self, name: &str) -> gdoi::phase1::Credentials {
        let issued = self.issue(name, KeyType::Rsa);
        let identity = gikev2::wire::Identification::from_fqdn(name);
        let credentials = self.build_credentials(&issued);
        let key = issued.key.serialized_der();
        gdoi::phase1::Credentials::new(identity, &credentials, key).expect("an RSA key")
    }

    fn build_credentials(&self, issued: &IssuedCertificate) -> CertificateCredentials {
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

impl IssuedCertificate {
    pub(crate) fn pem(&self) -> String {
        self.certificate.pem()
    }

    pub(crate) fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }
}
