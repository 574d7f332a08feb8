//! Delete payload (RFC 7296 §3.11, RFC 9838 §2.4.3, §4.6).

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::registry::ProtocolId;
use super::spi::{RekeySpi, Spi};
use super::writer::{Writer, length_to_u16};

/// Maximum number of SPIs in a Delete payload.
const MAX_SPIS_PER_DELETE: usize = 1024;

/// A Delete payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delete {
    /// Deletes the IKE SA that carries the message.
    IkeSa,
    /// Deletes the listed data SAs. The wildcard [`Spi::ZERO`] deletes all data SAs.
    Data {
        /// The protocol of the SAs to delete: ESP or AH.
        protocol: ProtocolId,
        /// The SPIs of the SAs to delete. Must not be empty.
        spis: Vec<Spi>,
    },
    /// Deletes the listed Rekey SAs. The special value [`RekeySpi::ZERO`] tells the recipient that
    /// it is excluded from the group.
    Rekey(Vec<RekeySpi>),
    /// Deletes all of the group's SAs (RFC 9838 §4.6). The payload has protocol 0 and no SPIs. This
    /// implementation accepts such a payload but never sends one.
    Everything,
}

impl Delete {
    /// Creates a Delete for all ESP SAs of the group.
    pub fn for_all_data_sas() -> Self {
        Self::Data { protocol: ProtocolId::ESP, spis: vec![Spi::ZERO] }
    }

    /// Creates a Delete payload that excludes its recipients from the group.
    pub fn new_member_exclusion() -> Self {
        Self::Rekey(vec![RekeySpi::ZERO])
    }

    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let protocol_field = reader.field_location("delete protocol");
        let protocol = ProtocolId(reader.read_u8(protocol_field.name)?);
        let size_field = reader.field_location("delete SPI size");
        let spi_size = reader.read_u8(size_field.name)?;
        let count_field = reader.field_location("number of SPIs");
        let count = usize::from(reader.read_u16(count_field.name)?);
        let (size, at_least_one) = match protocol {
            ProtocolId::NONE | ProtocolId::IKE => (0, false),
            ProtocolId::ESP | ProtocolId::AH => (4, true),
            ProtocolId::GIKE_UPDATE => (16, true),
            other => return Err(protocol_field.invalid_value_error("0, 1, 2, 3 or 6", other.0)),
        };
        if spi_size != size {
            return Err(size_field.invalid_value_error("the SPI size of its protocol", spi_size));
        }
        if (count > 0) != at_least_one {
            let expected = "none for an IKE SA, at least one otherwise";
            return Err(count_field.length_error(expected, count));
        }
        if count > MAX_SPIS_PER_DELETE {
            return Err(reader
                .field_location("deleted SPIs")
                .too_many_items_error(MAX_SPIS_PER_DELETE));
        }
        match protocol {
            ProtocolId::IKE => Ok(Self::IkeSa),
            ProtocolId::NONE => Ok(Self::Everything),
            ProtocolId::GIKE_UPDATE => (0..count)
                .map(|_| reader.read_array("deleted SPI").map(RekeySpi))
                .collect::<Result<_, _>>()
                .map(Self::Rekey),
            protocol => (0..count)
                .map(|_| reader.read_u32("deleted SPI").map(Spi))
                .collect::<Result<_, _>>()
                .map(|spis| Self::Data { protocol, spis }),
        }
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let (protocol, size, count) = match self {
            Self::IkeSa => (ProtocolId::IKE, 0, 0),
            Self::Everything => (ProtocolId::NONE, 0, 0),
            Self::Data { protocol, spis } => (*protocol, 4, spis.len()),
            Self::Rekey(spis) => (ProtocolId::GIKE_UPDATE, 16, spis.len()),
        };
        if size != 0 && count == 0 {
            return Err(WriteError::invalid_value("deleted SPIs", "at least one"));
        }
        writer.write_u8(protocol.0);
        writer.write_u8(size);
        writer.write_u16(length_to_u16("number of SPIs", count)?);
        match self {
            Self::IkeSa | Self::Everything => {}
            Self::Data { spis, .. } => spis.iter().for_each(|spi| writer.write_u32(spi.0)),
            Self::Rekey(spis) => spis.iter().for_each(|spi| writer.write_bytes(&spi.0)),
        }
        Ok(())
    }
}
