//! Key Download payload (RFC 9838 §4.5).

use super::attribute::Attribute;
use super::error::{FieldLocation, ParseError, WriteError};
use super::gsa::attributes::{AttributeReader, RawAttribute};
use super::gsa::check_spi_size;
use super::reader::Reader;
use super::registry::{GroupKeyBagAttributeType, MemberKeyBagAttributeType, ProtocolId};
use super::spi::{RekeySpi, Spi};
use super::writer::Writer;

/// Maximum number of key bags in a KD payload.
pub const MAX_KEY_BAGS: usize = 512;
/// Maximum number of attributes in one entry (key bag) of a Key Download payload. The limit is high
/// because a rekey may carry one encrypted key per subtree of the logical key hierarchy.
pub const MAX_ATTRIBUTES_PER_KEY_BAG: usize = 4096;
/// Valid lengths of a wrapped key (RFC 5649), in bytes. The maximum corresponds to a 256-byte
/// plaintext key (RFC 9838 §4.4.2.1.2).
const WRAPPED_KEY_LEN_RANGE: std::ops::RangeInclusive<usize> = 16..=264;
/// Maximum length of an AUTH_KEY in bytes. An 8192-bit RSA key needs about 1060.
const MAX_AUTH_KEY_LEN: usize = 2048;

/// The KD payload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyDownload {
    /// The payload's entries, called key bags. Each holds either one SA's keys or member-specific
    /// keys.
    pub bags: Vec<KeyBag>,
}

/// An entry in a Key Download payload. It holds either one SA's keys or member-specific keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyBag {
    /// The key of the Rekey SA.
    Rekey(RekeyKeyBag),
    /// The key of a data SA.
    Data(DataKeyBag),
    /// The member's LKH keys, Sender-IDs and rekey verification key.
    Member(MemberKeyBag),
}

/// A Rekey SA's entry in a Key Download payload (a Group Key Bag, RFC 9838 §4.5.2). It holds one or
/// more encrypted copies of the SA's keying material.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RekeyKeyBag {
    /// The SPI of the Rekey SA.
    pub spi: RekeySpi,
    /// One or more encrypted copies of the Rekey SA key (SA_KEY attributes). Each copy has Key ID
    /// 0, which denotes SA keying material.
    pub sa_keys: Vec<WrappedKey>,
    /// Unknown attributes, which are ignored.
    pub unknown: Vec<Attribute>,
}

/// The Key Download entry (Group Key Bag) for a data SA (RFC 9838 §4.5.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataKeyBag {
    /// The SA's protocol: ESP or AH.
    pub protocol: ProtocolId,
    /// The SPI of the data SA.
    pub spi: Spi,
    /// The SA's encrypted key (SA_KEY attribute). Its `key_id` is 0, which denotes SA keying
    /// material. Its `kwk_id` is 0, which denotes the default key-wrapping key.
    pub sa_key: WrappedKey,
    /// Unknown attributes, which are ignored.
    pub unknown: Vec<Attribute>,
}

/// The Key Download entry for data that is not tied to one SA (RFC 9838 §4.5.3). It holds logical
/// key hierarchy (LKH) keys, Sender-IDs and the public key that verifies rekeys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberKeyBag {
    /// Encrypted keys from the logical key hierarchy (WRAP_KEY attributes). Each has a non-zero Key
    /// ID.
    pub wrap_keys: Vec<WrappedKey>,
    /// AUTH_KEY: the public key for verifying GSA_REKEY signatures, as a DER SubjectPublicKeyInfo.
    pub auth_key: Option<Vec<u8>>,
    /// GM_SENDER_ID: Sender-IDs for this member's exclusive use.
    pub sender_ids: Vec<u32>,
    /// Unknown attributes, which are ignored.
    pub unknown: Vec<Attribute>,
}

/// A key encrypted with another key (RFC 9838 §4.5.4).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WrappedKey {
    /// The Key ID: 0 for SA keying material, otherwise the ID of an LKH key.
    pub key_id: u32,
    /// The ID of the key that encrypted this key (the key-wrapping key, KWK). Zero selects the
    /// default, GSK_w, which belongs to the SA that carries the message.
    pub kwk_id: u32,
    /// Output of the key wrap algorithm.
    pub encrypted: Vec<u8>,
}

impl WrappedKey {
    fn parse(mut reader: Reader<'_>) -> Result<Self, ParseError> {
        let key_id = reader.read_u32("Key ID")?;
        let kwk_id = reader.read_u32("KWK ID")?;
        let field = reader.field_location("encrypted key");
        let encrypted = reader.take_rest();
        if !WRAPPED_KEY_LEN_RANGE.contains(&encrypted.len()) || !encrypted.len().is_multiple_of(8) {
            let expected = "a multiple of 8 from 16 to 264";
            return Err(field.length_error(expected, encrypted.len()));
        }
        Ok(Self { key_id, kwk_id, encrypted: encrypted.to_vec() })
    }

