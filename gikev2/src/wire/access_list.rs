//! A group's access list: ordered rules that decide which traffic is encrypted.
//!
//! A standard GSA policy has only one pair of traffic selectors, so it cannot express such rules.
//! getvpn sends the list in the group-wide policy, as the private attribute ACCESS_LIST. Each entry
//! is encoded as:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | action: 0 deny (leave unencrypted), 1 permit (encrypt) |
//! | 1 | address family: 4 or 6 |
//! | 1 | IP protocol, 0 for any |
//! | 2 | ASSOCIATION attribute of the SA to encrypt with, 0 for deny |
//! | 4+4 or 16+16 | source range |
//! | 4+4 or 16+16 | destination range |
//! | 2+2 | source ports |
//! | 2+2 | destination ports |

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::ts::{AddressRange, PortRange};
use super::writer::{Writer, check_size_limit};

/// Maximum number of entries in an access list.
pub const MAX_ACCESS_LIST_ENTRIES: usize = 2048;

/// The action for packets that match an access list entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AccessAction {
    /// Leave the packet unencrypted.
    Deny,
    /// Encrypt the packet with the data SA that this entry refers to.
    Permit {
        /// The number of the data SA to encrypt with. Each SA's policy carries this number in
        /// getvpn's ASSOCIATION attribute.
        association: u16,
    },
}

/// An access list entry. Source and destination have the same address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AccessEntry {
    /// The action for matching packets.
    pub action: AccessAction,
    /// The IP protocol number, or 0 for any protocol.
    pub protocol: u8,
    /// Source addresses.
    pub source: AddressRange,
    /// Destination addresses.
    pub destination: AddressRange,
    /// Source ports.
    pub source_ports: PortRange,
    /// Destination ports.
    pub destination_ports: PortRange,
}

/// An ordered access list in which the first matching entry applies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessList {
    /// The entries, in order.
    pub entries: Vec<AccessEntry>,
}

impl AccessList {
    /// Parses the value of an ACCESS_LIST attribute.
    ///
    /// # Errors
    /// [`ParseError`] if a field is invalid or there are too many entries.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let mut entries = Vec::new();
        while !reader.is_empty() {
            if entries.len() == MAX_ACCESS_LIST_ENTRIES {
                return Err(reader
                    .field_location("access list entries")
                    .too_many_items_error(MAX_ACCESS_LIST_ENTRIES));
            }
            entries.push(AccessEntry::parse(reader)?);
        }
        Ok(Self { entries })
    }

    /// Encodes the value of an ACCESS_LIST attribute.
    ///
    /// # Errors
    /// [`WriteError`] if there are too many entries or an entry mixes address families.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        check_size_limit("access list entries", MAX_ACCESS_LIST_ENTRIES, self.entries.len())?;
        self.entries.iter().try_for_each(|entry| entry.write(writer))
    }
}

impl AccessEntry {
    fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let action_field = reader.field_location("access list action");
        let action = reader.read_u8(action_field.name)?;
        let family = reader.field_location("access list family");
        let ipv4 = match reader.read_u8(family.name)? {
            4 => true,
            6 => false,
            other => return Err(family.invalid_value_error("4 or 6", other)),
        };
        let protocol = reader.read_u8("access list protocol")?;
        let association = reader.field_location("access list association");
        let action = match (action, reader.read_u16(association.name)?) {
            (0, 0) => AccessAction::Deny,
            (0, other) => return Err(association.invalid_value_error("0 with deny", other)),
            (1, association) => AccessAction::Permit { association },
            (other, _) => return Err(action_field.invalid_value_error("0 or 1", other)),
        };
        Ok(Self {
            action,
            protocol,
            source: AddressRange::parse(reader, ipv4, "access list source")?,
            destination: AddressRange::parse(reader, ipv4, "access list destination")?,
            source_ports: PortRange::parse(reader, "access list source ports")?,
            destination_ports: PortRange::parse(reader, "access list destination ports")?,
        })
    }

    fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        if self.source.is_ipv4() != self.destination.is_ipv4() {
            return Err(WriteError::Invalid {
                field: "access list entry",
                expected: "of one address family",
            });
        }
        let (action, association) = match self.action {
            AccessAction::Deny => (0, 0),
            AccessAction::Permit { association } => (1, association),
        };
        writer.write_u8(action);
        writer.write_u8(if self.source.is_ipv4() { 4 } else { 6 });
        writer.write_u8(self.protocol);
        writer.write_u16(association);
        self.source.write(writer);
        self.destination.write(writer);
        self.source_ports.write(writer);
        self.destination_ports.write(writer);
        Ok(())
    }
}
