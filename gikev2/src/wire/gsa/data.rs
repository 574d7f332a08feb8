//! Data-Security SA policy (RFC 9838 §4.4.2), including the getvpn private attributes.

use crate::wire::attribute::Attribute;
use crate::wire::error::{ParseError, WriteError};
use crate::wire::private::PrivateUseMode;
use crate::wire::reader::Reader;
use crate::wire::registry::{GsaAttributeType, ProtocolId, TransformType};
use crate::wire::sa::{Transform, parse_transforms, write_transforms};
use crate::wire::spi::Spi;
use crate::wire::ts::TrafficSelector;
use crate::wire::writer::Writer;

use super::attributes::AttributeReader;
use super::{MAX_POLICY_ATTRIBUTES, find_transform};

/// The encapsulation of an SA's ESP packets (private attribute ENCAPSULATION).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encapsulation {
    /// Native ESP (IP protocol 50).
    Raw,
    /// ESP in UDP, with destination port 4500 (RFC 3948).
    Udp,
}

/// The policy of one Data-Security SA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataSaPolicy {
    /// The security protocol. AH is parsed, but only ESP is supported.
    pub protocol: ProtocolId,
    /// SPI, chosen by the key server.
    pub spi: Spi,
    /// Source of the packets to protect.
    pub source: TrafficSelector,
    /// Destination of the packets to protect.
    pub destination: TrafficSelector,
    /// The encryption (ENCR) and sequence number (SN) transforms (RFC 9838 §4.4.2.1).
    pub transforms: Vec<Transform>,
    /// The SA's lifetime in seconds, starting when the member receives it (GSA_KEY_LIFETIME).
    pub lifetime_seconds: Option<u32>,
    /// SPIs reserved for the future SAs that will replace this one (GSA_NEXT_SPI).
    pub next_spis: Vec<Spi>,
    /// Activation delay in milliseconds (private attribute ACTIVATION_DELAY_MS). A member waits
    /// this long before it encrypts with the new SA. Overrides the group-wide delay (GWP_ATD).
    pub activation_delay_ms: Option<u32>,
    /// The number by which access list entries select this SA for their traffic (getvpn's private
    /// attribute ASSOCIATION).
    pub association: Option<u16>,
    /// The time-based anti-replay window in milliseconds (private attribute PSEUDOTIME_WINDOW_MS).
    /// If non-zero, senders timestamp each ESP packet with the IP Delivery Delay Detection Protocol
    /// (IP-D3P). Receivers reject timestamps outside the window.
    pub pseudotime_window_ms: Option<u32>,
    /// Private attribute ENCAPSULATION: native ESP or ESP in UDP.
    pub encapsulation: Option<Encapsulation>,
    /// Private attribute LIFETIME_KILOBYTES: the traffic volume after which the key must be
    /// replaced.
    pub lifetime_kilobytes: Option<u64>,
    /// Unknown attributes, which are ignored.
    pub unknown: Vec<Attribute>,
}

impl DataSaPolicy {
    /// Creates an ESP policy with no attributes.
    pub fn new_esp(
        spi: Spi,
        source: TrafficSelector,
        destination: TrafficSelector,
        transforms: Vec<Transform>,
    ) -> Self {
        Self {
            protocol: ProtocolId::ESP,
            spi,
            source,
            destination,
            transforms,
            lifetime_seconds: None,
            next_spis: Vec::new(),
            activation_delay_ms: None,
            association: None,
            pseudotime_window_ms: None,
            encapsulation: None,
            lifetime_kilobytes: None,
            unknown: Vec::new(),
        }
    }

    /// Returns the transform of the given type, if any.
    pub fn transform(&self, transform_type: TransformType) -> Option<&Transform> {
        find_transform(&self.transforms, transform_type)
    }