    fn write(&self, writer: &mut Writer, attribute_type: u16) -> Result<(), WriteError> {
        let key_id = self.key_id.to_be_bytes();
        let kwk_id = self.kwk_id.to_be_bytes();
        let value = [&key_id[..], &kwk_id, &self.encrypted].concat();
        writer.write_long_attribute(attribute_type, &value)
    }
}

impl KeyDownload {
    /// Returns the Rekey SA's key bag, if any.
    pub fn rekey_sa_key_bag(&self) -> Option<&RekeyKeyBag> {
        self.bags.iter().find_map(|bag| match bag {
            KeyBag::Rekey(bag) => Some(bag),
            KeyBag::Data(_) | KeyBag::Member(_) => None,
        })
    }

    /// Returns the key bags of the data SAs.
    pub fn data_sa_key_bags(&self) -> impl Iterator<Item = &DataKeyBag> {
        self.bags.iter().filter_map(|bag| match bag {
            KeyBag::Data(bag) => Some(bag),
            KeyBag::Rekey(_) | KeyBag::Member(_) => None,
        })
    }

    /// Returns the Member Key Bag, if any.
    pub fn member_key_bag(&self) -> Option<&MemberKeyBag> {
        self.bags.iter().find_map(|bag| match bag {
            KeyBag::Member(bag) => Some(bag),
            KeyBag::Rekey(_) | KeyBag::Data(_) => None,
        })
    }

    /// Returns the encrypted LKH keys (WRAP_KEY attributes), or an empty slice if there are none.
    pub(crate) fn wrap_keys(&self) -> &[WrappedKey] {
        self.member_key_bag().map_or(&[], |bag| &bag.wrap_keys)
    }

