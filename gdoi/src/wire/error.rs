//! Parse errors. Their messages contain field names, offsets and numbers, but never text supplied
//! by the peer.

use gikev2::wire::ParseError;
use gikev2::wire::reader::Reader;

/// An error from parsing a message or payload. Offsets count from the start of the decrypted
/// datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A field is truncated, has the wrong length, or has an invalid or unsupported value.
    #[error(transparent)]
    Format(#[from] ParseError),
    /// A policy payload has an unknown attribute. Ignoring the attribute is unsafe, because it
    /// could change how packets are protected (RFC 6407 §5).
    #[error(
        "{payload} at offset {offset}: attribute {attribute} with value {value} is unknown; ignoring an unknown attribute could change how packets are protected"
    )]
    UnknownAttribute {
        /// Name of the payload.
        payload: &'static str,
        /// Byte offset of the attribute.
        offset: usize,
        /// Attribute type.
        attribute: u16,
        /// Attribute value, truncated to its first 8 bytes.
        value: u64,
    },
}

/// Reads one byte and fails unless it equals `value`.
pub(crate) fn expect_u8(
    reader: &mut Reader<'_>,
    field: &'static str,
    value: u8,
    expected: &'static str,
) -> Result<(), ParseError> {
    let field = reader.field_location(field);
    match reader.read_u8(field.name)? {
        found if found == value => Ok(()),
        found => Err(field.invalid_value_error(expected, found)),
    }
}
