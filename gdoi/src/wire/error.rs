//! Why octets were refused. Messages name the field, the offset and numbers; never text chosen by the peer.

use gikev2::wire::ParseError;
use gikev2::wire::reader::Reader;

/// Why a message or a part of it was refused. Offsets count from the first octet of the datagram, as if its content were not
/// encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A field is cut short, has a wrong length, or a value that it cannot have or that we do not support.
    #[error(transparent)]
    Format(#[from] ParseError),
    /// An attribute that we do not know, in a payload where it may change how packets are protected (RFC 6407 §5).
    #[error(
        "{payload} at offset {offset}: attribute {attribute} with value {value} is not known, and could change the policy"
    )]
    UnknownAttribute {
        /// The payload.
        payload: &'static str,
        /// Where the attribute starts.
        offset: usize,
        /// Its number.
        attribute: u16,
        /// Its value, or the first octets of it.
        value: u64,
    },
}

/// Reads an octet that has one value only.
pub(crate) fn expect(
    reader: &mut Reader<'_>,
    field: &'static str,
    value: u8,
    expected: &'static str,
) -> Result<(), ParseError> {
    let field = reader.field(field);
    match reader.u8(field.name)? {
        found if found == value => Ok(()),
        found => Err(field.invalid(expected, found)),
    }
}
