//! The Encrypted (SK) payload, in its format for AEAD ciphers (RFC 7296 §3.14, RFC 5282).

use super::error::{FieldLocation, ParseError};
use super::payload::PAYLOAD_HEADER_LENGTH;
use super::registry::PayloadType;

/// Length of the explicit IV in bytes.
pub const IV_LENGTH: usize = 8;
/// Length of the integrity check value in bytes.
pub const ICV_LENGTH: usize = 16;

/// Overhead of an SK payload in bytes: header, IV, Pad Length and ICV.
pub const ENCRYPTED_PAYLOAD_OVERHEAD: usize = PAYLOAD_HEADER_LENGTH + IV_LENGTH + 1 + ICV_LENGTH;

/// A received SK payload that has not been decrypted yet.
#[derive(Debug, Clone, Copy)]
pub struct EncryptedPayload<'a> {
    /// Type of the first inner payload.
    pub first_inner: PayloadType,
    /// The SK payload header's critical and reserved bits. A GSA_REKEY signature covers these bits.
    pub flags: u8,
    /// The AEAD associated data: all message bytes up to and including the SK payload header.
    pub(crate) associated_data: &'a [u8],
    /// IV, ciphertext and ICV.
    pub(crate) body: &'a [u8],
}

/// Checks that an encrypted payload's body is long enough to hold the IV, Pad Length and ICV.
pub(crate) fn check_body_length(body: &[u8], offset: usize) -> Result<(), ParseError> {
    if body.len() > IV_LENGTH + ICV_LENGTH {
        return Ok(());
    }
    let field = FieldLocation::new("encrypted payload", offset);
    Err(field.length_error("at least IV, Pad Length and ICV", body.len()))
}
