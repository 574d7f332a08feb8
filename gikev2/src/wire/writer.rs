//! A writer whose length fields cannot be truncated: a structure that outgrows its length field is an error. It wipes what it
//! leaves behind: GDOI sends keys in payloads, so every buffer may hold some.

use zeroize::Zeroizing;

use super::error::WriteError;

/// Top bit of the type field: the attribute is short.
pub const SHORT_FORM: u16 = 0x8000;

/// Appends fields to a buffer that is wiped when it grows and when it is dropped.
#[derive(Default)]
pub struct Writer {
    octets: Zeroizing<Vec<u8>>,
}

impl Writer {
    /// An empty writer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends octets as they are.
    #[inline]
    pub fn bytes(&mut self, octets: &[u8]) {
        if octets.len() > self.octets.capacity() - self.octets.len() {
            self.grow(octets.len());
        }
        self.octets.extend_from_slice(octets);
    }

    /// A vector that grows by itself frees the old octets as they are.
    #[cold]
    fn grow(&mut self, more: usize) {
        let needed = self.octets.len().saturating_add(more);
        let doubled = self.octets.capacity().saturating_mul(2);
        let mut larger = Zeroizing::new(Vec::with_capacity(needed.max(doubled).max(256)));
        larger.extend_from_slice(&self.octets);
        self.octets = larger;
    }

    /// Appends one octet.
    pub fn u8(&mut self, value: u8) {
        self.bytes(&[value]);
    }

    /// Appends two octets in network order.
    pub fn u16(&mut self, value: u16) {
        self.bytes(&value.to_be_bytes());
    }

    /// Appends four octets in network order.
    pub fn u32(&mut self, value: u32) {
        self.bytes(&value.to_be_bytes());
    }

    /// Appends an attribute in the short form (RFC 7296 §3.3.5), which IKEv1 calls basic.
    pub fn short_attribute(&mut self, attribute_type: u16, value: u16) {
        self.u16(attribute_type | SHORT_FORM);
        self.u16(value);
    }

    /// Appends an attribute in the long form, which IKEv1 calls variable.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] when the value does not fit.
    pub fn long_attribute(&mut self, attribute_type: u16, value: &[u8]) -> Result<(), WriteError> {
        self.u16(attribute_type);
        self.u16(length_u16("attribute value", value.len())?);
        self.bytes(value);
        Ok(())
    }

    /// Appends a payload, policy or key bag: the two octets of `head`, the length of the whole in two octets, and `content`
    /// (RFC 7296 §3.2).
    ///
    /// # Errors
    /// [`WriteError::TooLong`] when the length does not fit, and what `content` returns.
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

    /// Puts `octets` in place of those that were written at `at`; does nothing when there are fewer.
    pub fn overwrite(&mut self, at: usize, octets: &[u8]) {
        if let Some(written) = self.octets.get_mut(at..at.saturating_add(octets.len())) {
            written.copy_from_slice(octets);
        }
    }

    /// What was written so far.
    pub fn octets(&self) -> &[u8] {
        &self.octets
    }

    /// The octets written.
    pub fn finish(self) -> Zeroizing<Vec<u8>> {
        self.octets
    }
}

/// Refuses a length or count above `limit`.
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

/// A length or count as two octets.
///
/// # Errors
/// [`WriteError::TooLong`] when it does not fit.
pub fn length_u16(field: &'static str, found: usize) -> Result<u16, WriteError> {
    at_most(field, u16::MAX.into(), found).map(|()| found as u16)
}

/// A length or count as one octet.
///
/// # Errors
/// [`WriteError::TooLong`] when it does not fit.
pub fn length_u8(field: &'static str, found: usize) -> Result<u8, WriteError> {
    at_most(field, u8::MAX.into(), found).map(|()| found as u8)
}
