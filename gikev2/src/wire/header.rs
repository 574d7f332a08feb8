//! The 28-byte IKE header (RFC 7296 §3.1, RFC 9838 §4.1).

use super::error::{FieldLocation, ParseError, WriteError};
use super::reader::Reader;
use super::registry::{ExchangeType, PayloadType};
use super::spi::{IkeSpi, RekeySpi};
use super::writer::check_size_limit;

/// Length of the IKE header in bytes.
pub const HEADER_LENGTH: usize = 28;

/// The non-ESP marker that precedes IKE messages on port 4500 (RFC 3948 §2.2).
pub const NON_ESP_MARKER: [u8; 4] = [0; 4];

/// Version byte: major 2, minor 0.
pub const IKE_VERSION: u8 = 0x20;

/// The flags byte of the IKE header. Unknown bits are preserved, because a GSA_REKEY signature
/// covers the whole byte (RFC 9838 §2.4.1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flags(pub u8);

impl Flags {
    /// The sender is the original initiator of the IKE SA.
    pub const INITIATOR: Self = Self(0x08);
    /// The message is a response.
    pub const RESPONSE: Self = Self(0x20);

    /// Creates flags with the given Initiator and Response bits.
    pub fn new(from_initiator: bool, response: bool) -> Self {
        let initiator = if from_initiator { 0x08 } else { 0 };
        let response = if response { 0x20 } else { 0 };
        Self(initiator | response)
    }

    /// Returns whether the sender is the original initiator of the IKE SA.
    pub fn is_initiator(self) -> bool {
        self.0 & Self::INITIATOR.0 != 0
    }

    /// Returns whether the message is a response.
    pub fn is_response(self) -> bool {
        self.0 & Self::RESPONSE.0 != 0
    }
}

/// The IKE header, without the Length field. The encoder computes the length, and the parser
/// validates it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The original initiator's SPI. In a GSA_REKEY, this is the first half of the Rekey SA's SPI.
    pub initiator_spi: IkeSpi,
    /// The responder's SPI. In a GSA_REKEY, this is the second half of the Rekey SA's SPI.
    pub responder_spi: IkeSpi,
    /// Type of the first payload.
    pub next_payload: PayloadType,
    /// Exchange type.
    pub exchange: ExchangeType,
    /// The header flags.
    pub flags: Flags,
    /// Message ID.
    pub message_id: u32,
}

impl Header {
    /// Returns the SPI of the Rekey SA, which fills both SPI fields of a GSA_REKEY header.
    pub fn rekey_spi(&self) -> RekeySpi {
        RekeySpi::from_halves(self.initiator_spi, self.responder_spi)
    }

    /// Parses the header of a datagram (without the non-ESP marker) and checks its Length field.
    ///
    /// # Errors
    /// [`ParseError::Value`] for a major version other than 2, [`ParseError::Length`] if the Length
    /// field does not match the datagram, [`ParseError::Truncated`] for fewer than 28 bytes.
    pub fn parse(datagram: &[u8]) -> Result<Self, ParseError> {
        let mut reader = Reader::new(datagram);
        let initiator_spi = IkeSpi(reader.read_array("initiator SPI")?);
        let responder_spi = IkeSpi(reader.read_array("responder SPI")?);
        let next_payload = PayloadType(reader.read_u8("next payload")?);
        let version = reader.read_u8("version")?;
        if version >> 4 != IKE_VERSION >> 4 {
            return Err(
                FieldLocation::new("version", 17).invalid_value_error("major version 2", version)
            );
        }
        let exchange = ExchangeType(reader.read_u8("exchange type")?);
        let flags = Flags(reader.read_u8("flags")?);
        let message_id = reader.read_u32("message ID")?;
        check_message_length(&mut reader, datagram)?;
        Ok(Self { initiator_spi, responder_spi, next_payload, exchange, flags, message_id })
    }

    /// Encodes the header for a message whose total size is `length` bytes.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the length does not fit in 32 bits.
    pub fn to_bytes(&self, length: usize) -> Result<[u8; HEADER_LENGTH], WriteError> {
        check_size_limit("length of the message", u32::MAX as usize, length)?;
        let mut bytes = [0; HEADER_LENGTH];
        bytes[..8].copy_from_slice(&self.initiator_spi.0);
        bytes[8..16].copy_from_slice(&self.responder_spi.0);
        let kind = [self.next_payload.0, IKE_VERSION, self.exchange.0, self.flags.0];
        bytes[16..20].copy_from_slice(&kind);
        bytes[20..24].copy_from_slice(&self.message_id.to_be_bytes());
        bytes[24..].copy_from_slice(&(length as u32).to_be_bytes());
        Ok(bytes)
    }
}

/// Reads the Length field of an IKEv2 or IKEv1 header and checks it against `datagram`.
///
/// # Errors
/// [`ParseError::Length`] if the lengths differ, or [`ParseError::Truncated`].
#[inline]
pub fn check_message_length(reader: &mut Reader<'_>, datagram: &[u8]) -> Result<(), ParseError> {
    let field = reader.field_location("length of the message");
    let length = usize::try_from(reader.read_u32("length")?).unwrap_or(usize::MAX);
    if length != datagram.len() {
        return Err(field.length_error("the length of the datagram", length));
    }
    Ok(())
}
