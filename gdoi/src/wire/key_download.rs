//! The Key Download payload (RFC 6407 §5.6). The keys inside it are not encrypted separately (no
//! key wrap). Only the encryption of the enclosing message protects them.

use gikev2::Secret;
use gikev2::wire::reader::Reader;
use gikev2::wire::writer::{Writer, length_to_u8, length_to_u16};
use gikev2::wire::{FieldLocation, ParseError, RekeySpi, Spi, WriteError};

use super::attribute::Attributes;
use super::error::WireError;
use super::payload::Payload;

const KEY_PACKET_TEK: u8 = 1;
const KEY_PACKET_KEK: u8 = 2;
const KEY_PACKET_SENDER_ID: u8 = 4;

/// Attribute that holds a TEK's encryption key, or a KEK's IV and key.
const ATTR_ENCRYPTION_KEY: u16 = 1;
const ATTR_INTEGRITY_KEY: u16 = 2;
const ATTR_SIGNATURE_KEY: u16 = 2;
const ATTR_SENDER_ID_BITS: u16 = 1;
const ATTR_SENDER_ID_VALUE: u16 = 2;

/// A Key Download payload: the group's keys and one member's Sender-IDs.
#[derive(Default, PartialEq, Eq)]
pub struct KeyDownload {
    /// Keys that protect rekey (GROUPKEY-PUSH) messages.
    pub kek: Option<KekKeys>,
    /// Keys for the ESP SAs.
    pub teks: Vec<TekKeys>,
    /// Sender-IDs for the exclusive use of the member.
    pub sender_ids: Option<SenderIds>,
}

/// Key material of a KEK.
#[derive(PartialEq, Eq)]
pub struct KekKeys {
    /// SPI of the KEK.
    pub spi: RekeySpi,
    /// A 16-byte IV followed by the AES key. All rekey messages use this same IV.
    pub iv_and_key: Secret,
    /// Public key for verifying rekey signatures, as a DER-encoded SubjectPublicKeyInfo. A rekey
    /// can omit it if it has not changed.
    pub signature_key: Option<Vec<u8>>,
}

/// Key material of a TEK.
#[derive(PartialEq, Eq)]
pub struct TekKeys {
    /// SPI of the TEK.
    pub spi: Spi,
    /// Encryption key, followed by the salt for AES-GCM.
    pub encryption: Secret,
    /// Integrity key. `None` for AES-GCM.
    pub integrity: Option<Secret>,
}

/// Sender-IDs, which form the leading bits of a sender's IVs (RFC 6054).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderIds {
    /// Width of a Sender-ID in bits, from 1 to 32.
    pub bits: u8,
    /// Sender-IDs assigned to the member.
    pub values: Vec<u32>,
}

impl std::fmt::Debug for KeyDownload {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let teks: Vec<Spi> = self.teks.iter().map(|tek| tek.spi).collect();
        formatter
            .debug_struct("KeyDownload")
            .field("kek", &self.kek.as_ref().map(|kek| kek.spi))
            .field("teks", &teks)
            .field("sender_ids", &self.sender_ids)
            .finish_non_exhaustive()
    }
}

impl KeyDownload {
    /// Parses a Key Download payload.
    ///
    /// # Errors
    /// [`WireError`] if a field is missing, malformed or unknown.
    pub fn parse(payload: &Payload<'_>) -> Result<Self, WireError> {
        let mut reader = payload.reader();
        let count = reader.read_u16("number of key packets")?;
        reader.read_u16("KD reserved")?;
        let mut download = Self::default();
        for _ in 0..count {
            download.parse_key_packet(&mut reader)?;
        }
        reader.expect_end("KD")?;
        Ok(download)
    }

    fn parse_key_packet(&mut self, reader: &mut Reader<'_>) -> Result<(), ParseError> {
        let field = reader.field_location("type of a key packet");
        let packet_type = reader.read_u8(field.name)?;
        reader.read_u8("reserved byte of a key packet")?;
        let mut packet = reader.read_length_prefixed("key packet")?;
        let size = packet.read_u8("SPI size of a key packet")?;
        let spi = packet.take("SPI of a key packet", usize::from(size))?;
        let attributes = Attributes::parse(&mut packet)?;
        // Keep the attribute value out of the error, because it may contain key material.
        if let Some(other) = attributes.iter().find(|it| !matches!(it.attribute_type, 1 | 2)) {
            let number = u32::from(other.attribute_type);
            return Err(other.invalid_value_error("attribute of a key packet", "1 or 2", number));
        }
        let duplicate = |name| FieldLocation::new(name, field.offset).duplicate_field_error();
        match (packet_type, spi) {
            (KEY_PACKET_TEK, [a, b, c, d]) => {
                let integrity = attributes.find(ATTR_INTEGRITY_KEY);
                self.teks.push(TekKeys {
                    spi: Spi(u32::from_be_bytes([*a, *b, *c, *d])),
                    encryption: extract_encryption_key(&attributes, "encryption key of a TEK")?,
                    integrity: integrity.map(|it| Secret::from_slice(it.value)),
                });
            }
            (KEY_PACKET_KEK, _) if self.kek.is_some() => {
                return Err(duplicate("key packet of a KEK"));
            }
            (KEY_PACKET_KEK, spi) if spi.len() == 16 => {
                let signature_key = attributes.find(ATTR_SIGNATURE_KEY);
                let mut bytes = [0; 16];
                bytes.copy_from_slice(spi);
                self.kek = Some(KekKeys {
                    spi: RekeySpi(bytes),
                    iv_and_key: extract_encryption_key(&attributes, "key of a KEK")?,
                    signature_key: signature_key.map(|it| it.value.to_vec()),
                });
            }
            (KEY_PACKET_SENDER_ID, _) if self.sender_ids.is_some() => {
                return Err(duplicate("key packet with Sender-IDs"));
            }
            (KEY_PACKET_SENDER_ID, []) => self.sender_ids = Some(SenderIds::parse(&attributes)?),
            _ => {
                let expected = "1 (TEK), 2 (KEK) or 4 (Sender-IDs) with an SPI of 4, 16 or 0 bytes";
                return Err(field.invalid_value_error(expected, packet_type));
            }
        }
        Ok(())
    }

