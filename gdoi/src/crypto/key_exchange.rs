//! Phase 1 Diffie-Hellman groups: MODP-2048 and P-256. Public values have a fixed length that
//! depends on the group.

use gikev2::crypto::key_exchange::{KeyExchangeError, PendingKeyExchange};
use gikev2::wire::KeyExchangeMethod;
use gikev2::{Entropy, Secret};

use super::modp::{self, PrivateExponent};

/// A Diffie-Hellman group. IKEv1 and IKEv2 use the same group numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyExchangeGroup {
    /// Group 14 (2048-bit MODP).
    Modp2048,
    /// Group 19 (NIST P-256).
    P256,
}

impl KeyExchangeGroup {
    fn to_ikev2_key_exchange_method(self) -> KeyExchangeMethod {
        match self {
            Self::Modp2048 => KeyExchangeMethod(14),
            Self::P256 => KeyExchangeMethod::ECP_256,
        }
    }
}

/// The local side's ephemeral Diffie-Hellman key pair.
pub struct KeyExchange {
    private: EphemeralKey,
    public: Vec<u8>,
}

enum EphemeralKey {
    Modp(PrivateExponent),
    Curve(Box<PendingKeyExchange>),
}

impl KeyExchange {
    /// Generates an ephemeral key pair.
    ///
    /// # Errors
    /// [`KeyExchangeError::Entropy`] if the entropy source yields no valid private key.
    pub fn new(
        group: KeyExchangeGroup,
        entropy: &mut dyn Entropy,
    ) -> Result<Self, KeyExchangeError> {
        Ok(match group {
            KeyExchangeGroup::Modp2048 => {
                let private = PrivateExponent::new(entropy);
                Self { public: private.public_value(), private: EphemeralKey::Modp(private) }
            }
            KeyExchangeGroup::P256 => {
                let private =
                    PendingKeyExchange::new(group.to_ikev2_key_exchange_method(), entropy)?;
                Self {
                    public: private.public_value().to_vec(),
                    private: EphemeralKey::Curve(Box::new(private)),
                }
            }
        })
    }

    /// Returns the public value to send in the KE payload.
    pub fn public_value(&self) -> &[u8] {
        &self.public
    }

    /// Computes the shared secret from the peer's public value.
    ///
    /// # Errors
    /// [`KeyExchangeError::Length`] or [`KeyExchangeError::InvalidPublicValue`] if `peer` is
    /// invalid.
    pub fn compute_shared_secret(&self, peer: &[u8]) -> Result<Secret, KeyExchangeError> {
        match &self.private {
            EphemeralKey::Curve(private) => private.compute_shared_secret(peer),
            EphemeralKey::Modp(private) => {
                let method = KeyExchangeGroup::Modp2048.to_ikev2_key_exchange_method();
                let peer = peer.try_into().map_err(|_| KeyExchangeError::Length {
                    method,
                    expected: modp::MODULUS_LEN,
                    found: peer.len(),
                })?;
                let invalid = KeyExchangeError::InvalidPublicValue(method);
                private.compute_shared_secret(peer).ok_or(invalid)
            }
        }
    }
}
