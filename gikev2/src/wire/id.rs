//! Identification payloads IDi and IDr (RFC 7296 §3.5). IDg uses the same format to identify a
//! group.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::registry::IdType;
use super::writer::{Writer, check_size_limit};

/// Maximum length of an identity in bytes. The limit is sized for X.509 distinguished names, which
/// are the longest identities.
pub const MAX_IDENTIFICATION_LEN: usize = 1024;

/// An IKE identity. Two identities are equal if their types and bytes are identical.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identification {
    /// The ID type.
    pub id_type: IdType,
    /// The identification data, at most [`MAX_IDENTIFICATION_LEN`] bytes.
    pub data: Vec<u8>,
}

impl Identification {
    /// Creates an ID_FQDN identity.
    pub fn from_fqdn(name: &str) -> Self {
        Self::new(IdType::FQDN, name.as_bytes())
    }

    /// Creates an ID_RFC822_ADDR (email address) identity.
    pub fn from_email(address: &str) -> Self {
        Self::new(IdType::RFC822_ADDRESS, address.as_bytes())
    }

    /// Creates an ID_KEY_ID identity from opaque bytes.
    pub fn from_key_id(data: &[u8]) -> Self {
        Self::new(IdType::KEY_ID, data)
    }

    /// Creates a group identity: an ID_KEY_ID that holds `group_id` in network byte order
    /// (RFC 9838 §4.2).
    pub fn from_group_id(group_id: u32) -> Self {
        Self::new(IdType::KEY_ID, &group_id.to_be_bytes())
    }

    /// Creates an IPv4 or IPv6 address identity.
    pub fn from_ip_address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::new(IdType::IPV4_ADDRESS, &address.octets()),
            IpAddr::V6(address) => Self::new(IdType::IPV6_ADDRESS, &address.octets()),
        }
    }

    /// Creates an identity from a DER-encoded distinguished name.
    pub fn from_distinguished_name(der: &[u8]) -> Self {
        Self::new(IdType::DER_ASN1_DN, der)
    }

    /// Creates an identity from a type and raw data.
    pub fn new(id_type: IdType, data: &[u8]) -> Self {
        Self { id_type, data: data.to_vec() }
    }

    /// Returns whether the identity is an IPv4 or IPv6 address.
    pub fn is_ip_address(&self) -> bool {
        matches!(self.id_type, IdType::IPV4_ADDRESS | IdType::IPV6_ADDRESS)
    }

    /// Returns the numeric group ID, or `None` unless this is a 4-byte ID_KEY_ID. This is the
    /// inverse of [`Identification::from_group_id`].
    pub fn group_id(&self) -> Option<u32> {
        if self.id_type != IdType::KEY_ID {
            return None;
        }
        Some(u32::from_be_bytes(self.data.as_slice().try_into().ok()?))
    }

    /// Encodes the ID payload body: the ID type, three zero bytes and the identity data. The AUTH
    /// payload covers these bytes (RFC 7296 §2.15).
    pub fn encode_body(&self) -> Vec<u8> {
        self.encode_body_with_reserved_bytes([0; 3])
    }

    /// Encodes the ID payload body with the given RESERVED field instead of zeros. Verifying a
    /// peer's AUTH payload requires its ID payload exactly as sent.
    pub(crate) fn encode_body_with_reserved_bytes(&self, reserved: [u8; 3]) -> Vec<u8> {
        [&[self.id_type.0][..], &reserved, &self.data].concat()
    }

    /// Parses the body of an identification payload.
    ///
    /// # Errors
    /// [`ParseError`] if the body is truncated or its length is invalid for the ID type.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let id_type = IdType(reader.read_u8("identification type")?);
        reader.take("identification reserved", 3)?;
        let field = reader.field_location("identification");
        let data = reader.take_rest();
        if data.len() > MAX_IDENTIFICATION_LEN {
            return Err(field.length_error("at most 1024", data.len()));
        }
        let length_fits = match id_type {
            IdType::IPV4_ADDRESS => data.len() == 4,
            IdType::IPV6_ADDRESS => data.len() == 16,
            IdType::NULL => data.is_empty(),
            _ => true,
        };
        if !length_fits {
            return Err(field.length_error("valid for the ID type", data.len()));
        }
        Ok(Self::new(id_type, data))
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        check_size_limit("identification", MAX_IDENTIFICATION_LEN, self.data.len())?;
        writer.write_bytes(&self.encode_body());
        Ok(())
    }
}

impl fmt::Display for Identification {
    /// Formats the identity as text if it is printable ASCII, and as hex otherwise. This keeps
    /// peers from injecting control characters into logs.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.id_type.name().unwrap_or("ID");
        if let Some(group) = self.group_id() {
            return write!(formatter, "{name}:{group}");
        }
        match self.id_type {
            IdType::IPV4_ADDRESS => {
                if let Ok(bytes) = <[u8; 4]>::try_from(self.data.as_slice()) {
                    return write!(formatter, "{name}:{}", Ipv4Addr::from(bytes));
                }
            }
            IdType::IPV6_ADDRESS => {
                if let Ok(bytes) = <[u8; 16]>::try_from(self.data.as_slice()) {
                    return write!(formatter, "{name}:{}", Ipv6Addr::from(bytes));
                }
            }
            IdType::FQDN | IdType::RFC822_ADDRESS | IdType::KEY_ID
                if !self.data.is_empty() && self.data.iter().all(u8::is_ascii_graphic) =>
            {
                return write!(formatter, "{name}:{}", String::from_utf8_lossy(&self.data));
            }
            _ => {}
        }
        write!(formatter, "{name}:0x")?;
        self.data.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}