    /// Writes the payload body.
    ///
    /// # Errors
    /// [`WriteError`] if a count or length overflows its field.
    pub fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        let packets = self.teks.len()
            + usize::from(self.kek.is_some())
            + usize::from(self.sender_ids.is_some());
        writer.write_u16(length_to_u16("number of key packets", packets)?);
        writer.write_u16(0);
        if let Some(kek) = &self.kek {
            write_key_packet(writer, KEY_PACKET_KEK, &kek.spi.0, |writer| {
                writer.write_long_attribute(ATTR_ENCRYPTION_KEY, kek.iv_and_key.as_bytes())?;
                let mut signature_key = kek.signature_key.iter();
                signature_key
                    .try_for_each(|key| writer.write_long_attribute(ATTR_SIGNATURE_KEY, key))
            })?;
        }
        for tek in &self.teks {
            write_key_packet(writer, KEY_PACKET_TEK, &tek.spi.0.to_be_bytes(), |writer| {
                writer.write_long_attribute(ATTR_ENCRYPTION_KEY, tek.encryption.as_bytes())?;
                let mut integrity = tek.integrity.iter();
                integrity.try_for_each(|key| {
                    writer.write_long_attribute(ATTR_INTEGRITY_KEY, key.as_bytes())
                })
            })?;
        }
        if let Some(SenderIds { bits, values }) = &self.sender_ids {
            write_key_packet(writer, KEY_PACKET_SENDER_ID, &[], |writer| {
                writer.write_short_attribute(ATTR_SENDER_ID_BITS, u16::from(*bits));
                let mut values = values.iter();
                values.try_for_each(|value| {
                    writer.write_long_attribute(ATTR_SENDER_ID_VALUE, &value.to_be_bytes())
                })
            })?;
        }
        Ok(())
    }
}

fn write_key_packet(
    writer: &mut Writer,
    packet_type: u8,
    spi: &[u8],
    content: impl FnOnce(&mut Writer) -> Result<(), WriteError>,
) -> Result<(), WriteError> {
    writer.write_length_prefixed("key packet", [packet_type, 0], |writer| {
        writer.write_u8(length_to_u8("SPI of a key packet", spi.len())?);
        writer.write_bytes(spi);
        content(writer)
    })
}

fn extract_encryption_key(
    attributes: &Attributes<'_>,
    field: &'static str,
) -> Result<Secret, ParseError> {
    let key = attributes.find(ATTR_ENCRYPTION_KEY);
    let key = key.ok_or_else(|| attributes.missing_attribute_error(field))?;
    Ok(Secret::from_slice(key.value))
}

impl SenderIds {
    fn parse(attributes: &Attributes<'_>) -> Result<Self, ParseError> {
        const SENDER_ID_BITS_FIELD_NAME: &str = "bits of a Sender-ID";
        let found = attributes.find(ATTR_SENDER_ID_BITS);
        let found =
            found.ok_or_else(|| attributes.missing_attribute_error(SENDER_ID_BITS_FIELD_NAME))?;
        let number = found.as_u32(SENDER_ID_BITS_FIELD_NAME)?;
        let bits = u8::try_from(number).ok();
        let bits = bits.filter(|bits| (1..=32).contains(bits));
        let bits = bits.ok_or_else(|| {
            found.invalid_value_error(SENDER_ID_BITS_FIELD_NAME, "1 to 32", number)
        })?;
        let values = attributes.iter().filter(|it| it.attribute_type == ATTR_SENDER_ID_VALUE);
        let values = values.map(|it| match it.as_u32("Sender-ID")? {
            value if u64::from(value) >> bits == 0 => Ok(value),
            value => Err(it.invalid_value_error(
                "Sender-ID",
                "a value that fits the Sender-ID width",
                value,
            )),
        });
        let values = values.collect::<Result<_, _>>()?;
        Ok(Self { bits, values })
    }
}
