//! The ISAKMP header, 28 bytes (RFC 2408 §3.1).

use gikev2::wire::header::check_message_length;
use gikev2::wire::reader::Reader;
use gikev2::wire::writer::check_size_limit;
use gikev2::wire::{FieldLocation, IkeSpi, ParseError, RekeySpi, WriteError};

use super::payload::PayloadChain;
use super::registry::{ExchangeType, PayloadType};

/// Length of the ISAKMP header in bytes.
pub const HEADER_LENGTH: usize = 28;

/// Maximum message length in bytes: the largest UDP payload over IPv4, minus the non-ESP marker.
const MAX_MESSAGE_LEN: usize = 65_535 - 20 - 8 - 4;

/// Version byte: major 1, minor 0.
pub const ISAKMP_VERSION: u8 = 0x10;

/// Offset of the version byte.
pub const VERSION_OFFSET: usize = 17;

/// Returns whether `message` (without the non-ESP marker) is a GDOI message. G-IKEv2 uses the same
/// ports but a different major version.
pub fn is_gdoi_message(message: &[u8]) -> bool {
    let version = message.get(VERSION_OFFSET);
    version.is_some_and(|version| version >> 4 == ISAKMP_VERSION >> 4)
}

/// Header flag indicating that the payloads are encrypted.
pub const FLAG_ENCRYPTED: u8 = 1;

/// The ISAKMP cookie pair, which identifies a phase 1 SA. Rekey messages and their acknowledgements
/// store the KEK's SPI here instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cookies {
    /// Cookie chosen by the initiator.
    pub initiator: IkeSpi,
    /// Cookie chosen by the responder. Zero in the first message.
    pub responder: IkeSpi,
}

impl Cookies {
    /// Concatenates both cookies into a 16-byte SPI. In a rekey message, this is the KEK's SPI.
    pub fn spi(self) -> RekeySpi {
        RekeySpi::from_halves(self.initiator, self.responder)
    }
}

impl From<RekeySpi> for Cookies {
    fn from(spi: RekeySpi) -> Self {
        Self { initiator: spi.initiator_half(), responder: spi.responder_half() }
    }
}

/// The ISAKMP header. The length field is not stored: it is computed when writing and checked when
/// parsing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The initiator and responder cookies. In a rekey message, they hold the KEK's SPI.
    pub cookies: Cookies,
    /// Type of the first payload.
    pub next_payload: PayloadType,
    /// Exchange type.
    pub exchange: ExchangeType,
    /// The raw ISAKMP flags byte. All bits are preserved, because a rekey's signature covers the
    /// header.
    pub flags: u8,
    /// Message ID.
    pub message_id: u32,
}

impl Header {
    /// Parses the header of a datagram (without the non-ESP marker) and checks the length field.
    ///
    /// # Errors
    /// [`ParseError::Value`] if the major version is not 1, [`ParseError::Length`] if the length
    /// field does not match the datagram, or [`ParseError::Truncated`] if there are fewer than 28
    /// bytes.
    pub fn parse(datagram: &[u8]) -> Result<Self, ParseError> {
        let mut reader = Reader::new(datagram);
        let initiator = IkeSpi(reader.read_array("initiator cookie")?);
        let responder = IkeSpi(reader.read_array("responder cookie")?);
        let next_payload = PayloadType(reader.read_u8("next payload")?);
        let version = reader.read_u8("version")?;
        if version >> 4 != ISAKMP_VERSION >> 4 {
            let field = FieldLocation::new("version", VERSION_OFFSET);
            return Err(field.invalid_value_error("major version 1", version));
        }
        let exchange = ExchangeType(reader.read_u8("exchange type")?);
        let flags = reader.read_u8("flags")?;
        let message_id = reader.read_u32("message ID")?;
        check_message_length(&mut reader, datagram)?;
        Ok(Self {
            cookies: Cookies { initiator, responder },
            next_payload,
            exchange,
            flags,
            message_id,
        })
    }

    /// Returns whether the Encryption flag is set.
    pub fn is_encrypted(&self) -> bool {
        self.flags & FLAG_ENCRYPTED != 0
    }

    /// Serializes the header for a message with a total of `length` bytes.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the message does not fit in a datagram.
    pub fn to_bytes(&self, length: usize) -> Result<[u8; HEADER_LENGTH], WriteError> {
        check_size_limit("message", MAX_MESSAGE_LEN, length)?;
        let mut bytes = [0; HEADER_LENGTH];
        bytes[..8].copy_from_slice(&self.cookies.initiator.0);
        bytes[8..16].copy_from_slice(&self.cookies.responder.0);
        let kind = [self.next_payload.0, ISAKMP_VERSION, self.exchange.0, self.flags];
        bytes[16..20].copy_from_slice(&kind);
        bytes[20..24].copy_from_slice(&self.message_id.to_be_bytes());
        bytes[24..].copy_from_slice(&(length as u32).to_be_bytes());
        Ok(bytes)
    }

    /// Serializes an unencrypted message. Sets the Next Payload field to the first payload type of
    /// `chain`.
    ///
    /// # Errors
    /// See [`Self::to_bytes`].
    pub fn build_unencrypted_message(self, chain: &PayloadChain) -> Result<Vec<u8>, WriteError> {
        let header = Self { next_payload: chain.first_payload_type(), ..self };
        header.build_message(chain.as_bytes())
    }

    /// Serializes this header followed by `body`.
    pub(crate) fn build_message(&self, body: &[u8]) -> Result<Vec<u8>, WriteError> {
        let header = self.to_bytes(HEADER_LENGTH.saturating_add(body.len()))?;
        Ok([&header[..], body].concat())
    }
}
