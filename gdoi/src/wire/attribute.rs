//! ISAKMP data attributes (RFC 2408 §3.3).
//!
//! Numbers are accepted in both the short (TV) and the long (TLV) format, because implementations
//! differ. Values are borrowed rather than copied, because some contain key material.

use gikev2::wire::attribute::ATTRIBUTE_FORMAT_BIT;
use gikev2::wire::reader::Reader;
use gikev2::wire::writer::Writer;
use gikev2::wire::{FieldLocation, ParseError};

use super::error::WireError;

/// A received ISAKMP data attribute.
pub(crate) struct Attribute<'a> {
    pub(super) attribute_type: u16,
    pub(super) value: &'a [u8],
    offset: usize,
}

impl Attribute<'_> {
    /// Parses the value as a big-endian integer.
    pub(super) fn as_u32(&self, field: &'static str) -> Result<u32, ParseError> {
        let zeros = self.value.iter().take_while(|byte| **byte == 0).count();
        let digits = self.value.get(zeros..).unwrap_or_default();
        if digits.len() > 4 {
            let field = FieldLocation::new(field, self.offset);
            return Err(field.length_error("at most 4 bytes", self.value.len()));
        }
        let number = digits.iter();
        Ok(number.fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    /// Creates an invalid-value error at this attribute's offset.
    pub(super) fn invalid_value_error(
        &self,
        field: &'static str,
        expected: &'static str,
        found: u32,
    ) -> ParseError {
        FieldLocation::new(field, self.offset).invalid_value_error(expected, found)
    }
}

/// The attribute list at the end of a payload or substructure.
pub(crate) struct Attributes<'a> {
    all: Vec<Attribute<'a>>,
    offset: usize,
}

impl<'a> Attributes<'a> {
    /// Parses attributes until `reader` is exhausted.
    pub(crate) fn parse(reader: &mut Reader<'a>) -> Result<Self, ParseError> {
        let start = reader.offset();
        let mut all = Vec::new();
        while !reader.is_empty() {
            let offset = reader.offset();
            let attribute_type = reader.read_u16("attribute type")?;
            let value = if attribute_type & ATTRIBUTE_FORMAT_BIT == 0 {
                reader.read_length_prefixed_value("attribute value")?
            } else {
                reader.take("attribute value", 2)?
            };
            all.push(Attribute {
                attribute_type: attribute_type & !ATTRIBUTE_FORMAT_BIT,
                value,
                offset,
            });
        }
        Ok(Self { all, offset: start })
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Attribute<'a>> {
        self.all.iter()
    }

    pub(super) fn find(&self, attribute_type: u16) -> Option<&Attribute<'a>> {
        self.iter().find(|attribute| attribute.attribute_type == attribute_type)
    }

    /// Fails on the first unknown attribute. The `is_known` predicate decides which attribute types
    /// are accepted.
    pub(super) fn reject_unknown_attributes(
        &self,
        payload: &'static str,
        is_known: impl Fn(u16) -> bool,
    ) -> Result<(), WireError> {
        let Some(other) = self.iter().find(|attribute| !is_known(attribute.attribute_type)) else {
            return Ok(());
        };
        let first = other.value.iter().take(8);
        Err(WireError::UnknownAttribute {
            payload,
            offset: other.offset,
            attribute: other.attribute_type,
            value: first.fold(0, |number, byte| number << 8 | u64::from(*byte)),
        })
    }

    /// Creates the error for a missing required attribute.
    pub(super) fn missing_attribute_error(&self, field: &'static str) -> ParseError {
        FieldLocation::new(field, self.offset).missing_field_error()
    }

    /// Returns the integer value of the attribute with the given type, if present.
    pub(super) fn find_u32(
        &self,
        attribute_type: u16,
        field: &'static str,
    ) -> Result<Option<u32>, ParseError> {
        let found = self.find(attribute_type);
        found.map(|attribute| attribute.as_u32(field)).transpose()
    }
}

/// Definition of an enumerated attribute, which maps wire values to values of `T`.
pub(crate) struct EnumAttribute<T: 'static> {
    attribute_type: u16,
    field: &'static str,
    /// Description of the allowed values, for error messages.
    expected: &'static str,
    values: &'static [(u16, T)],
}

impl<T: Copy + PartialEq> EnumAttribute<T> {
    pub(crate) const fn new(
        attribute_type: u16,
        field: &'static str,
        expected: &'static str,
        values: &'static [(u16, T)],
    ) -> Self {
        Self { attribute_type, field, expected, values }
    }

    /// Decodes this attribute from `attributes`, if present.
    pub(crate) fn decode_optional(
        &self,
        attributes: &Attributes<'_>,
    ) -> Result<Option<T>, ParseError> {
        let Some(attribute) = attributes.find(self.attribute_type) else {
            return Ok(None);
        };
        let number = attribute.as_u32(self.field)?;
        let mut values = self.values.iter();
        match values.find(|(value, _)| u32::from(*value) == number) {
            Some((_, variant)) => Ok(Some(*variant)),
            None => Err(attribute.invalid_value_error(self.field, self.expected, number)),
        }
    }

    /// Decodes this attribute from `attributes`, and fails if it is missing.
    pub(crate) fn decode_required(&self, attributes: &Attributes<'_>) -> Result<T, ParseError> {
        let found = self.decode_optional(attributes)?;
        found.ok_or_else(|| attributes.missing_attribute_error(self.field))
    }

    /// Writes this attribute with the wire value of `variant`. Writes nothing if `variant` is
    /// missing from `self.values`, so that table must be complete.
    pub(crate) fn write(&self, writer: &mut Writer, variant: T) {
        let mut values = self.values.iter();
        if let Some((value, _)) = values.find(|(_, other)| *other == variant) {
            writer.write_short_attribute(self.attribute_type, *value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_integers_in_both_formats_and_rejects_overflow() {
        let number = |bytes: &[u8]| {
            let attributes = Attributes::parse(&mut Reader::new(bytes)).expect("one");
            attributes.find_u32(4, "a number").map_err(drop)
        };
        for same in [&[0x80, 4, 2, 88][..], &[0, 4, 0, 2, 2, 88], &[0, 4, 0, 5, 0, 0, 0, 2, 88]] {
            assert_eq!(number(same), Ok(Some(600)));
        }
        assert_eq!(number(&[0, 4, 0, 0]), Ok(Some(0)));
        assert_eq!(number(&[0, 4, 0, 5, 1, 0, 0, 0, 0]), Err(()));
        assert_eq!(number(&[0x80, 5, 0, 1]), Ok(None));
    }
}
