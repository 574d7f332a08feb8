//! Seeded random bytes and test keys.

use std::sync::LazyLock;

use gikev2::Entropy;
use keyserver_core::secret::SecretBytes;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};

/// Generates an Ed25519 key as PKCS#8 DER (RFC 8410 §7).
pub(crate) fn ed25519_key(entropy: &mut dyn Entropy) -> SecretBytes {
    let mut bytes = hex::decode("302e020100300506032b657004220420").expect("hex");
    let mut seed = [0; 32];
    entropy.fill(&mut seed);
    bytes.extend_from_slice(&seed);
    SecretBytes::new(bytes)
}

/// Returns one of two RSA keys as PKCS#8 DER. The keys are cached because generating them is slow.
pub(crate) fn rsa_key(number: usize) -> SecretBytes {
    static KEYS: LazyLock<[Vec<u8>; 2]> = LazyLock::new(|| {
        let generate = || KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048);
        [generate(), generate()].map(|key| key.expect("a key").serialize_der())
    });
    SecretBytes::new(KEYS[number].clone())
}
