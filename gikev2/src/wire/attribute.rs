//! Attributes (RFC 7296 §3.3.5): the same two forms for transforms, GSA policies, group-wide
//! policies and key bags.

use super::error::{ParseError, WriteError};
use super::reader::Reader;
pub use super::writer::SHORT_FORM;
use super::writer::Writer;

/// One attribute. Which form a type has is part of its registration, so the form is kept and checked
/// by whoever knows the type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attribute {
    /// Type and 2-octet value ("TV", AF bit 1).
    Short {
        /// Attribute type, without the AF bit.
        attribute_type: u16,
        /// Value.
        value: u16,
    },
    /// Type, length, value ("TLV", AF bit 0).
    Long {
        /// Attribute type.
        attribute_type: u16,
        /// Value.
        value: Vec<u8>,
    },
}

impl Attribute {
    /// The attribute type.
    pub fn attribute_type(&self) -> u16 {
        match self {
            Self::Short { attribute_type, .. } | Self::Long { attribute_type, .. } => {
                *attribute_type
            }
        }
    }

    /// Reads one attribute.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] when it reaches past its parent.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let attribute_type = reader.u16("attribute type")?;
        if attribute_type & SHORT_FORM != 0 {
            return Ok(Self::Short {
                attribute_type: attribute_type & !SHORT_FORM,
                value: reader.u16("attribute value")?,
            });
        }
        let value = reader.length_prefixed_value("attribute value")?.to_vec();
        Ok(Self::Long {
            attribute_type,
            value,
        })
    }

    /// Writes the attribute.
    ///
    /// # Errors
    /// [`WriteError`] when the value does not fit or the type needs the top bit.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        if self.attribute_type() & SHORT_FORM != 0 {
            return Err(WriteError::invalid("attribute type", "below 32768"));
        }
        match self {
            Self::Short {
                attribute_type,
                value,
            } => {
                writer.short_attribute(*attribute_type, *value);
                Ok(())
            }
            Self::Long {
                attribute_type,
                value,
            } => writer.long_attribute(*attribute_type, value),
        }
    }

    pub(crate) fn write_all(all: &[Self], writer: &mut Writer) -> Result<(), WriteError> {
        all.iter().try_for_each(|attribute| attribute.write(writer))
    }
}

impl<'a> Reader<'a> {
    /// Reads a 2-octet length that counts only the value, and the value.
    ///
    /// # Errors
    /// [`ParseError::Truncated`] when the value reaches past the parent.
    pub fn length_prefixed_value(&mut self, field: &'static str) -> Result<&'a [u8], ParseError> {
        let length = usize::from(self.u16(field)?);
        self.take(field, length)
    }
}
