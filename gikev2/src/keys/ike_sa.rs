//! IKE SA key derivation (RFC 7296 §2.14, RFC 9370 §2.2.2), including the default key wrap key
//! (RFC 9838 §3.1.1).

use crate::Secret;
use crate::crypto::aead::{AeadAlgorithm, AeadKey};
use crate::crypto::prf::Prf;

/// The derivation label of the default key wrap key, without a NUL terminator.
pub const KEY_WRAP_LABEL: &[u8] = b"Key Wrap for G-IKEv2";
/// Length in bytes of the default key wrap key (GSK_w) of an IKE SA or Rekey SA with KW_5649_256.
pub const KEY_WRAP_KEY_LENGTH: usize = 32;

/// Key derivation failed. This cannot happen with the supported algorithms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("failed to derive the IKE SA keys")]
pub struct DerivationError;

/// The SPIs and nonces used in key derivation. Nonces exclude the payload header.
#[derive(Debug, Clone, Copy)]
pub struct KeySeed<'a> {
    /// SPIi, 8 bytes.
    pub initiator_spi: &'a [u8],
    /// SPIr, 8 bytes.
    pub responder_spi: &'a [u8],
    /// The initiator's nonce (Ni).
    pub initiator_nonce: &'a [u8],
    /// The responder's nonce (Nr).
    pub responder_nonce: &'a [u8],
}

/// The keys of an IKE SA: SK_d, SK_ei, SK_er, SK_pi and SK_pr. AEAD ciphers need no SK_ai or SK_ar.
pub struct IkeSaKeys {
    prf: Prf,
    aead: AeadAlgorithm,
    derivation: Secret,
    /// SK_ei, with its salt.
    pub initiator_encryption: AeadKey,
    /// SK_er, with its salt.
    pub responder_encryption: AeadKey,
    /// SK_pi, used for the initiator's AUTH payload.
    pub initiator_proof: Secret,
    /// SK_pr, used for the responder's AUTH payload.
    pub responder_proof: Secret,
}

impl IkeSaKeys {
    /// Derives the initial keys from `SKEYSEED = prf(Ni | Nr, g^ir)`.
    ///
    /// # Errors
    /// [`DerivationError`].
    pub fn initial(
        prf: Prf,
        aead: AeadAlgorithm,
        seed: &KeySeed<'_>,
        shared: &Secret,
    ) -> Result<Self, DerivationError> {
        let nonces = Secret::new([seed.initiator_nonce, seed.responder_nonce].concat());
        let skeyseed = prf.compute(nonces.as_bytes(), &[shared.as_bytes()]);
        Self::expand(prf, aead, seed, &skeyseed)
    }

    /// Derives the keys that follow an additional key exchange:
    /// `SKEYSEED(n) = prf(SK_d(n-1), SK(n) | Ni | Nr)`.
    ///
    /// # Errors
    /// [`DerivationError`].
    pub fn mixed(&self, seed: &KeySeed<'_>, shared: &Secret) -> Result<Self, DerivationError> {
        let parts = [
            shared.as_bytes(),
            seed.initiator_nonce,
            seed.responder_nonce,
        ];
        let skeyseed = self.prf.compute(self.derivation.as_bytes(), &parts);
        Self::expand(self.prf, self.aead, seed, &skeyseed)
    }

    /// Derives GSK_w as `prf+(SK_d, "Key Wrap for G-IKEv2")`.
    ///
    /// # Errors
    /// [`DerivationError`].
    pub fn key_wrap_key(&self) -> Result<Secret, DerivationError> {
        self.from_derivation_key(KEY_WRAP_LABEL, KEY_WRAP_KEY_LENGTH)
    }

    /// Returns the first `length` bytes of `prf+(SK_d, label)`.
    ///
    /// # Errors
    /// [`DerivationError`] if `length` exceeds the prf+ output limit.
    pub fn from_derivation_key(
        &self,
        label: &[u8],
        length: usize,
    ) -> Result<Secret, DerivationError> {
        self.prf
            .plus(self.derivation.as_bytes(), &[label], length)
            .map_err(|_| DerivationError)
    }

    /// Exports SK_d, SK_ei and SK_er for a packet dissector. The encryption keys include their
    /// salts. Only available in debug builds.
    #[cfg(debug_assertions)]
    pub(crate) fn dissection(&self) -> [Secret; 3] {
        let initiator = self.initiator_encryption.material();
        let responder = self.responder_encryption.material();
        [&self.derivation, initiator, responder].map(Secret::duplicate)
    }

    fn expand(
        prf: Prf,
        aead: AeadAlgorithm,
        seed: &KeySeed<'_>,
        skeyseed: &Secret,
    ) -> Result<Self, DerivationError> {
        let (key, sealing) = (prf.length(), aead.keying_material_length());
        let parts = [
            seed.initiator_nonce,
            seed.responder_nonce,
            seed.initiator_spi,
            seed.responder_spi,
        ];
        let material = prf.plus(skeyseed.as_bytes(), &parts, 3 * key + 2 * sealing);
        let material = material.map_err(|_| DerivationError)?;
        let mut rest = material.as_bytes();
        let mut next = |length| rest.split_off(..length).ok_or(DerivationError);
        let cipher = |material| AeadKey::new(aead, material).map_err(|_| DerivationError);
        Ok(Self {
            prf,
            aead,
            derivation: Secret::from_slice(next(key)?),
            initiator_encryption: cipher(next(sealing)?)?,
            responder_encryption: cipher(next(sealing)?)?,
            initiator_proof: Secret::from_slice(next(key)?),
            responder_proof: Secret::from_slice(next(key)?),
        })
    }
}
