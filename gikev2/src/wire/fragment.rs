//! The Encrypted Fragment (SKF) payload (RFC 7383 §2.5).

use super::encrypted::ENCRYPTED_PAYLOAD_OVERHEAD;
use super::error::ParseError;
use super::header::HEADER_LENGTH;
use super::reader::Reader;
use super::registry::PayloadType;

/// Combined length in bytes of the Fragment Number and Total Fragments fields.
pub(crate) const FRAGMENT_NUMBERS_LENGTH: usize = 4;

/// Overhead of a fragment message in bytes: IKE header, SKF header, fragment numbers, IV, Pad
/// Length and ICV.
pub const FRAGMENT_MESSAGE_OVERHEAD: usize =
    HEADER_LENGTH + ENCRYPTED_PAYLOAD_OVERHEAD + FRAGMENT_NUMBERS_LENGTH;

/// The position of a fragment within its message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FragmentNumber {
    /// The Fragment Number, from 1 to `total`.
    pub number: u16,
    /// The Total Fragments value, which is the same in all fragments of a message.
    pub total: u16,
}

/// A received SKF payload that has not been decrypted yet.
#[derive(Debug, Clone, Copy)]
pub struct EncryptedFragment<'a> {
    /// The type of the first inner payload. It is [`PayloadType::NONE`] in every fragment except
    /// the first.
    pub first_inner: PayloadType,
    /// Critical bit and reserved bits, as received.
    pub flags: u8,
    /// The fragment's number and the total fragment count.
    pub position: FragmentNumber,
    /// The AEAD associated data: all message bytes up to and including the Total Fragments field.
    pub(crate) associated_data: &'a [u8],
    /// IV, ciphertext and ICV.
    pub(crate) body: &'a [u8],
}

/// Reads Fragment Number and Total Fragments.
pub(crate) fn parse_fragment_number(reader: &mut Reader<'_>) -> Result<FragmentNumber, ParseError> {
    let field = reader.field_location("fragment number");
    let number = reader.read_u16(field.name)?;
    let total = reader.read_u16("total fragments")?;
    if number == 0 || number > total {
        return Err(field.invalid_value_error("1 to total fragments", number));
    }
    Ok(FragmentNumber { number, total })
}
