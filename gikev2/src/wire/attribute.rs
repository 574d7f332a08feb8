//! TV and TLV attributes (RFC 7296 §3.3.5), used in transforms, GSA policies, group-wide policies
//! and key bags.

use super::error::{ParseError, WriteError};
use super::reader::Reader;
pub use super::writer::ATTRIBUTE_FORMAT_BIT;
use super::writer::Writer;

/// An IKE attribute in type-value (TV) or type-length-value (TLV) format. The caller checks that
/// the format is correct for the attribute type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attribute {
    /// A type-value (TV) attribute with a 2-byte value. The Attribute Format bit is set.
    Short {
        /// The attribute type, without the Attribute Format bit.
        attribute_type: u16,
        /// The attribute value.
        value: u16,
    },
    /// A type-length-value (TLV) attribute. The Attribute Format bit is not set.
    Long {
        /// Attribute type.
        attribute_type: u16,
        /// The attribute value.
        value: Vec<u8>,
    },
}

impl Attribute {
    /// Returns the attribute type.
    pub fn attribute_type(&self) -> u16 {
        match self {
            Self::Short { attribute_type, .. } | Self::Long { attribute_type, .. } => {
                *attribute_type
            }
        }
    }

    /// Parses one attribute.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] if it extends past the enclosing structure.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let attribute_type = reader.read_u16("attribute type")?;
        if attribute_type & ATTRIBUTE_FORMAT_BIT != 0 {
            return Ok(Self::Short {
                attribute_type: attribute_type & !ATTRIBUTE_FORMAT_BIT,
                value: reader.read_u16("attribute value")?,
            });
        }
        let value = reader.read_length_prefixed_value("attribute value")?.to_vec();
        Ok(Self::Long { attribute_type, value })
    }

    /// Encodes the attribute.
    ///
    /// # Errors
    /// [`WriteError`] if the value is too long or the type does not fit in 15 bits.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        if self.attribute_type() & ATTRIBUTE_FORMAT_BIT != 0 {
            return Err(WriteError::invalid_value("attribute type", "below 32768"));
        }
        match self {
            Self::Short { attribute_type, value } => {
                writer.write_short_attribute(*attribute_type, *value);
                Ok(())
            }
            Self::Long { attribute_type, value } => {
                writer.write_long_attribute(*attribute_type, value)
            }
        }
    }

    pub(crate) fn write_all(attributes: &[Self], writer: &mut Writer) -> Result<(), WriteError> {
        attributes.iter().try_for_each(|attribute| attribute.write(writer))
    }
}

impl<'a> Reader<'a> {
    /// Reads a 2-byte length, then that many bytes.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] if the value extends past the enclosing structure.
    pub fn read_length_prefixed_value(
        &mut self,
        field: &'static str,
    ) -> Result<&'a [u8], ParseError> {
        let length = usize::from(self.read_u16(field)?);
        self.take(field, length)
    }
}
