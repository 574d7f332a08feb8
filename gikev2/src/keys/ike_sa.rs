//! IKE SA key derivation (RFC 7296 §2.14, RFC 9370 §2.2.2), including the default key wrap key
//! (RFC 9838 §3.1.1).

use crate::Secret;
use crate::crypto::aead::{AeadAlgorithm, AeadKey};
use crate::crypto::prf::Prf;

/// The label for deriving the default key-wrapping key (GSK_w). The label has no NUL terminator.
pub const KEY_WRAP_LABEL: &[u8] = b"Key Wrap for G-IKEv2";
/// Length of GSK_w, the default key-wrapping key, in bytes. Both IKE SAs and Rekey SAs use 256-bit
/// AES key wrap (KW_5649_256).
pub const KEY_WRAP_KEY_LENGTH: usize = 32;

/// Key derivation failed. This cannot happen with the supported algorithms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("failed to derive the IKE SA keys")]
pub struct DerivationError;

/// The SPIs and nonces used in key derivation. Nonces exclude the payload header.
#[derive(Debug, Clone, Copy)]
pub struct KeyDerivationSeed<'a> {
    /// The initiator's 8-byte SPI (SPIi).
    pub initiator_spi: &'a [u8],
    /// The responder's 8-byte SPI (SPIr).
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
    sk_d: Secret,
    /// The initiator's encryption key (SK_ei), including the salt.
    pub initiator_encryption: AeadKey,
    /// The responder's encryption key (SK_er), including the salt.
    pub responder_encryption: AeadKey,
    /// SK_pi, used for the initiator's AUTH payload.
    pub initiator_auth: Secret,
    /// SK_pr, used for the responder's AUTH payload.
    pub responder_auth: Secret,
}

impl IkeSaKeys {
    /// Derives the initial keys from `SKEYSEED = prf(Ni | Nr, g^ir)`.
    ///
    /// # Errors
    /// [`DerivationError`].
    pub fn derive_initial_keys(
        prf: Prf,
        aead: AeadAlgorithm,
        seed: &KeyDerivationSeed<'_>,
        shared: &Secret,
    ) -> Result<Self, DerivationError> {
        let nonces = Secret::new([seed.initiator_nonce, seed.responder_nonce].concat());
        let skeyseed = prf.compute(nonces.as_bytes(), &[shared.as_bytes()]);
        Self::expand_skeyseed(prf, aead, seed, &skeyseed)
    }

    /// Derives new IKE SA keys after an additional key exchange, using
    /// `SKEYSEED(n) = prf(SK_d(n-1), SK(n) | Ni | Nr)`.
    ///
    /// # Errors
    /// [`DerivationError`].
    pub fn derive_updated_keys(
        &self,
        seed: &KeyDerivationSeed<'_>,
        shared: &Secret,
    ) -> Result<Self, DerivationError> {
        let parts = [shared.as_bytes(), seed.initiator_nonce, seed.responder_nonce];
        let skeyseed = self.prf.compute(self.sk_d.as_bytes(), &parts);
        Self::expand_skeyseed(self.prf, self.aead, seed, &skeyseed)
    }

    /// Derives GSK_w as `prf+(SK_d, "Key Wrap for G-IKEv2")`.
    ///
    /// # Errors
    /// [`DerivationError`].
    pub fn derive_key_wrap_key(&self) -> Result<Secret, DerivationError> {
        self.derive_from_sk_d(KEY_WRAP_LABEL, KEY_WRAP_KEY_LENGTH)
    }

    /// Returns the first `length` bytes of `prf+(SK_d, label)`.
    ///
    /// # Errors
    /// [`DerivationError`] if `length` exceeds the prf+ output limit.
    pub fn derive_from_sk_d(&self, label: &[u8], length: usize) -> Result<Secret, DerivationError> {
        self.prf.prf_plus(self.sk_d.as_bytes(), &[label], length).map_err(|_| DerivationError)
    }

    /// Exports SK_d, SK_ei and SK_er so that a packet analyzer can decrypt the IKE SA's traffic.
    /// SK_ei and SK_er include their salts. Only available in debug builds.
    #[cfg(debug_assertions)]
    pub(crate) fn export_keys(&self) -> [Secret; 3] {
        let initiator = self.initiator_encryption.keying_material();
        let responder = self.responder_encryption.keying_material();
        [&self.sk_d, initiator, responder].map(Secret::clone_secret)
    }

    fn expand_skeyseed(
        prf: Prf,
        aead: AeadAlgorithm,
        seed: &KeyDerivationSeed<'_>,
        skeyseed: &Secret,
    ) -> Result<Self, DerivationError> {
        let prf_key_len = prf.output_length();
        let aead_key_len = aead.keying_material_length();
        let parts =
            [seed.initiator_nonce, seed.responder_nonce, seed.initiator_spi, seed.responder_spi];
        let material =
            prf.prf_plus(skeyseed.as_bytes(), &parts, 3 * prf_key_len + 2 * aead_key_len);
        let material = material.map_err(|_| DerivationError)?;
        let mut rest = material.as_bytes();
        let mut next = |length| rest.split_off(..length).ok_or(DerivationError);
        let cipher = |material| AeadKey::new(aead, material).map_err(|_| DerivationError);
        Ok(Self {
            prf,
            aead,
            sk_d: Secret::from_slice(next(prf_key_len)?),
            initiator_encryption: cipher(next(aead_key_len)?)?,
            responder_encryption: cipher(next(aead_key_len)?)?,
            initiator_auth: Secret::from_slice(next(prf_key_len)?),
            responder_auth: Secret::from_slice(next(prf_key_len)?),
        })
    }
}
