//! A wire format writer that returns an error instead of truncating a length field.
//!
//! Buffers are zeroized when freed, because GDOI payloads contain plaintext keys.

use zeroize::Zeroizing;

use super::error::WriteError;

/// The Attribute Format (AF) bit of the type field, set for the short TV form.
pub const SHORT_FORM: u16 = 0x8000;

/// An output buffer whose memory is zeroized on reallocation and on drop.
#[derive(Default)]
pub struct Writer {
    octets: Zeroizing<Vec<u8>>,
}

impl Writer {
    /// Creates an empty writer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends raw bytes.
    #[inline]
    pub fn bytes(&mut self, octets: &[u8]) {
        if octets.len() > self.octets.capacity() - self.octets.len() {
            self.grow(octets.len());
        }
        self.octets.extend_from_slice(octets);
    }

    /// Reallocates the buffer manually, because `Vec` would free the old allocation without
    /// zeroizing it.
    #[cold]
    fn grow(&mut self, more: usize) {
        let needed = self.octets.len().saturating_add(more);
        let doubled = self.octets.capacity().saturating_mul(2);
        let mut larger = Zeroizing::new(Vec::with_capacity(needed.max(doubled).max(256)));
        larger.extend_from_slice(&self.octets);
        self.octets = larger;
    }

    /// Appends one byte.
    pub fn u8(&mut self, value: u8) {
        self.bytes(&[value]);
    }

    /// Appends a big-endian `u16`.
    pub fn u16(&mut self, value: u16) {
        self.bytes(&value.to_be_bytes());
    }

    /// Appends a big-endian `u32`.
    pub fn u32(&mut self, value: u32) {
        self.bytes(&value.to_be_bytes());
    }

    /// Appends a short (TV) attribute (RFC 7296 §3.3.5), known as a basic attribute in IKEv1.
    pub fn short_attribute(&mut self, attribute_type: u16, value: u16) {
        self.u16(attribute_type | SHORT_FORM);
        self.u16(value);
    }

    /// Appends a long (TLV) attribute, known as a variable attribute in IKEv1.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the value is too long for the length field.
    pub fn long_attribute(&mut self, attribute_type: u16, value: &[u8]) -> Result<(), WriteError> {
        self.u16(attribute_type);
        self.u16(length_u16("attribute value", value.len())?);
        self.bytes(value);
        Ok(())
    }

    /// Appends a payload, policy or key bag: `head`, a 2-byte total length, and the body that
    /// `content` writes (RFC 7296 §3.2).
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the length does not fit, or any error from `content`.
    pub fn structure(
        &mut self,
        field: &'static str,
        head: [u8; 2],
        content: impl FnOnce(&mut Self) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        let start = self.octets.len();
        self.bytes(&head);
        self.u16(0);
        content(self)?;
        let length = length_u16(field, self.octets.len() - start)?;
        self.overwrite(start + 2, &length.to_be_bytes());
        Ok(())
    }

    /// Overwrites already written data at `offset`. Does nothing if the range is out of bounds.
    pub fn overwrite(&mut self, at: usize, octets: &[u8]) {
        if let Some(written) = self.octets.get_mut(at..at.saturating_add(octets.len())) {
            written.copy_from_slice(octets);
        }
    }

    /// Returns the bytes written so far.
    pub fn octets(&self) -> &[u8] {
        &self.octets
    }

    /// Consumes the writer and returns the bytes written.
    pub fn finish(self) -> Zeroizing<Vec<u8>> {
        self.octets
    }
}

/// Checks that a length or count does not exceed `limit`.
///
/// # Errors
/// [`WriteError::TooLong`].
pub fn at_most(field: &'static str, limit: usize, found: usize) -> Result<(), WriteError> {
    if found > limit {
        return Err(WriteError::TooLong {
            field,
            limit,
            found,
        });
    }
    Ok(())
}

/// Converts a length or count to `u16`.
///
/// # Errors
/// [`WriteError::TooLong`] on overflow.
pub fn length_u16(field: &'static str, found: usize) -> Result<u16, WriteError> {
    at_most(field, u16::MAX.into(), found).map(|()| found as u16)
}

/// Converts a length or count to `u8`.
///
/// # Errors
/// [`WriteError::TooLong`] on overflow.
pub fn length_u8(field: &'static str, found: usize) -> Result<u8, WriteError> {
    at_most(field, u8::MAX.into(), found).map(|()| found as u8)
}
