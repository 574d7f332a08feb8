//! The SA KEK payload (RFC 6407 §5.3): how PUSH messages are protected.

use gikev2::wire::writer::Writer;
use gikev2::wire::{RekeySpi, WriteError};

use super::attribute::{Attributes, Choice};
use super::endpoint::Endpoint;
use super::error::{WireError, expect};
use super::payload::Payload;
use crate::crypto::{AesKeyLength, HashAlgorithm};

const UDP: u8 = 17;

const ALGORITHM: Choice<()> = Choice::new(2, "KEK algorithm", "3, AES-CBC", &[(3, ())]);
const KEY_LENGTH: Choice<AesKeyLength> =
    Choice::new(3, "KEK key length", "128 or 256", AesKeyLength::BY_BITS);
const LIFETIME: u16 = 4;
const SIGNATURE_HASH: Choice<HashAlgorithm> = Choice::new(
    5,
    "hash of rekey signatures",
    "2, SHA-1, or 3, SHA-256",
    &[(2, HashAlgorithm::Sha1), (3, HashAlgorithm::Sha256)],
);
const SIGNATURE: Choice<()> = Choice::new(6, "algorithm of rekey signatures", "1, RSA", &[(1, ())]);
const SIGNATURE_KEY_LENGTH: u16 = 7;
/// RFC 8263 §2.
const ACKNOWLEDGEMENT: Choice<()> = Choice::new(
    9,
    "acknowledgement of rekeys",
    "1, HMAC-SHA-256 with the KEK",
    &[(1, ())],
);
/// From here on attributes are for private use. Those of routers concern rekeys only, and are passed over.
const FIRST_PRIVATE: u16 = 128;

/// Policy of a KEK. It encrypts with AES-CBC and signs with RSA, PKCS #1 v1.5: nothing else is accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KekPolicy {
    /// Where PUSH messages come from. Not to be relied on: after a fail-over it is another key server.
    pub source: Endpoint,
    /// Where they go to. A member joins it when it is a multicast address.
    pub destination: Endpoint,
    /// The SPI.
    pub spi: RekeySpi,
    /// Length of the key.
    pub key_length: AesKeyLength,
    /// Seconds until the KEK ends.
    pub lifetime_seconds: u32,
    /// Hash of the signatures.
    pub signature_hash: HashAlgorithm,
    /// Bits of the signing key. Routers put the length of its whole DER encoding here: nothing to check.
    pub signature_key_bits: Option<u16>,
    /// Whether the key server wants acknowledgements (RFC 8263).
    pub acknowledged: bool,
    /// Attributes for private use that were passed over.
    pub ignored: Vec<u16>,
}

impl KekPolicy {
    /// Reads the payload.
    ///
    /// # Errors
    /// [`WireError::Format`] names what is missing, malformed or not supported; [`WireError::UnknownAttribute`].
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        expect(&mut reader, "SA KEK protocol", UDP, "17, UDP")?;
        let source = Endpoint::parse(&mut reader, "SA KEK source")?;
        let destination = Endpoint::parse(&mut reader, "SA KEK destination")?;
        let spi = RekeySpi(reader.array("SPI of the KEK")?);
        reader.take("SA KEK reserved", 4)?;
        let attributes = Attributes::parse(&mut reader)?;
        // 1 says how members are excluded. Without keys for that there is nothing to do about it.
        attributes.only(
            "SA KEK",
            |number| matches!(number, 1..=7 | 9 | FIRST_PRIVATE..),
        )?;
        ALGORITHM.required(&attributes)?;
        SIGNATURE.required(&attributes)?;
        let lifetime = attributes.number(LIFETIME, "KEK lifetime")?;
        let bits = attributes.number(SIGNATURE_KEY_LENGTH, "length of the signing key")?;
        let numbers = attributes.iter().map(|attribute| attribute.number);
        Ok(Self {
            source,
            destination,
            spi,
            key_length: KEY_LENGTH.required(&attributes)?,
            lifetime_seconds: lifetime.ok_or_else(|| attributes.missing("KEK lifetime"))?,
            signature_hash: SIGNATURE_HASH.required(&attributes)?,
            signature_key_bits: bits.and_then(|bits| bits.try_into().ok()),
            acknowledged: ACKNOWLEDGEMENT.find(&attributes)?.is_some(),
            ignored: numbers.filter(|number| *number >= FIRST_PRIVATE).collect(),
        })
    }

    /// Writes the payload's body.
    ///
    /// # Errors
    /// None that can happen; the writer's type says otherwise.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.u8(UDP);
        self.source.write(writer);
        self.destination.write(writer);
        writer.bytes(&self.spi.0);
        writer.u32(0);
        ALGORITHM.write(writer, ());
        KEY_LENGTH.write(writer, self.key_length);
        writer.long_attribute(LIFETIME, &self.lifetime_seconds.to_be_bytes())?;
        SIGNATURE_HASH.write(writer, self.signature_hash);
        SIGNATURE.write(writer, ());
        if let Some(bits) = self.signature_key_bits {
            writer.short_attribute(SIGNATURE_KEY_LENGTH, bits);
        }
        if self.acknowledged {
            ACKNOWLEDGEMENT.write(writer, ());
        }
        Ok(())
    }
}
