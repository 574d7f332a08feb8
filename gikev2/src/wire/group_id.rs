//! Validation of the Group Identification (IDg) payload (RFC 9838 §4.2).
//!
//! IDg has the same layout as IDi and IDr, so it is also parsed as an [`Identification`].

use super::id::Identification;
use super::registry::IdType;

/// Returns whether the identity is a valid group ID (IDg). A KEY_ID must have 4 to 255 bytes
/// (RFC 5374 §4.1.3.3). ASN.1 identities are rejected (RFC 9838 §4.2).
pub fn is_valid_group_id(identification: &Identification) -> bool {
    match identification.id_type {
        IdType::KEY_ID => (4..=255).contains(&identification.data.len()),
        IdType::IPV4_ADDRESS | IdType::IPV6_ADDRESS => true,
        IdType::FQDN | IdType::RFC822_ADDRESS => (1..=255).contains(&identification.data.len()),
        _ => false,
    }
}