    pub(super) fn parse(
        protocol: ProtocolId,
        reader: &mut Reader<'_>,
        private: PrivateUseMode,
    ) -> Result<Self, ParseError> {
        let spi = Spi(reader.read_u32("data SA SPI")?);
        let source = TrafficSelector::parse(reader)?;
        let destination = TrafficSelector::parse(reader)?;
        let transforms = parse_transforms(reader)?;
        let mut policy = Self { protocol, ..Self::new_esp(spi, source, destination, transforms) };
        let mut attributes = AttributeReader::new(reader, MAX_POLICY_ATTRIBUTES);
        while let Some(attribute) = attributes.next_attribute()? {
            if private.should_skip_attribute(attribute.attribute_type) {
                policy.unknown.push(attribute.to_attribute());
                continue;
            }
            match GsaAttributeType(attribute.attribute_type) {
                GsaAttributeType::KEY_LIFETIME => {
                    attribute.store_tlv_u32(&mut policy.lifetime_seconds, "GSA_KEY_LIFETIME")?;
                }
                GsaAttributeType::INITIAL_MESSAGE_ID => {
                    let field = attribute.field_location("GSA_INITIAL_MESSAGE_ID");
                    return Err(
                        field.invalid_value_error("only in a GIKE_UPDATE policy", protocol.0)
                    );
                }
                GsaAttributeType::NEXT_SPI => {
                    let spi = u32::from_be_bytes(attribute.fixed_size_tlv_value("GSA_NEXT_SPI")?);
                    policy.next_spis.push(Spi(spi));
                }
                GsaAttributeType::ACTIVATION_DELAY_MS => {
                    attribute
                        .store_tlv_u32(&mut policy.activation_delay_ms, "ACTIVATION_DELAY_MS")?;
                }
                GsaAttributeType::ASSOCIATION => {
                    let field = attribute.field_location("ASSOCIATION");
                    let number = u16::from_be_bytes(attribute.fixed_size_tlv_value(field.name)?);
                    field.set_once(&mut policy.association, number)?;
                }
                GsaAttributeType::PSEUDOTIME_WINDOW_MS => {
                    attribute
                        .store_tlv_u32(&mut policy.pseudotime_window_ms, "PSEUDOTIME_WINDOW_MS")?;
                }
                GsaAttributeType::ENCAPSULATION => {
                    let field = attribute.field_location("ENCAPSULATION");
                    let value =
                        match u16::from_be_bytes(attribute.fixed_size_tlv_value(field.name)?) {
                            0 => Encapsulation::Raw,
                            1 => Encapsulation::Udp,
                            other => return Err(field.invalid_value_error("0 or 1", other)),
                        };
                    field.set_once(&mut policy.encapsulation, value)?;
                }
                GsaAttributeType::LIFETIME_KILOBYTES => {
                    attribute
                        .store_tlv_u64(&mut policy.lifetime_kilobytes, "LIFETIME_KILOBYTES")?;
                }
                _ => policy.unknown.push(attribute.to_attribute()),
            }
        }
        Ok(policy)
    }

    pub(super) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.write_u32(self.spi.0);
        self.source.write(writer);
        self.destination.write(writer);
        write_transforms(writer, &self.transforms)?;
        let mut write_tlv = |attribute_type: GsaAttributeType, value: &[u8]| {
            writer.write_long_attribute(attribute_type.0, value)
        };
        if let Some(seconds) = self.lifetime_seconds {
            write_tlv(GsaAttributeType::KEY_LIFETIME, &seconds.to_be_bytes())?;
        }
        for spi in &self.next_spis {
            write_tlv(GsaAttributeType::NEXT_SPI, &spi.0.to_be_bytes())?;
        }
        if let Some(delay) = self.activation_delay_ms {
            write_tlv(GsaAttributeType::ACTIVATION_DELAY_MS, &delay.to_be_bytes())?;
        }
        if let Some(association) = self.association {
            write_tlv(GsaAttributeType::ASSOCIATION, &association.to_be_bytes())?;
        }
        if let Some(window) = self.pseudotime_window_ms {
            let value = window.to_be_bytes();
            write_tlv(GsaAttributeType::PSEUDOTIME_WINDOW_MS, &value)?;
        }
        if let Some(encapsulation) = self.encapsulation {
            let value: u16 = match encapsulation {
                Encapsulation::Raw => 0,
                Encapsulation::Udp => 1,
            };
            write_tlv(GsaAttributeType::ENCAPSULATION, &value.to_be_bytes())?;
        }
        if let Some(kilobytes) = self.lifetime_kilobytes {
            let value = kilobytes.to_be_bytes();
            write_tlv(GsaAttributeType::LIFETIME_KILOBYTES, &value)?;
        }
        Attribute::write_all(&self.unknown, writer)
    }
}
