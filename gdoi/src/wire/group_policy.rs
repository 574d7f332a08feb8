//! The GDOI SA payload (RFC 6407 §5.2) with its nested payloads, and the GAP payload (§5.4).

use std::collections::BTreeSet;

use gikev2::wire::writer::Writer;
use gikev2::wire::{FieldLocation, WriteError};

use super::attribute::Attributes;
use super::error::WireError;
use super::kek_policy::KekPolicy;
use super::payload::{Payload, PayloadChain, Payloads};
use super::proposal::DOI_GDOI;
use super::registry::PayloadType;
use super::tek_policy::TekPolicy;

const ATTR_ACTIVATION_TIME_DELAY: u16 = 1;
const ATTR_DEACTIVATION_TIME_DELAY: u16 = 2;
const ATTR_SENDER_ID_REQUEST: u16 = 3;

/// The Group Associated Policy (GAP) payload, which carries group-wide settings or a member's
/// request for Sender-IDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupAssociatedPolicy {
    /// Delay in seconds before members start sending with new TEKs.
    pub activation_delay_seconds: Option<u16>,
    /// Seconds for which members keep a deleted TEK.
    pub deactivation_delay_seconds: Option<u16>,
    /// Number of Sender-IDs requested. Sent only by a member that needs more than one.
    pub sender_ids: Option<u16>,
}

impl GroupAssociatedPolicy {
    /// Parses a GAP payload.
    ///
    /// # Errors
    /// [`WireError::Format`] or [`WireError::UnknownAttribute`].
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut policy = Self::default();
        let attributes = Attributes::parse(&mut payload.reader())?;
        attributes
            .reject_unknown_attributes("GAP", |attribute_type| matches!(attribute_type, 1..=3))?;
        for (attribute_type, field) in [
            (ATTR_ACTIVATION_TIME_DELAY, &mut policy.activation_delay_seconds),
            (ATTR_DEACTIVATION_TIME_DELAY, &mut policy.deactivation_delay_seconds),
            (ATTR_SENDER_ID_REQUEST, &mut policy.sender_ids),
        ] {
            // Clamp the attribute value to `u16::MAX`.
            let value = attributes.find_u32(attribute_type, "GAP attribute")?;
            *field = value.map(|value| value.try_into().unwrap_or(u16::MAX));
        }
        Ok(policy)
    }

    /// Writes the payload's body.
    pub fn write(&self, writer: &mut Writer) {
        for (attribute, value) in [
            (ATTR_ACTIVATION_TIME_DELAY, self.activation_delay_seconds),
            (ATTR_DEACTIVATION_TIME_DELAY, self.deactivation_delay_seconds),
            (ATTR_SENDER_ID_REQUEST, self.sender_ids),
        ] {
            if let Some(value) = value {
                writer.write_short_attribute(attribute, value);
            }
        }
    }
}

/// A group's policy. In a rekey message, unchanged parts can be omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupPolicy {
    /// Policy of the KEK, which protects rekey messages. Absent if the group does not use rekey
    /// messages. A rekey that keeps the current KEK can also omit it.
    pub kek: Option<KekPolicy>,
    /// Settings that apply to all SAs of the group.
    pub group_wide: Option<GroupAssociatedPolicy>,
    /// TEK policies, which specify the traffic to protect.
    pub teks: Vec<TekPolicy>,
}

impl GroupPolicy {
    /// Parses a GDOI SA payload.
    ///
    /// # Errors
    /// [`WireError`] if a field is missing, malformed, unknown or unsupported.
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        let field = reader.field_location("DOI and situation");
        let doi = reader.read_u32("DOI")?;
        let situation = reader.read_u32("situation")?;
        if (doi, situation) != (DOI_GDOI, 0) {
            let found = u64::from(doi) << 32 | u64::from(situation);
            return Err(field.invalid_value_error("2 and 0", found).into());
        }
        let field = reader.field_location("type of the first inner payload");
        let first = reader.read_u16(field.name)?;
        reader.read_u16("SA reserved")?;
        let first =
            u8::try_from(first).map_err(|_| field.invalid_value_error("at most 255", first))?;
        let inner = Payloads::parse_nested(PayloadType(first), reader)?;
        inner.check_allowed_payload_types(
            &[
                PayloadType::KEK_POLICY,
                PayloadType::GROUP_ASSOCIATED_POLICY,
                PayloadType::TEK_POLICY,
            ],
            "15 (SA KEK), 16 (SA TEK) or 22 (GAP)",
        )?;
        let kek = inner.find_at_most_one(PayloadType::KEK_POLICY)?;
        let group_wide = inner.find_at_most_one(PayloadType::GROUP_ASSOCIATED_POLICY)?;
        let policy = Self {
            kek: kek.as_ref().map(KekPolicy::parse).transpose()?,
            group_wide: group_wide.as_ref().map(GroupAssociatedPolicy::parse).transpose()?,
            teks: inner
                .iter_by_type(PayloadType::TEK_POLICY)
                .map(TekPolicy::parse)
                .collect::<Result<_, _>>()?,
        };
        if policy.kek.is_none() && policy.teks.is_empty() {
            return Err(FieldLocation::new("SA KEK or SA TEK", field.offset)
                .missing_field_error()
                .into());
        }
        Ok(policy)
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// [`WriteError`] in two cases:
    ///
    /// * The policy has neither a KEK nor a TEK.
    /// * Several AES-GCM TEK policies have the same SPI, and therefore the same key. Some members
    ///   create one SA per policy, and those SAs would reuse IVs (RFC 6407 §3.5).
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let mut spis = BTreeSet::new();
        let has_duplicate_spi = self
            .teks
            .iter()
            .filter(|tek| tek.transform.is_counter_mode())
            .any(|tek| !spis.insert(tek.spi));
        if has_duplicate_spi {
            return Err(WriteError::Invalid {
                field: "SPI of a TEK for AES-GCM",
                expected: "unique among the SA TEK payloads",
            });
        }
        let mut inner = PayloadChain::new();
        if let Some(kek) = &self.kek {
            inner.push(PayloadType::KEK_POLICY, |writer| kek.write(writer))?;
        }
        if let Some(group_wide) = &self.group_wide {
            inner.push(PayloadType::GROUP_ASSOCIATED_POLICY, |writer| {
                group_wide.write(writer);
                Ok(())
            })?;
        }
        for tek in &self.teks {
            inner.push(PayloadType::TEK_POLICY, |writer| tek.write(writer))?;
        }
        if self.kek.is_none() && self.teks.is_empty() {
            return Err(WriteError::invalid_value("SA", "a policy with a KEK or a TEK"));
        }
        writer.write_u32(DOI_GDOI);
        writer.write_u32(0);
        writer.write_u16(u16::from(inner.first_payload_type().0));
        writer.write_u16(0);
        writer.write_bytes(inner.as_bytes());
        Ok(())
    }
}
