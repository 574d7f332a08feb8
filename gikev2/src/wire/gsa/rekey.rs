//! Parsing and encoding of the Rekey SA policy, which has the protocol ID GIKE_UPDATE
//! (RFC 9838 §4.4.2).

use crate::wire::attribute::Attribute;
use crate::wire::error::{ParseError, WriteError};
use crate::wire::reader::Reader;
use crate::wire::registry::{GsaAttributeType, TransformType};
use crate::wire::sa::{Transform, parse_transforms, write_transforms};
use crate::wire::spi::RekeySpi;
use crate::wire::ts::TrafficSelector;
use crate::wire::writer::Writer;

use super::attributes::AttributeReader;
use super::{MAX_POLICY_ATTRIBUTES, find_transform};

/// The policy of the Rekey SA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RekeySaPolicy {
    /// The SPI used in the headers of this SA's GSA_REKEY messages.
    pub spi: RekeySpi,
    /// The source of rekey messages. The selector should match a single address and UDP port.
    pub source: TrafficSelector,
    /// The destination of rekey messages: a single address and UDP port.
    pub destination: TrafficSelector,
    /// The Rekey SA's encryption and key wrap transforms (RFC 9838 §4.4.2.1). In a registration
    /// response, the list also holds the rekey authentication method (GCAUTH). A non-AEAD cipher
    /// needs an integrity transform as well.
    pub transforms: Vec<Transform>,
    /// The SA's lifetime in seconds, starting when the member receives it (GSA_KEY_LIFETIME).
    pub lifetime_seconds: Option<u32>,
    /// GSA_INITIAL_MESSAGE_ID: the first Message ID to accept. Defaults to 0.
    pub initial_message_id: Option<u32>,
    /// SPIs reserved for the future SAs that will replace this one (GSA_NEXT_SPI).
    pub next_spis: Vec<RekeySpi>,
    /// Unknown attributes, which are ignored.
    pub unknown: Vec<Attribute>,
}

impl RekeySaPolicy {
    /// Returns the transform of the given type, if any.
    pub fn transform(&self, transform_type: TransformType) -> Option<&Transform> {
        find_transform(&self.transforms, transform_type)
    }

    pub(super) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let mut policy = Self {
            spi: RekeySpi(reader.read_array("GIKE_UPDATE SPI")?),
            source: TrafficSelector::parse(reader)?,
            destination: TrafficSelector::parse(reader)?,
            transforms: parse_transforms(reader)?,
            lifetime_seconds: None,
            initial_message_id: None,
            next_spis: Vec::new(),
            unknown: Vec::new(),
        };
        let mut attributes = AttributeReader::new(reader, MAX_POLICY_ATTRIBUTES);
        while let Some(attribute) = attributes.next_attribute()? {
            match GsaAttributeType(attribute.attribute_type) {
                GsaAttributeType::KEY_LIFETIME => {
                    attribute.store_tlv_u32(&mut policy.lifetime_seconds, "GSA_KEY_LIFETIME")?;
                }
                GsaAttributeType::INITIAL_MESSAGE_ID => {
                    attribute
                        .store_tlv_u32(&mut policy.initial_message_id, "GSA_INITIAL_MESSAGE_ID")?;
                }
                GsaAttributeType::NEXT_SPI => {
                    policy.next_spis.push(RekeySpi(attribute.fixed_size_tlv_value("GSA_NEXT_SPI")?))
                }
                _ => policy.unknown.push(attribute.to_attribute()),
            }
        }
        Ok(policy)
    }

    pub(super) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.write_bytes(&self.spi.0);
        self.source.write(writer);
        self.destination.write(writer);
        write_transforms(writer, &self.transforms)?;
        if let Some(seconds) = self.lifetime_seconds {
            writer
                .write_long_attribute(GsaAttributeType::KEY_LIFETIME.0, &seconds.to_be_bytes())?;
        }
        if let Some(message_id) = self.initial_message_id {
            writer.write_long_attribute(
                GsaAttributeType::INITIAL_MESSAGE_ID.0,
                &message_id.to_be_bytes(),
            )?;
        }
        for spi in &self.next_spis {
            writer.write_long_attribute(GsaAttributeType::NEXT_SPI.0, &spi.0)?;
        }
        Attribute::write_all(&self.unknown, writer)
    }
}
