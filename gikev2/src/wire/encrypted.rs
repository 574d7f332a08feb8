//! The Encrypted and Authenticated payload SK with an AEAD cipher (RFC 7296 §3.14, RFC 5282).

use super::error::{Field, ParseError};
use super::payload::PAYLOAD_HEADER_LENGTH;
use super::registry::PayloadType;

/// Octets of the explicit IV.
pub const IV_LENGTH: usize = 8;
/// Octets of the integrity check value.
pub const INTEGRITY_CHECK_LENGTH: usize = 16;

/// Octets an SK payload adds to the inner chain: header, IV, Pad Length, ICV.
pub const ENCRYPTED_OVERHEAD: usize =
    PAYLOAD_HEADER_LENGTH + IV_LENGTH + 1 + INTEGRITY_CHECK_LENGTH;

/// A received SK payload, not opened yet.
#[derive(Debug, Clone, Copy)]
pub struct EncryptedPayload<'a> {
    /// Type of the first payload inside.
    pub first_inner: PayloadType,
    /// Critical bit and reserved bits, as received: a GSA_REKEY signature covers them.
    pub flags: u8,
    /// From the first octet of the IKE header to the last of the SK header.
    pub(crate) associated_data: &'a [u8],
    /// IV, ciphertext and ICV.
    pub(crate) body: &'a [u8],
}

/// Refuses a body that cannot hold IV, Pad Length and ICV.
pub(crate) fn check_body(body: &[u8], offset: usize) -> Result<(), ParseError> {
    if body.len() > IV_LENGTH + INTEGRITY_CHECK_LENGTH {
        return Ok(());
    }
    let field = Field::at("encrypted payload", offset);
    Err(field.wrong_length("at least IV, Pad Length and ICV", body.len()))
}
