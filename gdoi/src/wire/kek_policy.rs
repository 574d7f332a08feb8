//! The SA KEK payload (RFC 6407 §5.3), which specifies how rekey (GROUPKEY-PUSH) messages are
//! protected.

use gikev2::wire::writer::Writer;
use gikev2::wire::{RekeySpi, WriteError};

use super::attribute::{Attributes, EnumAttribute};
use super::endpoint::Endpoint;
use super::error::{WireError, expect_u8};
use super::payload::Payload;
use crate::crypto::{AesKeyLength, HashAlgorithm};

const IP_PROTOCOL_UDP: u8 = 17;

const ATTR_KEK_ALGORITHM: EnumAttribute<()> =
    EnumAttribute::new(2, "KEK algorithm", "3 (AES-CBC)", &[(3, ())]);
const ATTR_KEK_KEY_LENGTH: EnumAttribute<AesKeyLength> =
    EnumAttribute::new(3, "KEK key length", "128 or 256", AesKeyLength::VARIANTS_BY_KEY_BITS);
const ATTR_KEK_LIFETIME: u16 = 4;
const ATTR_SIGNATURE_HASH_ALGORITHM: EnumAttribute<HashAlgorithm> = EnumAttribute::new(
    5,
    "hash of rekey signatures",
    "2 (SHA-1) or 3 (SHA-256)",
    &[(2, HashAlgorithm::Sha1), (3, HashAlgorithm::Sha256)],
);
const ATTR_SIGNATURE_ALGORITHM: EnumAttribute<()> =
    EnumAttribute::new(6, "algorithm of rekey signatures", "1 (RSA)", &[(1, ())]);
const ATTR_SIGNATURE_KEY_LENGTH: u16 = 7;
/// The attribute that requests rekey acknowledgements (RFC 8263 §2).
const ATTR_ACK_REQUESTED: EnumAttribute<()> =
    EnumAttribute::new(9, "acknowledgement of rekeys", "1 (HMAC-SHA-256 with the KEK)", &[(1, ())]);
/// First private-use (vendor-specific) attribute type in an SA KEK payload.
///
/// Unknown attributes are normally rejected. Private-use attributes are safe to ignore, because
/// routers use them only for rekey settings.
const FIRST_PRIVATE_ATTRIBUTE: u16 = 128;

/// Policy of a KEK. Only AES-CBC encryption and RSA PKCS #1 v1.5 signatures are supported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KekPolicy {
    /// Source address of rekey messages. This value is unreliable: after a failover, rekeys come
    /// from another key server.
    pub source: Endpoint,
    /// Destination address of rekey messages. If it is a multicast address, the member joins that
    /// multicast group.
    pub destination: Endpoint,
    /// SPI of the KEK.
    pub spi: RekeySpi,
    /// Length of the key.
    pub key_length: AesKeyLength,
    /// Remaining lifetime of the KEK in seconds.
    pub lifetime_seconds: u32,
    /// Hash algorithm for rekey signatures.
    pub signature_hash: HashAlgorithm,
    /// Advertised size of the rekey signing key, in bits. Not validated, because routers send the
    /// size of the DER-encoded key instead of the size of the RSA modulus.
    pub signature_key_bits: Option<u16>,
    /// Whether the key server requests acknowledgements (RFC 8263).
    pub ack_requested: bool,
    /// Types of the private-use attributes that were ignored.
    pub ignored_attributes: Vec<u16>,
}

impl KekPolicy {
    /// Parses an SA KEK payload.
    ///
    /// # Errors
    /// [`WireError::Format`] if a field is missing, malformed or unsupported, or
    /// [`WireError::UnknownAttribute`].
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        expect_u8(&mut reader, "SA KEK protocol", IP_PROTOCOL_UDP, "17 (UDP)")?;
        let source = Endpoint::parse(&mut reader, "SA KEK source")?;
        let destination = Endpoint::parse(&mut reader, "SA KEK destination")?;
        let spi = RekeySpi(reader.read_array("SPI of the KEK")?);
        reader.take("SA KEK reserved", 4)?;
        let attributes = Attributes::parse(&mut reader)?;
        // Reject unknown attributes, but tolerate attribute 1 (KEK_MANAGEMENT_ALGORITHM). It names
        // a scheme for revoking a member's keys, such as a logical key hierarchy (LKH). It has no
        // effect unless the key server also sends keys for that scheme.
        attributes.reject_unknown_attributes(
            "SA KEK",
            |number| matches!(number, 1..=7 | 9 | FIRST_PRIVATE_ATTRIBUTE..),
        )?;
        ATTR_KEK_ALGORITHM.decode_required(&attributes)?;
        ATTR_SIGNATURE_ALGORITHM.decode_required(&attributes)?;
        let lifetime = attributes.find_u32(ATTR_KEK_LIFETIME, "KEK lifetime")?;
        let bits = attributes.find_u32(ATTR_SIGNATURE_KEY_LENGTH, "length of the signing key")?;
        let numbers = attributes.iter().map(|attribute| attribute.attribute_type);
        Ok(Self {
            source,
            destination,
            spi,
            key_length: ATTR_KEK_KEY_LENGTH.decode_required(&attributes)?,
            lifetime_seconds: lifetime
                .ok_or_else(|| attributes.missing_attribute_error("KEK lifetime"))?,
            signature_hash: ATTR_SIGNATURE_HASH_ALGORITHM.decode_required(&attributes)?,
            signature_key_bits: bits.and_then(|bits| bits.try_into().ok()),
            ack_requested: ATTR_ACK_REQUESTED.decode_optional(&attributes)?.is_some(),
            ignored_attributes: numbers
                .filter(|number| *number >= FIRST_PRIVATE_ATTRIBUTE)
                .collect(),
        })
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// Propagates errors from `writer`, which cannot occur in practice.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        writer.write_u8(IP_PROTOCOL_UDP);
        self.source.write(writer);
        self.destination.write(writer);
        writer.write_bytes(&self.spi.0);
        writer.write_u32(0);
        ATTR_KEK_ALGORITHM.write(writer, ());
        ATTR_KEK_KEY_LENGTH.write(writer, self.key_length);
        writer.write_long_attribute(ATTR_KEK_LIFETIME, &self.lifetime_seconds.to_be_bytes())?;
        ATTR_SIGNATURE_HASH_ALGORITHM.write(writer, self.signature_hash);
        ATTR_SIGNATURE_ALGORITHM.write(writer, ());
        if let Some(bits) = self.signature_key_bits {
            writer.write_short_attribute(ATTR_SIGNATURE_KEY_LENGTH, bits);
        }
        if self.ack_requested {
            ATTR_ACK_REQUESTED.write(writer, ());
        }
        Ok(())
    }
}
