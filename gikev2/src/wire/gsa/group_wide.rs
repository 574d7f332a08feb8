//! Group-wide policy (RFC 9838 §4.4.3), including the getvpn private attributes.

use crate::wire::access_list::AccessList;
use crate::wire::attribute::Attribute;
use crate::wire::error::{ParseError, WriteError};
use crate::wire::private::PrivateUseMode;
use crate::wire::reader::Reader;
use crate::wire::registry::GroupWideAttributeType;
use crate::wire::writer::Writer;

use super::MAX_POLICY_ATTRIBUTES;
use super::attributes::AttributeReader;

/// Whether members both encrypt and decrypt, or only decrypt (private attribute DIRECTION).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// Members encrypt and decrypt.
    Both,
    /// Members decrypt but do not encrypt. This mode is used while encryption is being rolled out
    /// to a group.
    ReceiveOnly,
}

/// Policy that applies to the whole group rather than to one SA.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupWidePolicy {
    /// Activation Time Delay (GWP_ATD) in seconds. A member waits this long before sending with a
    /// newly received SA.
    pub activation_delay_seconds: Option<u16>,
    /// Deactivation Time Delay (GWP_DTD) in seconds. When the key server deletes an SA, members
    /// wait this long before removing it.
    pub deactivation_delay_seconds: Option<u16>,
    /// GWP_SENDER_ID_BITS: the number of high-order IV bits that hold the Sender-ID.
    pub sender_id_bits: Option<u16>,
    /// This message's creation time in milliseconds (private attribute PSEUDOTIME). Pseudotime is
    /// the group's shared clock.
    pub pseudotime_ms: Option<u64>,
    /// Private attribute ACCESS_LIST: the complete ordered list of rules that select traffic to
    /// encrypt.
    pub access_list: Option<AccessList>,
    /// Whether members both encrypt and decrypt, or only decrypt (private attribute DIRECTION).
    pub direction: Option<Direction>,
    /// Private attribute POLICY_REVISION: a counter that increases with every change to the group's
    /// policy.
    pub policy_revision: Option<u64>,
    /// The public key that will verify rekeys once the key server rotates its signing key (private
    /// attribute NEXT_AUTH_KEY).
    ///
    /// The format is DER SubjectPublicKeyInfo. Members accept signatures from both this key and the
    /// current one.
    pub next_auth_key: Option<Vec<u8>>,
    /// How long the key server keeps retransmitting a rekey, in seconds (private attribute
    /// REKEY_SPAN). Members use this value to reject rekeys that are too old.
    pub rekey_span_seconds: Option<u16>,
    /// Unknown attributes, which are ignored.
    pub unknown: Vec<Attribute>,
}

impl GroupWidePolicy {
    pub(super) fn parse(
        reader: &mut Reader<'_>,
        private: PrivateUseMode,
    ) -> Result<Self, ParseError> {
        let mut policy = Self::default();
        let mut attributes = AttributeReader::new(reader, MAX_POLICY_ATTRIBUTES);
        while let Some(attribute) = attributes.next_attribute()? {
            if private.should_skip_attribute(attribute.attribute_type) {
                policy.unknown.push(attribute.to_attribute());
                continue;
            }
            match GroupWideAttributeType(attribute.attribute_type) {
                GroupWideAttributeType::ACTIVATION_TIME_DELAY => {
                    attribute.store_tv_value(&mut policy.activation_delay_seconds, "GWP_ATD")?;
                }
                GroupWideAttributeType::DEACTIVATION_TIME_DELAY => {
                    attribute.store_tv_value(&mut policy.deactivation_delay_seconds, "GWP_DTD")?;
                }
                GroupWideAttributeType::SENDER_ID_BITS => {
                    attribute.store_tv_value(&mut policy.sender_id_bits, "GWP_SENDER_ID_BITS")?;
                }
                GroupWideAttributeType::PSEUDOTIME => {
                    attribute.store_tlv_u64(&mut policy.pseudotime_ms, "PSEUDOTIME")?;
                }
                GroupWideAttributeType::ACCESS_LIST => {
                    let field = attribute.field_location("ACCESS_LIST");
                    let list = AccessList::parse(&mut attribute.tlv_value(field.name)?)?;
                    field.set_once(&mut policy.access_list, list)?;
                }
                GroupWideAttributeType::DIRECTION => {
                    let field = attribute.field_location("DIRECTION");
                    let direction = match attribute.tv_value(field.name)? {
                        0 => Direction::Both,
                        1 => Direction::ReceiveOnly,
                        other => return Err(field.invalid_value_error("0 or 1", other)),
                    };
                    field.set_once(&mut policy.direction, direction)?;
                }
                GroupWideAttributeType::REKEY_SPAN => {
                    attribute.store_tv_value(&mut policy.rekey_span_seconds, "REKEY_SPAN")?;
                }
                GroupWideAttributeType::POLICY_REVISION => {
                    attribute.store_tlv_u64(&mut policy.policy_revision, "POLICY_REVISION")?;
                }
                GroupWideAttributeType::NEXT_AUTH_KEY => {
                    let field = attribute.field_location("NEXT_AUTH_KEY");
                    let key = attribute.tlv_value(field.name)?.take_rest().to_vec();
                    field.set_once(&mut policy.next_auth_key, key)?;
                }
                _ => policy.unknown.push(attribute.to_attribute()),
            }
        }
        Ok(policy)
    }

    pub(super) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        if let Some(seconds) = self.activation_delay_seconds {
            writer.write_short_attribute(GroupWideAttributeType::ACTIVATION_TIME_DELAY.0, seconds);
        }
        if let Some(seconds) = self.deactivation_delay_seconds {
            writer
                .write_short_attribute(GroupWideAttributeType::DEACTIVATION_TIME_DELAY.0, seconds);
        }
        if let Some(bits) = self.sender_id_bits {
            writer.write_short_attribute(GroupWideAttributeType::SENDER_ID_BITS.0, bits);
        }
        if let Some(pseudotime) = self.pseudotime_ms {
            let value = pseudotime.to_be_bytes();
            writer.write_long_attribute(GroupWideAttributeType::PSEUDOTIME.0, &value)?;
        }
        if let Some(list) = &self.access_list {
            let mut value = Writer::new();
            list.write(&mut value)?;
            writer.write_long_attribute(GroupWideAttributeType::ACCESS_LIST.0, value.as_bytes())?;
        }
        if let Some(direction) = self.direction {
            let value = match direction {
                Direction::Both => 0,
                Direction::ReceiveOnly => 1,
            };
            writer.write_short_attribute(GroupWideAttributeType::DIRECTION.0, value);
        }
        if let Some(revision) = self.policy_revision {
            let value = revision.to_be_bytes();
            writer.write_long_attribute(GroupWideAttributeType::POLICY_REVISION.0, &value)?;
        }
        if let Some(key) = &self.next_auth_key {
            writer.write_long_attribute(GroupWideAttributeType::NEXT_AUTH_KEY.0, key)?;
        }
        if let Some(seconds) = self.rekey_span_seconds {
            writer.write_short_attribute(GroupWideAttributeType::REKEY_SPAN.0, seconds);
        }
        Attribute::write_all(&self.unknown, writer)
    }
}
