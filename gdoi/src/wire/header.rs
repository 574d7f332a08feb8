//! The ISAKMP header, 28 octets (RFC 2408 §3.1).

use gikev2::wire::header::check_length;
use gikev2::wire::reader::Reader;
use gikev2::wire::writer::at_most;
use gikev2::wire::{Field, IkeSpi, ParseError, RekeySpi, WriteError};

use super::payload::Chain;
use super::registry::{ExchangeType, PayloadType};

/// Octets of the header.
pub const HEADER_LENGTH: usize = 28;

/// Most octets of a message: what UDP over IPv4 carries, without the non-ESP marker.
const LONGEST_MESSAGE: usize = 65_535 - 20 - 8 - 4;

/// Version octet: major 1, minor 0.
pub const VERSION: u8 = 0x10;

/// Offset of the version octet.
pub const VERSION_OFFSET: usize = 17;

/// Whether a message (without non-ESP marker) is one of GDOI: G-IKEv2 has the same ports, and another version.
pub fn is_message(message: &[u8]) -> bool {
    let version = message.get(VERSION_OFFSET);
    version.is_some_and(|version| version >> 4 == VERSION >> 4)
}

/// Flag: what follows the header is encrypted.
pub const ENCRYPTED: u8 = 1;

/// The cookies of a phase 1 association; in a PUSH and its acknowledgement, the SPI of the KEK.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cookies {
    /// Chosen by the initiator.
    pub initiator: IkeSpi,
    /// Chosen by the responder; zero in the first message.
    pub responder: IkeSpi,
}

impl Cookies {
    /// The SPI that a PUSH carries in place of the cookies.
    pub fn spi(self) -> RekeySpi {
        RekeySpi::from_halves(self.initiator, self.responder)
    }
}

impl From<RekeySpi> for Cookies {
    fn from(spi: RekeySpi) -> Self {
        Self {
            initiator: spi.initiator_half(),
            responder: spi.responder_half(),
        }
    }
}

/// The ISAKMP header. The length is not a member: writing computes it and parsing checks it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Cookies, or the SPI of a KEK.
    pub cookies: Cookies,
    /// Type of the first payload.
    pub next_payload: PayloadType,
    /// Exchange type.
    pub exchange: ExchangeType,
    /// Flags, as received: a PUSH's signature covers them.
    pub flags: u8,
    /// Message ID.
    pub message_id: u32,
}

impl Header {
    /// Reads the header of a datagram (without non-ESP marker), and checks that its length is the datagram's.
    ///
    /// # Errors
    /// [`ParseError::Value`] for another major version, [`ParseError::Length`] when the length disagrees with the datagram,
    /// [`ParseError::Truncated`] for fewer than 28 octets.
    pub fn parse(datagram: &[u8]) -> Result<Self, ParseError> {
        let mut reader = Reader::new(datagram);
        let initiator = IkeSpi(reader.array("initiator cookie")?);
        let responder = IkeSpi(reader.array("responder cookie")?);
        let next_payload = PayloadType(reader.u8("next payload")?);
        let version = reader.u8("version")?;
        if version >> 4 != VERSION >> 4 {
            let field = Field::at("version", VERSION_OFFSET);
            return Err(field.invalid("major version 1", version));
        }
        let exchange = ExchangeType(reader.u8("exchange type")?);
        let flags = reader.u8("flags")?;
        let message_id = reader.u32("message ID")?;
        check_length(&mut reader, datagram)?;
        Ok(Self {
            cookies: Cookies {
                initiator,
                responder,
            },
            next_payload,
            exchange,
            flags,
            message_id,
        })
    }

    /// Whether what follows is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.flags & ENCRYPTED != 0
    }

    /// The 28 octets of the header of a message of `length` octets in total.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] when the message does not fit a datagram.
    pub fn to_bytes(&self, length: usize) -> Result<[u8; HEADER_LENGTH], WriteError> {
        at_most("message", LONGEST_MESSAGE, length)?;
        let mut octets = [0; HEADER_LENGTH];
        octets[..8].copy_from_slice(&self.cookies.initiator.0);
        octets[8..16].copy_from_slice(&self.cookies.responder.0);
        let kind = [self.next_payload.0, VERSION, self.exchange.0, self.flags];
        octets[16..20].copy_from_slice(&kind);
        octets[20..24].copy_from_slice(&self.message_id.to_be_bytes());
        octets[24..].copy_from_slice(&(length as u32).to_be_bytes());
        Ok(octets)
    }

    /// A whole message that is not encrypted. The header's next payload is that of `chain`.
    ///
    /// # Errors
    /// As [`Self::to_bytes`].
    pub fn write_clear(self, chain: &Chain) -> Result<Vec<u8>, WriteError> {
        let header = Self {
            next_payload: chain.first(),
            ..self
        };
        header.message(chain.octets())
    }

    /// This header with `body` behind it.
    pub(crate) fn message(&self, body: &[u8]) -> Result<Vec<u8>, WriteError> {
        let header = self.to_bytes(HEADER_LENGTH.saturating_add(body.len()))?;
        Ok([&header[..], body].concat())
    }
}
