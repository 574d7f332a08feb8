//! The SA TEK payload (RFC 6407 §5.5): which traffic is protected by ESP, and how.

use gikev2::wire::writer::Writer;
use gikev2::wire::{ParseError, Spi, WriteError};

use super::attribute::{Attributes, EnumAttribute};
use super::endpoint::Endpoint;
use super::error::{WireError, expect_u8};
use super::payload::Payload;
use crate::crypto::{AesKeyLength, HashAlgorithm};

const PROTOCOL_ID_ESP: u8 = 1;
const TRANSFORM_ID_AES_CBC: u8 = 12;
const TRANSFORM_ID_AES_GCM_16: u8 = 20;

const ATTR_LIFE_TYPE: u16 = 1;
const ATTR_LIFE_DURATION: u16 = 2;
const LIFE_TYPE_SECONDS: u32 = 1;
const LIFE_TYPE_KILOBYTES: u32 = 2;

const ATTR_ENCAPSULATION_MODE: EnumAttribute<Encapsulation> = EnumAttribute::new(
    4,
    "encapsulation mode",
    "1 (tunnel) or 2 (transport)",
    &[(1, Encapsulation::Tunnel), (2, Encapsulation::Transport)],
);
const ATTR_AUTH_ALGORITHM: EnumAttribute<HashAlgorithm> = EnumAttribute::new(
    5,
    "ESP authentication algorithm",
    "2 (HMAC-SHA-1) or 5 (HMAC-SHA-256)",
    &[(2, HashAlgorithm::Sha1), (5, HashAlgorithm::Sha256)],
);
const ATTR_KEY_LENGTH: EnumAttribute<AesKeyLength> =
    EnumAttribute::new(6, "ESP key length", "128 or 256", AesKeyLength::VARIANTS_BY_KEY_BITS);
const ATTR_ADDRESS_PRESERVATION: EnumAttribute<AddressPreservation> = EnumAttribute::new(
    14,
    "address preservation",
    "1 to 4",
    &[
        (1, AddressPreservation::None),
        (2, AddressPreservation::Source),
        (3, AddressPreservation::Destination),
        (4, AddressPreservation::Both),
    ],
);
const ATTR_SA_DIRECTION: EnumAttribute<Direction> = EnumAttribute::new(
    15,
    "SA direction",
    "1 to 3",
    &[(1, Direction::Send), (2, Direction::Receive), (3, Direction::Both)],
);

/// Length in bytes of the salt that follows an AES-GCM key (RFC 4106 §4).
const SALT_LENGTH: usize = 4;

/// ESP encryption and integrity algorithms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EspTransform {
    /// AES-GCM with a 16-byte ICV.
    AesGcm(AesKeyLength),
    /// AES-CBC with HMAC, as used by older router deployments.
    AesCbc(AesKeyLength, HashAlgorithm),
}

impl EspTransform {
    /// Returns (encryption key length, integrity key length), in bytes. For AES-GCM, the encryption
    /// key includes the salt, and the integrity key length is 0.
    pub fn key_lengths(self) -> (usize, usize) {
        match self {
            Self::AesGcm(length) => (length.byte_len() + SALT_LENGTH, 0),
            Self::AesCbc(length, hash) => (length.byte_len(), hash.digest_len()),
        }
    }

    /// Returns whether the cipher uses counter mode. Counter mode must never reuse an IV with the
    /// same key, so each sender needs its own Sender-ID.
    pub fn is_counter_mode(self) -> bool {
        matches!(self, Self::AesGcm(_))
    }
}

/// ESP encapsulation mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encapsulation {
    /// Tunnel mode: the original packet is wrapped in an outer IP packet.
    Tunnel,
    /// Transport mode: the packet keeps its original IP header.
    Transport,
}

/// Addresses that are copied from the original packet to the outer header (RFC 6407 §5.5.1.1).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AddressPreservation {
    /// Neither address is preserved.
    None,
    /// Only the source address is preserved.
    Source,
    /// Only the destination address is preserved.
    Destination,
    /// Both addresses are preserved.
    #[default]
    Both,
}

/// Direction in which a member uses an SA.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Direction {
    /// The member only sends.
    Send,
    /// The member only receives.
    Receive,
    /// The member sends and receives.
    #[default]
    Both,
}

/// Policy of a TEK. The selectors are unidirectional, so return traffic needs its own policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TekPolicy {
    /// SPI of the ESP SA.
    pub spi: Spi,
    /// IP protocol of the traffic, or 0 for any protocol.
    pub protocol: u8,
    /// Source of the traffic.
    pub source: Endpoint,
    /// Destination of the traffic.
    pub destination: Endpoint,
    /// ESP encryption and integrity algorithms.
    pub transform: EspTransform,
    /// Tunnel or transport mode.
    pub encapsulation: Encapsulation,
    /// The inner IP addresses that are copied to the outer IP header.
    pub address_preservation: AddressPreservation,
    /// Direction in which the member uses the SA.
    pub direction: Direction,
    /// Remaining lifetime of the TEK in seconds.
    pub lifetime_seconds: u32,
    /// Volume-based lifetime in kilobytes, if any.
    pub lifetime_kilobytes: Option<u32>,
}

