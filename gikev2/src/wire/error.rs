//! Errors from parsing and encoding IKE messages.
//!
//! Error messages include the field name, its offset, and the expected and actual values. They
//! never include text from the peer.

use super::registry::PayloadType;

/// An error parsing an IKE message. Offsets count from the start of the datagram. For encrypted
/// payloads, they count from the start of the plaintext.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// A field extends past the end of the buffer or enclosing structure.
    #[error("{field} at offset {offset}: {expected} bytes needed, {found} remain")]
    Truncated {
        /// The name of the field.
        field: &'static str,
        /// The byte offset of the field.
        offset: usize,
        /// The number of bytes that the field requires.
        expected: usize,
        /// The number of bytes remaining.
        found: usize,
    },
    /// A field's declared or actual length is invalid.
    #[error("{field} at offset {offset}: length must be {expected}, found {found}")]
    Length {
        /// The name of the field.
        field: &'static str,
        /// The byte offset of the field.
        offset: usize,
        /// A description of the allowed lengths.
        expected: &'static str,
        /// The actual length.
        found: usize,
    },
    /// A field has an invalid value.
    #[error("{field} at offset {offset}: must be {expected}, found {found}")]
    Value {
        /// The name of the field.
        field: &'static str,
        /// The byte offset of the field.
        offset: usize,
        /// A description of the allowed values.
        expected: &'static str,
        /// The actual value.
        found: u64,
    },
    /// A structure that may appear only once is duplicated.
    #[error("{field} at offset {offset}: appears more than once")]
    Duplicate {
        /// The name of the duplicated structure.
        field: &'static str,
        /// The byte offset of the duplicate.
        offset: usize,
    },
    /// A required structure is missing.
    #[error("{field} at offset {offset}: missing")]
    Missing {
        /// The name of the missing structure.
        field: &'static str,
        /// The byte offset of the enclosing structure.
        offset: usize,
    },
    /// A list has more items than this implementation accepts.
    #[error("{field} at offset {offset}: more than {limit} items")]
    TooMany {
        /// The name of the list.
        field: &'static str,
        /// The byte offset of the first item over the limit.
        offset: usize,
        /// The maximum number of items.
        limit: usize,
    },
    /// An unknown payload has the critical bit set. The receiver must respond with
    /// UNSUPPORTED_CRITICAL_PAYLOAD (RFC 7296 §2.5).
    #[error("unsupported critical payload type {payload_type}")]
    UnsupportedCriticalPayload {
        /// The unknown payload type, to be reported in the UNSUPPORTED_CRITICAL_PAYLOAD
        /// notification.
        payload_type: PayloadType,
    },
}

/// A field's name and offset, used to build a [`ParseError`].
#[derive(Debug, Clone, Copy)]
pub struct FieldLocation {
    /// The name of the field.
    pub name: &'static str,
    /// The byte offset of the field.
    pub offset: usize,
}

impl FieldLocation {
    /// Creates a field location from a name and a byte offset.
    pub fn new(name: &'static str, offset: usize) -> Self {
        Self { name, offset }
    }

    /// Returns a [`ParseError::Value`] for this field.
    pub fn invalid_value_error(self, expected: &'static str, found: impl Into<u64>) -> ParseError {
        ParseError::Value { field: self.name, offset: self.offset, expected, found: found.into() }
    }

    /// Returns a [`ParseError::Length`] for this field.
    pub fn length_error(self, expected: &'static str, found: usize) -> ParseError {
        ParseError::Length { field: self.name, offset: self.offset, expected, found }
    }

    /// Returns a [`ParseError::TooMany`] for this field.
    pub fn too_many_items_error(self, limit: usize) -> ParseError {
        ParseError::TooMany { field: self.name, offset: self.offset, limit }
    }

    /// Returns a [`ParseError::Duplicate`] for this field.
    pub fn duplicate_field_error(self) -> ParseError {
        let field = self.name;
        let offset = self.offset;
        ParseError::Duplicate { field, offset }
    }

    /// Returns a [`ParseError::Missing`] for this field.
    pub fn missing_field_error(self) -> ParseError {
        let field = self.name;
        let offset = self.offset;
        ParseError::Missing { field, offset }
    }

    /// Stores `value` in `slot`, or returns a duplicate error if the slot is already set.
    pub(crate) fn set_once<T>(self, slot: &mut Option<T>, value: T) -> Result<(), ParseError> {
        if slot.is_some() {
            return Err(self.duplicate_field_error());
        }
        *slot = Some(value);
        Ok(())
    }
}

/// An error encoding a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The value does not fit its length field or the protocol's limit.
    #[error("{field}: {found} exceeds the limit of {limit}")]
    TooLong {
        /// The name of the field.
        field: &'static str,
        /// The maximum length or count.
        limit: usize,
        /// The actual length or item count.
        found: usize,
    },
    /// The value is not valid in the wire format, for example an empty transform list.
    #[error("{field}: must be {expected}")]
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// A description of the valid values.
        expected: &'static str,
    },
}

impl WriteError {
    /// Creates a [`Self::Invalid`] error.
    pub fn invalid_value(field: &'static str, expected: &'static str) -> Self {
        Self::Invalid { field, expected }
    }
}
