//! Key Exchange payload (RFC 7296 §3.4).

use super::error::ParseError;
use super::reader::Reader;
use super::registry::KeyExchangeMethod;
use super::writer::Writer;

/// A KE payload. For ML-KEM, the public value is the encapsulation key or the ciphertext.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyExchange {
    /// The key exchange method.
    pub method: KeyExchangeMethod,
    /// The public value. Its length depends on the method and is checked during the key exchange.
    pub data: Vec<u8>,
}

impl KeyExchange {
    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let method = KeyExchangeMethod(reader.read_u16("key exchange method")?);
        reader.read_u16("key exchange reserved")?;
        let field = reader.field_location("key exchange data");
        let data = reader.take_rest().to_vec();
        if data.is_empty() {
            return Err(field.length_error("at least 1", 0));
        }
        Ok(Self { method, data })
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_u16(self.method.0);
        writer.write_u16(0);
        writer.write_bytes(&self.data);
    }
}
