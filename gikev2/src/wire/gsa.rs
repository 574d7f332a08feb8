//! Group Security Association payload (RFC 9838 §4.4), which carries the SA policies and the
//! group-wide policy.

pub(crate) mod attributes;
pub mod data;
pub mod group_wide;
pub mod rekey;

use super::attribute::Attribute;
use super::error::{FieldLocation, ParseError, WriteError};
use super::private::{FIRST_PRIVATE_ATTRIBUTE, PrivateUseMode};
use super::reader::Reader;
use super::registry::{ProtocolId, TransformType};
use super::sa::Transform;
use super::writer::Writer;

pub use data::{DataSaPolicy, Encapsulation};
pub use group_wide::{Direction, GroupWidePolicy};
pub use rekey::RekeySaPolicy;

/// Maximum number of SA policies in a GSA payload.
pub const MAX_SA_POLICIES: usize = 512;
/// Maximum number of attributes in a policy.
pub(crate) const MAX_POLICY_ATTRIBUTES: usize = 64;

/// The GSA payload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupSecurityAssociation {
    /// Policies of the group's SAs: at most one Rekey SA, any number of data SAs.
    pub policies: Vec<SaPolicy>,
    /// The group-wide (GW) policy.
    pub group_wide: Option<GroupWidePolicy>,
}

/// The policy of one SA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaPolicy {
    /// The policy of the Rekey SA (protocol GIKE_UPDATE).
    Rekey(RekeySaPolicy),
    /// The policy of a data SA (protocol ESP or AH).
    Data(DataSaPolicy),
}

impl SaPolicy {
    /// Returns the SA's transforms.
    pub fn transforms(&self) -> &[Transform] {
        match self {
            Self::Rekey(policy) => &policy.transforms,
            Self::Data(policy) => &policy.transforms,
        }
    }
}

/// Returns the first transform of the given type.
pub(crate) fn find_transform(
    transforms: &[Transform],
    transform_type: TransformType,
) -> Option<&Transform> {
    transforms.iter().find(|transform| transform.transform_type == transform_type)
}

impl GroupSecurityAssociation {
    /// Returns the Rekey SA's policy, if any.
    pub fn rekey_sa_policy(&self) -> Option<&RekeySaPolicy> {
        self.policies.iter().find_map(|policy| match policy {
            SaPolicy::Rekey(policy) => Some(policy),
            SaPolicy::Data(_) => None,
        })
    }

    /// Returns the policies of the data SAs.
    pub fn data_sa_policies(&self) -> impl Iterator<Item = &DataSaPolicy> {
        self.policies.iter().filter_map(|policy| match policy {
            SaPolicy::Rekey(_) => None,
            SaPolicy::Data(policy) => Some(policy),
        })
    }

    /// Removes all private-use attributes. Use this before sending the policy to a peer that did
    /// not announce the getvpn Vendor ID.
    #[must_use]
    pub fn without_private_attributes(mut self) -> Self {
        for policy in &mut self.policies {
            match policy {
                SaPolicy::Rekey(policy) => strip_private_attributes(&mut policy.unknown),
                SaPolicy::Data(policy) => {
                    policy.activation_delay_ms = None;
                    policy.association = None;
                    policy.pseudotime_window_ms = None;
                    policy.encapsulation = None;
                    policy.lifetime_kilobytes = None;
                    strip_private_attributes(&mut policy.unknown);
                }
            }
        }
        if let Some(policy) = &mut self.group_wide {
            policy.pseudotime_ms = None;
            policy.access_list = None;
            policy.direction = None;
            policy.policy_revision = None;
            policy.next_auth_key = None;
            policy.rekey_span_seconds = None;
            strip_private_attributes(&mut policy.unknown);
        }
        self
    }

    /// Parses the payload body. Only the structure is checked, so the caller must validate the
    /// policy.
    pub(crate) fn parse(
        reader: &mut Reader<'_>,
        private: PrivateUseMode,
    ) -> Result<Self, ParseError> {
        let mut gsa = Self::default();
        while !reader.is_empty() {
            let offset = reader.offset();
            let protocol = ProtocolId(reader.read_u8("GSA policy protocol")?);
            let spi_size = reader.read_u8("GSA policy SPI size")?;
            let mut body = reader.read_length_prefixed("GSA policy")?;
            if protocol == ProtocolId::NONE {
                if gsa.group_wide.is_some() {
                    return Err(FieldLocation::new("GW policy", offset).duplicate_field_error());
                }
                gsa.group_wide = Some(GroupWidePolicy::parse(&mut body, private)?);
                continue;
            }
            if gsa.policies.len() == MAX_SA_POLICIES {
                return Err(FieldLocation::new("GSA policies", offset)
                    .too_many_items_error(MAX_SA_POLICIES));
            }
            check_spi_size(protocol, spi_size, offset)?;
            let policy = if protocol == ProtocolId::GIKE_UPDATE {
                if gsa.rekey_sa_policy().is_some() {
                    return Err(
                        FieldLocation::new("GIKE_UPDATE policy", offset).duplicate_field_error()
                    );
                }
                SaPolicy::Rekey(RekeySaPolicy::parse(&mut body)?)
            } else {
                SaPolicy::Data(DataSaPolicy::parse(protocol, &mut body, private)?)
            };
            gsa.policies.push(policy);
        }
        Ok(gsa)
    }

    /// Encodes the payload body: the SA policies, then the group-wide policy.
    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        for policy in &self.policies {
            match policy {
                SaPolicy::Rekey(policy) => {
                    let head = [ProtocolId::GIKE_UPDATE.0, 16];
                    writer.write_length_prefixed("GIKE_UPDATE policy", head, |writer| {
                        policy.write(writer)
                    })?;
                }
                SaPolicy::Data(policy) => {
                    let head = [policy.protocol.0, 4];
                    writer.write_length_prefixed("data SA policy", head, |writer| {
                        policy.write(writer)
                    })?;
                }
            }
        }
        if let Some(policy) = &self.group_wide {
            writer.write_length_prefixed("GW policy", [0, 0], |writer| policy.write(writer))?;
        }
        Ok(())
    }
}

fn strip_private_attributes(attributes: &mut Vec<Attribute>) {
    attributes.retain(|attribute| attribute.attribute_type() < FIRST_PRIVATE_ATTRIBUTE);
}

/// Checks that the received SPI Size field is correct for `protocol` (RFC 9838 §4.4.2).
pub(crate) fn check_spi_size(
    protocol: ProtocolId,
    spi_size: u8,
    offset: usize,
) -> Result<(), ParseError> {
    let expected = match protocol {
        ProtocolId::GIKE_UPDATE => 16,
        ProtocolId::ESP | ProtocolId::AH => 4,
        other => {
            let field = FieldLocation::new("protocol of a policy or key bag", offset);
            return Err(field.invalid_value_error("0, 2, 3 or 6", other.0));
        }
    };
    if spi_size == expected {
        return Ok(());
    }
    let field = FieldLocation::new("SPI size of a policy or key bag", offset.saturating_add(1));
    Err(field.invalid_value_error("16 for GIKE_UPDATE and 4 for ESP and AH", spi_size))
}
