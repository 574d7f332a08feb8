//! Key exchange methods (RFC 5903, RFC 8031, FIPS 203).
//!
//! Private values are generated from the caller's entropy source. Public values that have the wrong
//! length or are degenerate are rejected (RFC 6989).

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey};
use ml_kem::kem::Decapsulate;
use ml_kem::ml_kem_768;
use ml_kem::{KeyExport, Seed};
use zeroize::Zeroizing;

use crate::Entropy;
use crate::wire::registry::KeyExchangeMethod;

use super::secret::Secret;

/// Length of an ML-KEM-768 encapsulation key in bytes.
const ML_KEM_ENCAPSULATION_KEY_LENGTH: usize = 1184;
/// Length of an ML-KEM-768 ciphertext in bytes.
const ML_KEM_CIPHERTEXT_LENGTH: usize = 1088;
/// Maximum number of attempts to generate a valid private scalar. Each attempt fails with
/// probability below 2^-32.
const MAX_KEYGEN_ATTEMPTS: usize = 16;

/// A key exchange error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyExchangeError {
    /// The key exchange method is not supported.
    #[error("key exchange method {0} is not supported")]
    Unsupported(KeyExchangeMethod),
    /// The peer's public value has the wrong length for the method.
    #[error("invalid {method} public value length: expected {expected} bytes, found {found}")]
    Length {
        /// The key exchange method.
        method: KeyExchangeMethod,
        /// Expected length in bytes.
        expected: usize,
        /// Received length in bytes.
        found: usize,
    },
    /// The peer's public value is not on the curve, has small order, or fails the FIPS 203 check.
    #[error("invalid public value for key exchange method {0}")]
    InvalidPublicValue(KeyExchangeMethod),
    /// The random source did not produce a valid private key.
    #[error("failed to generate a valid private key for key exchange method {0}")]
    Entropy(KeyExchangeMethod),
}

/// Parameters of a supported elliptic curve.
#[derive(Clone, Copy)]
struct Curve {
    method: KeyExchangeMethod,
    algorithm: &'static agreement::Algorithm,
    /// Length of the private key in bytes.
    private_length: usize,
    /// Length in bytes of the public value in the KE payload.
    public_length: usize,
    /// Whether aws-lc-rs encodes this curve's public keys with a leading 0x04 (uncompressed point).
    /// The KE payload omits that byte (RFC 5903 §7).
    has_point_prefix: bool,
}

impl Curve {
    fn for_method(method: KeyExchangeMethod) -> Option<Self> {
        let (algorithm, private_length, public_length, has_point_prefix) = match method {
            KeyExchangeMethod::CURVE25519 => (&agreement::X25519, 32, 32, false),
            KeyExchangeMethod::ECP_256 => (&agreement::ECDH_P256, 32, 64, true),
            KeyExchangeMethod::ECP_384 => (&agreement::ECDH_P384, 48, 96, true),
            _ => return None,
        };
        Some(Self { method, algorithm, private_length, public_length, has_point_prefix })
    }

    /// Generates a random private key. Retries if the scalar is zero or not below the curve order.
    fn generate_private_key(
        self,
        entropy: &mut dyn Entropy,
    ) -> Result<PrivateKey, KeyExchangeError> {
        let mut bytes = Zeroizing::new(vec![0; self.private_length]);
        for _ in 0..MAX_KEYGEN_ATTEMPTS {
            entropy.fill(&mut bytes);
            if let Ok(key) = PrivateKey::from_private_key(self.algorithm, &bytes) {
                return Ok(key);
            }
        }
        Err(KeyExchangeError::Entropy(self.method))
    }

    fn public_value(self, key: &PrivateKey) -> Result<Vec<u8>, KeyExchangeError> {
        let public =
            key.compute_public_key().map_err(|_| KeyExchangeError::Entropy(self.method))?;
        let prefix = usize::from(self.has_point_prefix);
        Ok(public.as_ref().get(prefix..).unwrap_or_default().to_vec())
    }

    /// Computes the ECDH shared secret. For NIST curves, the secret is the x coordinate of the
    /// shared point (RFC 5903 §7).
    fn compute_shared_secret(
        self,
        key: &PrivateKey,
        peer: &[u8],
    ) -> Result<Secret, KeyExchangeError> {
        check_public_value_length(self.method, self.public_length, peer)?;
        let prefix: &[u8] = if self.has_point_prefix { &[4] } else { &[] };
        let invalid = KeyExchangeError::InvalidPublicValue(self.method);
        let peer = UnparsedPublicKey::new(self.algorithm, [prefix, peer].concat());
        agreement::agree(key, peer, invalid, |secret| {
            // Reject an all-zero shared secret, which means that the peer sent a small-order point
            // (RFC 8031 §3.2).
            if secret.iter().all(|byte| *byte == 0) {
                return Err(invalid);
            }
            Ok(Secret::from_slice(secret))
        })
    }
}

