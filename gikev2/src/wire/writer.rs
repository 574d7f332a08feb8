//! A wire format writer that returns an error instead of truncating a length field.
//!
//! Buffers are zeroized when freed, because GDOI payloads contain plaintext keys.

use zeroize::Zeroizing;

use super::error::WriteError;

/// The Attribute Format (AF) bit of the type field, set for the short TV form.
pub const ATTRIBUTE_FORMAT_BIT: u16 = 0x8000;

/// An output buffer whose memory is zeroized on reallocation and on drop.
#[derive(Default)]
pub struct Writer {
    buffer: Zeroizing<Vec<u8>>,
}

impl Writer {
    /// Creates an empty writer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends raw bytes.
    #[inline]
    pub fn write_bytes(&mut self, bytes: &[u8]) {
        if bytes.len() > self.buffer.capacity() - self.buffer.len() {
            self.grow(bytes.len());
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Grows the buffer and zeroizes the old allocation. A plain `Vec` reallocation would leave the
    /// old contents in freed memory.
    #[cold]
    fn grow(&mut self, additional: usize) {
        let needed = self.buffer.len().saturating_add(additional);
        let doubled = self.buffer.capacity().saturating_mul(2);
        let mut larger = Zeroizing::new(Vec::with_capacity(needed.max(doubled).max(256)));
        larger.extend_from_slice(&self.buffer);
        self.buffer = larger;
    }

    /// Appends one byte.
    pub fn write_u8(&mut self, value: u8) {
        self.write_bytes(&[value]);
    }

    /// Appends a big-endian `u16`.
    pub fn write_u16(&mut self, value: u16) {
        self.write_bytes(&value.to_be_bytes());
    }

    /// Appends a big-endian `u32`.
    pub fn write_u32(&mut self, value: u32) {
        self.write_bytes(&value.to_be_bytes());
    }

    /// Appends a short (TV) attribute (RFC 7296 §3.3.5), known as a basic attribute in IKEv1.
    pub fn write_short_attribute(&mut self, attribute_type: u16, value: u16) {
        self.write_u16(attribute_type | ATTRIBUTE_FORMAT_BIT);
        self.write_u16(value);
    }

    /// Appends a long (TLV) attribute, known as a variable attribute in IKEv1.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the value is too long for the length field.
    pub fn write_long_attribute(
        &mut self,
        attribute_type: u16,
        value: &[u8],
    ) -> Result<(), WriteError> {
        self.write_u16(attribute_type);
        self.write_u16(length_to_u16("attribute value", value.len())?);
        self.write_bytes(value);
        Ok(())
    }

    /// Appends a length-prefixed structure, such as an IKE payload, an SA policy or a Key Download
    /// entry (RFC 7296 §3.2). Writes the two bytes in `head`, then the 2-byte total length, then
    /// calls `write_body`.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the length does not fit in two bytes, or any error from
    /// `write_body`.
    pub fn write_length_prefixed(
        &mut self,
        field: &'static str,
        head: [u8; 2],
        write_body: impl FnOnce(&mut Self) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        let start = self.buffer.len();
        self.write_bytes(&head);
        self.write_u16(0);
        write_body(self)?;
        let length = length_to_u16(field, self.buffer.len() - start)?;
        self.overwrite(start + 2, &length.to_be_bytes());
        Ok(())
    }

    /// Overwrites already written data at `offset`. Does nothing if the range is out of bounds.
    pub fn overwrite(&mut self, offset: usize, bytes: &[u8]) {
        if let Some(written) = self.buffer.get_mut(offset..offset.saturating_add(bytes.len())) {
            written.copy_from_slice(bytes);
        }
    }

    /// Returns the bytes written so far.
    pub fn as_bytes(&self) -> &[u8] {
        &self.buffer
    }

    /// Consumes the writer and returns the bytes written.
    pub fn finish(self) -> Zeroizing<Vec<u8>> {
        self.buffer
    }
}

/// Checks that a length or count does not exceed `limit`.
///
/// # Errors
/// [`WriteError::TooLong`].
pub fn check_size_limit(field: &'static str, limit: usize, found: usize) -> Result<(), WriteError> {
    if found > limit {
        return Err(WriteError::TooLong { field, limit, found });
    }
    Ok(())
}

/// Converts a length or count to `u16`.
///
/// # Errors
/// [`WriteError::TooLong`] on overflow.
pub fn length_to_u16(field: &'static str, found: usize) -> Result<u16, WriteError> {
    check_size_limit(field, u16::MAX.into(), found).map(|()| found as u16)
}

/// Converts a length or count to `u8`.
///
/// # Errors
/// [`WriteError::TooLong`] on overflow.
pub fn length_to_u8(field: &'static str, found: usize) -> Result<u8, WriteError> {
    check_size_limit(field, u8::MAX.into(), found).map(|()| found as u8)
}
