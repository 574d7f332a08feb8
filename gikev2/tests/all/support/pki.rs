//! Test CAs and certificates, generated independently with `rcgen`.

use std::sync::Arc;

use gikev2::crypto::certificate::TrustAnchors;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::CertificateCredentials;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256, RsaKeySize,
    date_time_ymd,
};

/// Key algorithm of a test certificate or signer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyType {
    RsaPss,
    EcdsaP256,
    EcdsaP384,
    Ed25519,
}

fn key_pair(key_type: KeyType) -> KeyPair {
    match key_type {
        KeyType::RsaPss => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
        KeyType::EcdsaP256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        KeyType::EcdsaP384 => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
        KeyType::Ed25519 => KeyPair::generate_for(&PKCS_ED25519),
    }
    .expect("a key pair")
}

/// Generates a private key of the given type.
pub(crate) fn private_key(key_type: KeyType) -> PrivateKey {
    PrivateKey::from_pkcs8(key_pair(key_type).serialized_der()).expect("a key we can use")
}

/// Start and end year of a certificate that is valid during the tests.
pub(crate) const VALID_YEARS: (i32, i32) = (2025, 2030);
pub(crate) const EXPIRED_YEARS: (i32, i32) = (2020, 2024);

/// A certificate authority.
pub(crate) struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(VALID_YEARS.0, 1, 1);
        params.not_after = date_time_ymd(VALID_YEARS.1, 1, 1);
        Self(
            CertifiedIssuer::self_signed(params, key_pair(KeyType::EcdsaP256))
                .expect("a certificate"),
        )
    }

    pub(crate) fn anchors(&self) -> Arc<TrustAnchors> {
        Arc::new(TrustAnchors::new([self.0.der().to_vec()]).expect("a CA certificate"))
    }

    /// Issues credentials for `name` that trust `trust_anchors`.
    pub(crate) fn issue(
        &self,
        name: &str,
        key_type: KeyType,
        years: (i32, i32),
        trust_anchors: Arc<TrustAnchors>,
    ) -> CertificateCredentials {
        let key = key_pair(key_type);
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = date_time_ymd(years.0, 1, 1);
        params.not_after = date_time_ymd(years.1, 1, 1);
        let certificate = params.signed_by(&key, &self.0).expect("a certificate");
        let signer = PrivateKey::from_pkcs8(key.serialized_der()).expect("a key we can use");
        CertificateCredentials {
            chain: vec![certificate.der().to_vec()],
            signer: Arc::new(signer),
            trust_anchors,
        }
    }
}