fn check_public_value_length(
    method: KeyExchangeMethod,
    expected: usize,
    value: &[u8],
) -> Result<(), KeyExchangeError> {
    if value.len() == expected {
        return Ok(());
    }
    Err(KeyExchangeError::Length { method, expected, found: value.len() })
}

/// Returns whether the key exchange method is supported.
pub fn is_supported(method: KeyExchangeMethod) -> bool {
    method == KeyExchangeMethod::ML_KEM_768 || Curve::for_method(method).is_some()
}

/// The initiator's state in a key exchange while it waits for the responder's public value.
pub struct PendingKeyExchange {
    method: KeyExchangeMethod,
    public: Vec<u8>,
    private: EphemeralKey,
}

enum EphemeralKey {
    Curve(Curve, PrivateKey),
    MlKem768(Box<ml_kem_768::DecapsulationKey>),
}

impl PendingKeyExchange {
    /// Generates an ephemeral key pair.
    ///
    /// # Errors
    /// [`KeyExchangeError::Unsupported`], [`KeyExchangeError::Entropy`].
    pub fn new(
        method: KeyExchangeMethod,
        entropy: &mut dyn Entropy,
    ) -> Result<Self, KeyExchangeError> {
        if method == KeyExchangeMethod::ML_KEM_768 {
            let mut seed = Zeroizing::new([0; 64]);
            entropy.fill(seed.as_mut());
            let key = ml_kem_768::DecapsulationKey::from_seed(Seed::from(*seed));
            return Ok(Self {
                method,
                public: key.encapsulation_key().to_bytes().to_vec(),
                private: EphemeralKey::MlKem768(Box::new(key)),
            });
        }
        let curve = Curve::for_method(method).ok_or(KeyExchangeError::Unsupported(method))?;
        let key = curve.generate_private_key(entropy)?;
        Ok(Self {
            method,
            public: curve.public_value(&key)?,
            private: EphemeralKey::Curve(curve, key),
        })
    }

    /// Returns the key exchange method.
    pub fn method(&self) -> KeyExchangeMethod {
        self.method
    }

    /// Returns the public value to send in the KE payload.
    pub fn public_value(&self) -> &[u8] {
        &self.public
    }

    /// Computes the shared secret. With ML-KEM, a corrupted ciphertext yields an unrelated secret
    /// instead of an error.
    ///
    /// # Errors
    /// [`KeyExchangeError::Length`], [`KeyExchangeError::InvalidPublicValue`].
    pub fn compute_shared_secret(&self, peer: &[u8]) -> Result<Secret, KeyExchangeError> {
        match &self.private {
            EphemeralKey::Curve(curve, key) => curve.compute_shared_secret(key, peer),
            EphemeralKey::MlKem768(key) => {
                check_public_value_length(self.method, ML_KEM_CIPHERTEXT_LENGTH, peer)?;
                let shared = key
                    .decapsulate_slice(peer)
                    .map_err(|_| KeyExchangeError::InvalidPublicValue(self.method))?;
                let shared = Zeroizing::new(shared);
                Ok(Secret::from_slice(shared.as_slice()))
            }
        }
    }
}

/// Performs a key exchange as the responder. Returns the responder's public value and the shared
/// secret. For ML-KEM, the public value is the ciphertext.
///
/// # Errors
/// [`KeyExchangeError`].
pub fn respond_to_key_exchange(
    method: KeyExchangeMethod,
    peer: &[u8],
    entropy: &mut dyn Entropy,
) -> Result<(Vec<u8>, Secret), KeyExchangeError> {
    if method == KeyExchangeMethod::ML_KEM_768 {
        return ml_kem_encapsulate(peer, entropy);
    }
    let curve = Curve::for_method(method).ok_or(KeyExchangeError::Unsupported(method))?;
    let key = curve.generate_private_key(entropy)?;
    let secret = curve.compute_shared_secret(&key, peer)?;
    Ok((curve.public_value(&key)?, secret))
}

/// Validates the peer's key (FIPS 203 §7.2) and performs ML-KEM-768 encapsulation.
fn ml_kem_encapsulate(
    peer: &[u8],
    entropy: &mut dyn Entropy,
) -> Result<(Vec<u8>, Secret), KeyExchangeError> {
    let method = KeyExchangeMethod::ML_KEM_768;
    check_public_value_length(method, ML_KEM_ENCAPSULATION_KEY_LENGTH, peer)?;
    let invalid = KeyExchangeError::InvalidPublicValue(method);
    let encoded = peer.try_into().map_err(|_| invalid)?;
    let key = ml_kem_768::EncapsulationKey::new(encoded).map_err(|_| invalid)?;
    let mut message = Zeroizing::new([0; 32]);
    entropy.fill(message.as_mut());
    let (ciphertext, shared) = key.encapsulate_deterministic(&(*message).into());
    let shared = Zeroizing::new(shared);
    Ok((ciphertext.to_vec(), Secret::from_slice(shared.as_slice())))
}
