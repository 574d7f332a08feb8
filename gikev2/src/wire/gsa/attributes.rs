//! Attribute parsing for GSA and Key Download payloads (RFC 9838 §4.4.2.2, §4.4.3.1, §4.5).
//!
//! Each attribute must use the correct format for its type, TV or TLV. A single-valued attribute
//! must not repeat.

use crate::wire::attribute::{ATTRIBUTE_FORMAT_BIT, Attribute};
use crate::wire::error::{FieldLocation, ParseError};
use crate::wire::reader::Reader;

/// A parsed attribute that borrows its value.
pub(crate) struct RawAttribute<'a> {
    pub(crate) attribute_type: u16,
    offset: usize,
    value: AttributeValue<'a>,
}

enum AttributeValue<'a> {
    Short(u16),
    Long(Reader<'a>),
}

impl<'a> RawAttribute<'a> {
    /// Returns this attribute's location, for use in parse errors.
    pub(crate) fn field_location(&self, name: &'static str) -> FieldLocation {
        FieldLocation::new(name, self.offset)
    }

    /// Returns the value of a short (TV) attribute.
    pub(crate) fn tv_value(&self, field: &'static str) -> Result<u16, ParseError> {
        match &self.value {
            AttributeValue::Short(value) => Ok(*value),
            AttributeValue::Long(_) => Err(self.wrong_format_error(field, "in the short form")),
        }
    }

    /// Returns a reader over the value of a long (TLV) attribute.
    pub(crate) fn tlv_value(&self, field: &'static str) -> Result<Reader<'a>, ParseError> {
        match &self.value {
            AttributeValue::Short(_) => Err(self.wrong_format_error(field, "in the long form")),
            AttributeValue::Long(reader) => Ok(reader.clone()),
        }
    }

    /// Returns the value of a long (TLV) attribute, which must be exactly `N` bytes.
    pub(crate) fn fixed_size_tlv_value<const N: usize>(
        &self,
        field: &'static str,
    ) -> Result<[u8; N], ParseError> {
        let mut reader = self.tlv_value(field)?;
        let bytes = reader.read_array(field)?;
        reader.expect_end(field)?;
        Ok(bytes)
    }

    /// Stores a short (TV) value in `slot`, rejecting duplicates.
    pub(crate) fn store_tv_value(
        &self,
        slot: &mut Option<u16>,
        field: &'static str,
    ) -> Result<(), ParseError> {
        self.field_location(field).set_once(slot, self.tv_value(field)?)
    }

    /// Stores a 4-byte TLV value in `slot`, rejecting duplicates.
    pub(crate) fn store_tlv_u32(
        &self,
        slot: &mut Option<u32>,
        field: &'static str,
    ) -> Result<(), ParseError> {
        let value = u32::from_be_bytes(self.fixed_size_tlv_value(field)?);
        self.field_location(field).set_once(slot, value)
    }

    /// Stores an 8-byte TLV value in `slot`, rejecting duplicates.
    pub(crate) fn store_tlv_u64(
        &self,
        slot: &mut Option<u64>,
        field: &'static str,
    ) -> Result<(), ParseError> {
        let value = u64::from_be_bytes(self.fixed_size_tlv_value(field)?);
        self.field_location(field).set_once(slot, value)
    }

    /// Returns an owned copy of the attribute.
    pub(crate) fn to_attribute(&self) -> Attribute {
        match &self.value {
            AttributeValue::Short(value) => {
                Attribute::Short { attribute_type: self.attribute_type, value: *value }
            }
            AttributeValue::Long(reader) => Attribute::Long {
                attribute_type: self.attribute_type,
                value: reader.clone().take_rest().to_vec(),
            },
        }
    }

    fn wrong_format_error(&self, field: &'static str, expected: &'static str) -> ParseError {
        self.field_location(field).invalid_value_error(expected, self.attribute_type)
    }
}

/// A reader for an attribute list in a GSA or Key Download payload.
pub(crate) struct AttributeReader<'r, 'a> {
    reader: &'r mut Reader<'a>,
    count: usize,
    limit: usize,
}

impl<'r, 'a> AttributeReader<'r, 'a> {
    /// Creates a reader that accepts at most `limit` attributes.
    pub(crate) fn new(reader: &'r mut Reader<'a>, limit: usize) -> Self {
        Self { reader, count: 0, limit }
    }

    /// Returns the next attribute, or `None` at the end of the structure.
    pub(crate) fn next_attribute(&mut self) -> Result<Option<RawAttribute<'a>>, ParseError> {
        if self.reader.is_empty() {
            return Ok(None);
        }
        let offset = self.reader.offset();
        if self.count == self.limit {
            return Err(FieldLocation::new("attributes", offset).too_many_items_error(self.limit));
        }
        self.count += 1;
        let attribute_type = self.reader.read_u16("attribute type")?;
        let value = if attribute_type & ATTRIBUTE_FORMAT_BIT != 0 {
            AttributeValue::Short(self.reader.read_u16("attribute value")?)
        } else {
            let length = usize::from(self.reader.read_u16("attribute length")?);
            AttributeValue::Long(self.reader.sub_reader("attribute value", length)?)
        };
        Ok(Some(RawAttribute {
            attribute_type: attribute_type & !ATTRIBUTE_FORMAT_BIT,
            offset,
            value,
        }))
    }
}
