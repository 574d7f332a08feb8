//! The Encrypted and Authenticated Fragment payload SKF (RFC 7383 §2.5).

use super::encrypted::ENCRYPTED_OVERHEAD;
use super::error::ParseError;
use super::header::HEADER_LENGTH;
use super::reader::Reader;
use super::registry::PayloadType;

/// Octets of the fields Fragment Number and Total Fragments.
pub(crate) const NUMBERS_LENGTH: usize = 4;

/// Octets that a fragment message adds to its part of the chain: IKE header, SKF header, numbers, IV, Pad
/// Length, ICV.
pub const FRAGMENT_MESSAGE_OVERHEAD: usize = HEADER_LENGTH + ENCRYPTED_OVERHEAD + NUMBERS_LENGTH;

/// Which part of a message a fragment is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FragmentNumber {
    /// 1 to `total`.
    pub number: u16,
    /// Same in all fragments of a set.
    pub total: u16,
}

/// A received SKF payload, not opened yet.
#[derive(Debug, Clone, Copy)]
pub struct EncryptedFragment<'a> {
    /// Type of the first inner payload in fragment 1, [`PayloadType::NONE`] in the others.
    pub first_inner: PayloadType,
    /// Critical bit and reserved bits, as received.
    pub flags: u8,
    /// Which part this is.
    pub position: FragmentNumber,
    /// From the first octet of the IKE header to the last of Total Fragments.
    pub(crate) associated_data: &'a [u8],
    /// IV, ciphertext and ICV.
    pub(crate) body: &'a [u8],
}

/// Reads Fragment Number and Total Fragments.
pub(crate) fn parse_numbers(reader: &mut Reader<'_>) -> Result<FragmentNumber, ParseError> {
    let field = reader.field("fragment number");
    let number = reader.u16(field.name)?;
    let total = reader.u16("total fragments")?;
    if number == 0 || number > total {
        return Err(field.invalid("1 to total fragments", number));
    }
    Ok(FragmentNumber { number, total })
}