impl TekPolicy {
    /// Parses an SA TEK payload.
    ///
    /// # Errors
    /// [`WireError::Format`] if a field is missing, malformed or unsupported, or
    /// [`WireError::UnknownAttribute`].
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        expect_u8(&mut reader, "SA TEK protocol-ID", PROTOCOL_ID_ESP, "1 (ESP)")?;
        let protocol = reader.read_u8("protocol of the traffic")?;
        let source = Endpoint::parse(&mut reader, "source of the traffic")?;
        let destination = Endpoint::parse(&mut reader, "destination of the traffic")?;
        let transform_field = reader.field_location("ESP transform");
        let transform = reader.read_u8(transform_field.name)?;
        let spi_field = reader.field_location("SPI of the TEK");
        let spi = Spi(reader.read_u32(spi_field.name)?);
        if spi < Spi::MIN_UNRESERVED {
            return Err(spi_field.invalid_value_error("at least 256", spi.0).into());
        }
        let attributes = Attributes::parse(&mut reader)?;
        attributes.reject_unknown_attributes("SA TEK", |number| {
            matches!(number, 1 | 2 | 4..=6 | 14 | 15)
        })?;
        let key_length = ATTR_KEY_LENGTH.decode_required(&attributes)?;
        let transform = match (transform, ATTR_AUTH_ALGORITHM.decode_optional(&attributes)?) {
            (TRANSFORM_ID_AES_GCM_16, None) => EspTransform::AesGcm(key_length),
            (TRANSFORM_ID_AES_CBC, Some(hash)) => EspTransform::AesCbc(key_length, hash),
            (other, _) => {
                let expected = "20 (AES-GCM, 16-byte ICV) without an authentication algorithm, or 12 (AES-CBC) with one";
                return Err(transform_field.invalid_value_error(expected, other).into());
            }
        };
        let (seconds, kilobytes) = parse_lifetimes(&attributes)?;
        Ok(Self {
            spi,
            protocol,
            source,
            destination,
            transform,
            encapsulation: ATTR_ENCAPSULATION_MODE.decode_required(&attributes)?,
            address_preservation: ATTR_ADDRESS_PRESERVATION
                .decode_optional(&attributes)?
                .unwrap_or_default(),
            direction: ATTR_SA_DIRECTION.decode_optional(&attributes)?.unwrap_or_default(),
            lifetime_seconds: seconds
                .ok_or_else(|| attributes.missing_attribute_error("lifetime in seconds"))?,
            lifetime_kilobytes: kilobytes,
        })
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// Propagates errors from `writer`, which cannot occur in practice.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let (transform, key_length, integrity) = match self.transform {
            EspTransform::AesGcm(key_length) => (TRANSFORM_ID_AES_GCM_16, key_length, None),
            EspTransform::AesCbc(key_length, hash) => {
                (TRANSFORM_ID_AES_CBC, key_length, Some(hash))
            }
        };
        writer.write_u8(PROTOCOL_ID_ESP);
        writer.write_u8(self.protocol);
        self.source.write(writer);
        self.destination.write(writer);
        writer.write_u8(transform);
        writer.write_u32(self.spi.0);
        writer.write_short_attribute(ATTR_LIFE_TYPE, LIFE_TYPE_SECONDS as u16);
        writer.write_long_attribute(ATTR_LIFE_DURATION, &self.lifetime_seconds.to_be_bytes())?;
        if let Some(kilobytes) = self.lifetime_kilobytes {
            writer.write_short_attribute(ATTR_LIFE_TYPE, LIFE_TYPE_KILOBYTES as u16);
            writer.write_long_attribute(ATTR_LIFE_DURATION, &kilobytes.to_be_bytes())?;
        }
        ATTR_ENCAPSULATION_MODE.write(writer, self.encapsulation);
        if let Some(hash) = integrity {
            ATTR_AUTH_ALGORITHM.write(writer, hash);
        }
        ATTR_KEY_LENGTH.write(writer, key_length);
        ATTR_ADDRESS_PRESERVATION.write(writer, self.address_preservation);
        ATTR_SA_DIRECTION.write(writer, self.direction);
        Ok(())
    }
}

/// Parses the SA lifetimes and returns (seconds, kilobytes). Each lifetime is a pair of attributes:
/// Life Type, then Life Duration.
fn parse_lifetimes(attributes: &Attributes<'_>) -> Result<(Option<u32>, Option<u32>), ParseError> {
    let mut seconds = None;
    let mut kilobytes = None;
    for (life_type, duration) in attributes.iter().zip(attributes.iter().skip(1)) {
        if (life_type.attribute_type, duration.attribute_type)
            != (ATTR_LIFE_TYPE, ATTR_LIFE_DURATION)
        {
            continue;
        }
        let value = Some(duration.as_u32("life duration")?);
        match life_type.as_u32("life type")? {
            LIFE_TYPE_SECONDS => seconds = value,
            LIFE_TYPE_KILOBYTES => kilobytes = value,
            other => {
                return Err(life_type.invalid_value_error(
                    "life type",
                    "1 (seconds) or 2 (kilobytes)",
                    other,
                ));
            }
        }
    }
    Ok((seconds, kilobytes))
}
