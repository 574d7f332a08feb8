//! The SA TEK payload (RFC 6407 §5.5): which traffic is protected by ESP, and how.

use gikev2::wire::writer::Writer;
use gikev2::wire::{ParseError, Spi, WriteError};

use super::attribute::{Attributes, Choice};
use super::endpoint::Endpoint;
use super::error::{WireError, expect};
use super::payload::Payload;
use crate::crypto::{AesKeyLength, HashAlgorithm};

const ESP: u8 = 1;
const AES_CBC: u8 = 12;
const AES_GCM_16: u8 = 20;

const LIFE_TYPE: u16 = 1;
const LIFE_DURATION: u16 = 2;
const SECONDS: u32 = 1;
const KILOBYTES: u32 = 2;

const ENCAPSULATION: Choice<Encapsulation> = Choice::new(
    4,
    "encapsulation mode",
    "1, tunnel, or 2, transport",
    &[(1, Encapsulation::Tunnel), (2, Encapsulation::Transport)],
);
const AUTHENTICATION: Choice<HashAlgorithm> = Choice::new(
    5,
    "ESP authentication algorithm",
    "2, HMAC-SHA-1, or 5, HMAC-SHA-256",
    &[(2, HashAlgorithm::Sha1), (5, HashAlgorithm::Sha256)],
);
const KEY_LENGTH: Choice<AesKeyLength> =
    Choice::new(6, "ESP key length", "128 or 256", AesKeyLength::BY_BITS);
const ADDRESS_PRESERVATION: Choice<AddressPreservation> = Choice::new(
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
const DIRECTION: Choice<Direction> = Choice::new(
    15,
    "SA direction",
    "1 to 3",
    &[
        (1, Direction::Send),
        (2, Direction::Receive),
        (3, Direction::Both),
    ],
);

/// Octets of the salt behind a key of AES-GCM (RFC 4106 §4).
const SALT_LENGTH: usize = 4;

/// How packets are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EspTransform {
    /// AES-GCM with an ICV of 16 octets.
    AesGcm(AesKeyLength),
    /// AES-CBC with HMAC: what old groups of routers have.
    AesCbc(AesKeyLength, HashAlgorithm),
}

impl EspTransform {
    /// Octets of keying material for encryption, where AES-GCM has its salt, and of the integrity key, which it does without.
    pub fn key_lengths(self) -> (usize, usize) {
        match self {
            Self::AesGcm(length) => (length.octets() + SALT_LENGTH, 0),
            Self::AesCbc(length, hash) => (length.octets(), hash.length()),
        }
    }

    /// Whether two packets of one key may never have the same IV. Then each sender needs a Sender-ID of its own.
    pub fn is_counter_mode(self) -> bool {
        matches!(self, Self::AesGcm(_))
    }
}

/// How the original packet is carried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encapsulation {
    /// Inside of another packet.
    Tunnel,
    /// With its own header in front.
    Transport,
}

/// Which addresses of the original packet the outer header repeats (RFC 6407 §5.5.1.1).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AddressPreservation {
    /// None.
    None,
    /// The source.
    Source,
    /// The destination.
    Destination,
    /// Both.
    #[default]
    Both,
}

/// Who uses the SA for what.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Direction {
    /// The member only sends.
    Send,
    /// The member only receives.
    Receive,
    /// Both.
    #[default]
    Both,
}

/// Policy of a TEK. Source and destination are as sent: the way back needs a policy of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TekPolicy {
    /// The SPI.
    pub spi: Spi,
    /// IP protocol of the traffic; 0 is any.
    pub protocol: u8,
    /// Source of the traffic.
    pub source: Endpoint,
    /// Destination of the traffic.
    pub destination: Endpoint,
    /// How packets are encrypted.
    pub transform: EspTransform,
    /// How they are carried.
    pub encapsulation: Encapsulation,
    /// Addresses of the outer header.
    pub address_preservation: AddressPreservation,
    /// Who uses it for what.
    pub direction: Direction,
    /// Seconds until the TEK ends.
    pub lifetime_seconds: u32,
    /// Kilobytes after which it ends, if there is such a limit.
    pub lifetime_kilobytes: Option<u32>,
}

