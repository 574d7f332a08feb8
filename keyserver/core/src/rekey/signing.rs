//! Loads rekey signing keys from the bytes stored in the replicated state.

use crds_base::policy::SignatureAlgorithm;
use gikev2::crypto::signature::{PrivateKey, SignatureAlgorithm as WireAlgorithm, Signer as _};

use crate::error::PlanError;
use crate::secret::SecretBytes;
use crate::state::signing_key::SigningKey;

/// Converts a policy's signature algorithm to the `gikev2` type.
const fn to_wire_signature_algorithm(algorithm: SignatureAlgorithm) -> WireAlgorithm {
    match algorithm {
        SignatureAlgorithm::RsaPss3072 => WireAlgorithm::RsaPssSha256,
        SignatureAlgorithm::Ed25519 => WireAlgorithm::Ed25519,
    }
}

/// Returns the DER AlgorithmIdentifier for signatures with `algorithm`.
pub fn algorithm_identifier(algorithm: SignatureAlgorithm) -> Vec<u8> {
    to_wire_signature_algorithm(algorithm).algorithm_identifier().to_vec()
}

/// Loads a group's signing key. Fails with [`PlanError::SigningKey`] if the key does not match its
/// declared algorithm.
pub fn load_private_key(key: &SigningKey) -> Result<PrivateKey, PlanError> {
    parse_private_key(&key.private_key, key.algorithm)
}

/// Returns the public key of a PKCS#8 private key as a DER SubjectPublicKeyInfo. Fails with
/// [`PlanError::SigningKey`] if the key cannot sign with `algorithm`.
pub fn derive_public_key(
    private_key: &SecretBytes,
    algorithm: SignatureAlgorithm,
) -> Result<Vec<u8>, PlanError> {
    Ok(parse_private_key(private_key, algorithm)?.public_key_spki().to_vec())
}

fn parse_private_key(
    pkcs8: &SecretBytes,
    algorithm: SignatureAlgorithm,
) -> Result<PrivateKey, PlanError> {
    let key = PrivateKey::from_pkcs8(pkcs8.as_bytes()).ok();
    key.filter(|key| key.algorithm() == to_wire_signature_algorithm(algorithm))
        .ok_or(PlanError::SigningKey)
}