    /// Parses the payload body. Only the structure is checked, so the caller must validate the
    /// keys.
    pub(crate) fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let mut download = Self::default();
        while !reader.is_empty() {
            let offset = reader.offset();
            if download.bags.len() == MAX_KEY_BAGS {
                return Err(
                    FieldLocation::new("key bags", offset).too_many_items_error(MAX_KEY_BAGS)
                );
            }
            let protocol = ProtocolId(reader.read_u8("key bag protocol")?);
            let spi_size = reader.read_u8("key bag SPI size")?;
            let mut body = reader.read_length_prefixed("key bag")?;
            let bag = if protocol == ProtocolId::NONE {
                if download.member_key_bag().is_some() {
                    return Err(
                        FieldLocation::new("Member Key Bag", offset).duplicate_field_error()
                    );
                }
                KeyBag::Member(MemberKeyBag::parse(&mut body)?)
            } else {
                check_spi_size(protocol, spi_size, offset)?;
                parse_group_key_bag(protocol, &mut body, offset)?
            };
            if matches!(bag, KeyBag::Rekey(_)) && download.rekey_sa_key_bag().is_some() {
                return Err(FieldLocation::new("Group Key Bag of the Rekey SA", offset)
                    .duplicate_field_error());
            }
            download.bags.push(bag);
        }
        Ok(download)
    }

    pub(crate) fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        for bag in &self.bags {
            match bag {
                KeyBag::Rekey(bag) => {
                    let head = [ProtocolId::GIKE_UPDATE.0, 16];
                    writer.write_length_prefixed("Group Key Bag", head, |writer| {
                        writer.write_bytes(&bag.spi.0);
                        write_group_key_bag(writer, &bag.sa_keys, &bag.unknown)
                    })?;
                }
                KeyBag::Data(bag) => {
                    writer.write_length_prefixed(
                        "Group Key Bag",
                        [bag.protocol.0, 4],
                        |writer| {
                            writer.write_u32(bag.spi.0);
                            let keys = std::slice::from_ref(&bag.sa_key);
                            write_group_key_bag(writer, keys, &bag.unknown)
                        },
                    )?;
                }
                KeyBag::Member(bag) => {
                    writer.write_length_prefixed("Member Key Bag", [0, 0], |writer| {
                        bag.write(writer)
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// Parses a Group Key Bag, which holds one SA's SPI and key attributes.
fn parse_group_key_bag(
    protocol: ProtocolId,
    reader: &mut Reader<'_>,
    offset: usize,
) -> Result<KeyBag, ParseError> {
    let missing = FieldLocation::new("SA_KEY", offset).missing_field_error();
    if protocol == ProtocolId::GIKE_UPDATE {
        let spi = RekeySpi(reader.read_array("key bag SPI")?);
        let (sa_keys, unknown) = parse_sa_keys(reader)?;
        if sa_keys.is_empty() {
            return Err(missing);
        }
        return Ok(KeyBag::Rekey(RekeyKeyBag { spi, sa_keys, unknown }));
    }
    let spi = Spi(reader.read_u32("key bag SPI")?);
    let (mut sa_keys, unknown) = parse_sa_keys(reader)?;
    let sa_key = sa_keys.pop().ok_or(missing)?;
    if !sa_keys.is_empty() {
        return Err(FieldLocation::new("SA_KEY of a data SA", offset).duplicate_field_error());
    }
    Ok(KeyBag::Data(DataKeyBag { protocol, spi, sa_key, unknown }))
}

/// Parses one SA's key attributes. Returns the wrapped keys (SA_KEY) and any unknown attributes.
fn parse_sa_keys(reader: &mut Reader<'_>) -> Result<(Vec<WrappedKey>, Vec<Attribute>), ParseError> {
    let mut sa_keys = Vec::new();
    let mut unknown = Vec::new();
    let mut attributes = AttributeReader::new(reader, MAX_ATTRIBUTES_PER_KEY_BAG);
    while let Some(attribute) = attributes.next_attribute()? {
        match GroupKeyBagAttributeType(attribute.attribute_type) {
            GroupKeyBagAttributeType::SA_KEY => {
                let key = WrappedKey::parse(attribute.tlv_value("SA_KEY")?)?;
                if key.key_id != 0 {
                    let field = attribute.field_location("Key ID of an SA_KEY");
                    return Err(field.invalid_value_error("0", key.key_id));
                }
                sa_keys.push(key);
            }
            _ => unknown.push(attribute.to_attribute()),
        }
    }
    Ok((sa_keys, unknown))
}

/// Encodes one SA's key attributes: the wrapped keys (SA_KEY), then any unknown attributes.
fn write_group_key_bag(
    writer: &mut Writer,
    sa_keys: &[WrappedKey],
    unknown: &[Attribute],
) -> Result<(), WriteError> {
    if sa_keys.is_empty() {
        return Err(WriteError::invalid_value("SA_KEY", "at least one"));
    }
    for key in sa_keys {
        key.write(writer, GroupKeyBagAttributeType::SA_KEY.0)?;
    }
    Attribute::write_all(unknown, writer)
}

impl MemberKeyBag {
    fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let mut bag = Self::default();
        let mut attributes = AttributeReader::new(reader, MAX_ATTRIBUTES_PER_KEY_BAG);
        while let Some(attribute) = attributes.next_attribute()? {
            match MemberKeyBagAttributeType(attribute.attribute_type) {
                MemberKeyBagAttributeType::WRAP_KEY => {
                    let key = WrappedKey::parse(attribute.tlv_value("WRAP_KEY")?)?;
                    if key.key_id == 0 {
                        let field = attribute.field_location("Key ID of a WRAP_KEY");
                        return Err(field.invalid_value_error("not 0", key.key_id));
                    }
                    bag.wrap_keys.push(key);
                }
                MemberKeyBagAttributeType::AUTH_KEY => {
                    let mut value = attribute.tlv_value("AUTH_KEY")?;
                    if value.remaining() > MAX_AUTH_KEY_LEN {
                        let field = value.field_location("AUTH_KEY");
                        return Err(field.length_error("at most 2048", value.remaining()));
                    }
                    let key = value.take_rest().to_vec();
                    let field = attribute.field_location("AUTH_KEY");
                    field.set_once(&mut bag.auth_key, key)?;
                }
                MemberKeyBagAttributeType::GM_SENDER_ID => {
                    bag.sender_ids.push(parse_sender_id(&attribute)?);
                }
                _ => bag.unknown.push(attribute.to_attribute()),
            }
        }
        Ok(bag)
    }

    fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        for key in &self.wrap_keys {
            key.write(writer, MemberKeyBagAttributeType::WRAP_KEY.0)?;
        }
        if let Some(key) = &self.auth_key {
            writer.write_long_attribute(MemberKeyBagAttributeType::AUTH_KEY.0, key)?;
        }
        for sender_id in &self.sender_ids {
            let value = sender_id.to_be_bytes();
            writer.write_long_attribute(MemberKeyBagAttributeType::GM_SENDER_ID.0, &value)?;
        }
        Attribute::write_all(&self.unknown, writer)
    }
}

/// Parses a Sender-ID of one to four bytes. RFC 9838 §4.5.3.3 does not specify a fixed width.
fn parse_sender_id(attribute: &RawAttribute<'_>) -> Result<u32, ParseError> {
    let mut value = attribute.tlv_value("GM_SENDER_ID")?;
    if !(1..=4).contains(&value.remaining()) {
        let field = value.field_location("GM_SENDER_ID");
        return Err(field.length_error("1 to 4", value.remaining()));
    }
    Ok(value.take_rest().iter().fold(0, |sum, byte| (sum << 8) | u32::from(*byte)))
}
