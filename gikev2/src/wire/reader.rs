//! A bounds-checked reader whose errors identify the field being read.

use super::error::{FieldLocation, ParseError};

/// A sequential reader over a byte slice. Use [`Reader::sub_reader`] for a nested structure, so
/// that parsing cannot run past the structure's end.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    rest: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader over `bytes`. Parse errors report the first byte as offset 0.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self::with_offset(bytes, 0)
    }

    /// Creates a reader over `bytes`. Parse errors report the first byte as being at `offset`.
    pub fn with_offset(bytes: &'a [u8], offset: usize) -> Self {
        Self { rest: bytes, offset }
    }

    /// Returns the offset of the next byte.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns the location of the next field, for use in parse errors.
    pub fn field_location(&self, name: &'static str) -> FieldLocation {
        FieldLocation::new(name, self.offset)
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns whether all bytes have been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads `length` bytes.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] when fewer remain.
    pub fn take(&mut self, field: &'static str, length: usize) -> Result<&'a [u8], ParseError> {
        let Some((taken, rest)) = self.rest.split_at_checked(length) else {
            return Err(ParseError::Truncated {
                field,
                offset: self.offset,
                expected: length,
                found: self.rest.len(),
            });
        };
        self.rest = rest;
        self.offset = self.offset.saturating_add(length);
        Ok(taken)
    }

    /// Reads all remaining bytes.
    pub fn take_rest(&mut self) -> &'a [u8] {
        let taken = self.rest;
        self.offset = self.offset.saturating_add(taken.len());
        self.rest = &[];
        taken
    }

    /// Consumes the next `length` bytes and returns a reader over them.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] if fewer bytes remain.
    pub fn sub_reader(
        &mut self,
        field: &'static str,
        length: usize,
    ) -> Result<Reader<'a>, ParseError> {
        let offset = self.offset;
        Ok(Reader::with_offset(self.take(field, length)?, offset))
    }

    /// Reads a fixed number of bytes.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] when fewer remain.
    pub fn read_array<const N: usize>(
        &mut self,
        field: &'static str,
    ) -> Result<[u8; N], ParseError> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(self.take(field, N)?);
        Ok(bytes)
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] if the reader is empty.
    pub fn read_u8(&mut self, field: &'static str) -> Result<u8, ParseError> {
        self.read_array(field).map(u8::from_be_bytes)
    }

    /// Reads a big-endian `u16`.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] if fewer than two bytes remain.
    pub fn read_u16(&mut self, field: &'static str) -> Result<u16, ParseError> {
        self.read_array(field).map(u16::from_be_bytes)
    }

    /// Reads a big-endian `u32`.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] if fewer than four bytes remain.
    pub fn read_u32(&mut self, field: &'static str) -> Result<u32, ParseError> {
        self.read_array(field).map(u32::from_be_bytes)
    }

    /// Reads a 2-byte length field and returns a reader over the body that follows. The length also
    /// counts the structure's 4-byte header (RFC 7296 §3.2). IKE payloads, SA policies and Key
    /// Download entries all use this layout.
    ///
    /// # Errors
    /// [`ParseError::Length`] if the length is less than 4, [`ParseError::Truncated`] if the body
    /// extends past the enclosing structure.
    pub fn read_length_prefixed(&mut self, field: &'static str) -> Result<Reader<'a>, ParseError> {
        let start = self.field_location(field);
        let found = usize::from(self.read_u16(field)?);
        let Some(length) = found.checked_sub(4) else {
            return Err(start.length_error("at least the structure's own header", found));
        };
        self.sub_reader(field, length)
    }

    /// Checks that all bytes have been read.
    ///
    /// # Errors
    /// [`ParseError::Length`] if there are trailing bytes.
    pub fn expect_end(self, field: &'static str) -> Result<(), ParseError> {
        if self.rest.is_empty() {
            return Ok(());
        }
        let field = self.field_location(field);
        Err(field.length_error("no bytes after the last field", self.rest.len()))
    }
}