impl TekPolicy {
    /// Reads the payload.
    ///
    /// # Errors
    /// [`WireError::Format`] names what is missing, malformed or not supported; [`WireError::UnknownAttribute`].
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        expect(&mut reader, "SA TEK protocol-ID", ESP, "1, ESP")?;
        let protocol = reader.u8("protocol of the traffic")?;
        let source = Endpoint::parse(&mut reader, "source of the traffic")?;
        let destination = Endpoint::parse(&mut reader, "destination of the traffic")?;
        let transform_field = reader.field("ESP transform");
        let transform = reader.u8(transform_field.name)?;
        let spi_field = reader.field("SPI of the TEK");
        let spi = Spi(reader.u32(spi_field.name)?);
        if spi < Spi::LOWEST {
            return Err(spi_field.invalid("at least 256", spi.0).into());
        }
        let attributes = Attributes::parse(&mut reader)?;
        attributes.only("SA TEK", |number| matches!(number, 1 | 2 | 4..=6 | 14 | 15))?;
        let key_length = KEY_LENGTH.required(&attributes)?;
        let transform = match (transform, AUTHENTICATION.find(&attributes)?) {
            (AES_GCM_16, None) => EspTransform::AesGcm(key_length),
            (AES_CBC, Some(hash)) => EspTransform::AesCbc(key_length, hash),
            (other, _) => {
                let expected = "20, AES-GCM with an ICV of 16 octets and no authentication algorithm, or 12, AES-CBC with one";
                return Err(transform_field.invalid(expected, other).into());
            }
        };
        let (seconds, kilobytes) = lifetimes(&attributes)?;
        Ok(Self {
            spi,
            protocol,
            source,
            destination,
            transform,
            encapsulation: ENCAPSULATION.required(&attributes)?,
            address_preservation: ADDRESS_PRESERVATION.find(&attributes)?.unwrap_or_default(),
            direction: DIRECTION.find(&attributes)?.unwrap_or_default(),
            lifetime_seconds: seconds.ok_or_else(|| attributes.missing("lifetime in seconds"))?,
            lifetime_kilobytes: kilobytes,
        })
    }

    /// Writes the payload's body.
    ///
    /// # Errors
    /// None that can happen; the writer's type says otherwise.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let (transform, key_length, integrity) = match self.transform {
            EspTransform::AesGcm(key_length) => (AES_GCM_16, key_length, None),
            EspTransform::AesCbc(key_length, hash) => (AES_CBC, key_length, Some(hash)),
        };
        writer.u8(ESP);
        writer.u8(self.protocol);
        self.source.write(writer);
        self.destination.write(writer);
        writer.u8(transform);
        writer.u32(self.spi.0);
        writer.short_attribute(LIFE_TYPE, SECONDS as u16);
        writer.long_attribute(LIFE_DURATION, &self.lifetime_seconds.to_be_bytes())?;
        if let Some(kilobytes) = self.lifetime_kilobytes {
            writer.short_attribute(LIFE_TYPE, KILOBYTES as u16);
            writer.long_attribute(LIFE_DURATION, &kilobytes.to_be_bytes())?;
        }
        ENCAPSULATION.write(writer, self.encapsulation);
        if let Some(hash) = integrity {
            AUTHENTICATION.write(writer, hash);
        }
        KEY_LENGTH.write(writer, key_length);
        ADDRESS_PRESERVATION.write(writer, self.address_preservation);
        DIRECTION.write(writer, self.direction);
        Ok(())
    }
}

/// Seconds and kilobytes. Each duration stands behind its type.
fn lifetimes(attributes: &Attributes<'_>) -> Result<(Option<u32>, Option<u32>), ParseError> {
    let (mut seconds, mut kilobytes) = (None, None);
    for (life_type, duration) in attributes.iter().zip(attributes.iter().skip(1)) {
        if (life_type.number, duration.number) != (LIFE_TYPE, LIFE_DURATION) {
            continue;
        }
        let value = Some(duration.as_number("life duration")?);
        match life_type.as_number("life type")? {
            SECONDS => seconds = value,
            KILOBYTES => kilobytes = value,
            other => {
                return Err(life_type.invalid("life type", "1, seconds, or 2, kilobytes", other));
            }
        }
    }
    Ok((seconds, kilobytes))
}
