//! Nonce payload (RFC 7296 §3.9).

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::writer::Writer;

/// Length of locally generated nonces in bytes.
pub const NONCE_LENGTH: usize = 32;

/// A nonce, 16 to 256 bytes (RFC 7296 §2.10).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nonce(pub Vec<u8>);

impl Nonce {
    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let field = reader.field_location("nonce");
        let data = reader.take_rest();
        if !(16..=256).contains(&data.len()) {
            return Err(field.length_error("16 to 256", data.len()));
        }
        Ok(Self(data.to_vec()))
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        if !(16..=256).contains(&self.0.len()) {
            return Err(WriteError::invalid_value("nonce", "16 to 256 bytes"));
        }
        writer.write_bytes(&self.0);
        Ok(())
    }
}
