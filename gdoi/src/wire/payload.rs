//! ISAKMP payload chains (RFC 2408 §3.2), in which each payload header gives the type of the next
//! payload.

use gikev2::wire::reader::Reader;
use gikev2::wire::writer::Writer;
use gikev2::wire::{FieldLocation, Identification, ParseError, WriteError};

use super::error::WireError;
use super::registry::PayloadType;

/// Length of the generic payload header in bytes.
const GENERIC_HEADER_LEN: usize = 4;

/// A received payload. The raw bytes are kept because hashes cover payloads including their
/// headers. This type does not implement `Debug`, because the bytes may contain keys.
#[derive(Clone, Copy)]
pub struct Payload<'a> {
    /// Type of this payload.
    pub payload_type: PayloadType,
    /// Raw bytes, including the generic header.
    pub bytes: &'a [u8],
    /// Byte offset of the payload in the message.
    pub offset: usize,
}

impl<'a> Payload<'a> {
    /// Returns the bytes after the generic header.
    pub fn body(&self) -> &'a [u8] {
        self.bytes.get(GENERIC_HEADER_LEN..).unwrap_or_default()
    }

    /// Returns a reader over the payload body.
    pub fn reader(&self) -> Reader<'a> {
        Reader::with_offset(self.body(), self.offset.saturating_add(GENERIC_HEADER_LEN))
    }
}

/// Whether the parser accepts bytes after the last payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrailingBytes {
    /// No trailing bytes are allowed.
    Forbidden,
    /// Trailing bytes are treated as cipher padding. The padding has no length field, so it covers
    /// everything after the last payload.
    Padding,
}

/// A parsed payload chain: the payloads of a message, or those nested inside another payload.
pub struct Payloads<'a> {
    payloads: Vec<Payload<'a>>,
    bytes: &'a [u8],
}

impl<'a> Payloads<'a> {
    /// Parses a payload chain that starts with a payload of type `first`. `offset` is the chain's
    /// position in the message, used in errors.
    ///
    /// # Errors
    /// [`ParseError`] if a payload is truncated or there are unexpected trailing bytes.
    pub fn parse(
        first: PayloadType,
        bytes: &'a [u8],
        offset: usize,
        trailer: TrailingBytes,
    ) -> Result<Self, ParseError> {
        let mut reader = Reader::with_offset(bytes, offset);
        let mut payloads = Vec::new();
        let mut payload_type = first;
        while payload_type != PayloadType::NONE {
            let start = reader.offset();
            let rest = bytes.get(start - offset..).unwrap_or_default();
            let next = PayloadType(reader.read_u8("next payload")?);
            reader.read_u8("reserved byte of a payload")?;
            let body = reader.read_length_prefixed("payload")?;
            let length = GENERIC_HEADER_LEN.saturating_add(body.remaining());
            payloads.push(Payload {
                payload_type,
                bytes: rest.get(..length).unwrap_or_default(),
                offset: start,
            });
            payload_type = next;
        }
        let length = bytes.len() - reader.remaining();
        if trailer == TrailingBytes::Forbidden {
            reader.expect_end("payloads")?;
        }
        Ok(Self { payloads, bytes: bytes.get(..length).unwrap_or_default() })
    }

    /// Parses the remaining bytes of `reader` as a nested payload chain. `first` is the type of the
    /// first payload.
    pub(super) fn parse_nested(
        first: PayloadType,
        mut reader: Reader<'a>,
    ) -> Result<Self, ParseError> {
        let offset = reader.offset();
        Self::parse(first, reader.take_rest(), offset, TrailingBytes::Forbidden)
    }

    /// Iterates over all payloads in order.
    pub fn iter(&self) -> impl Iterator<Item = &Payload<'a>> {
        self.payloads.iter()
    }

    /// Iterates over the payloads of the given type, in order.
    pub fn iter_by_type(&self, payload_type: PayloadType) -> impl Iterator<Item = &Payload<'a>> {
        self.iter().filter(move |it| it.payload_type == payload_type)
    }

    /// Iterates over payloads of the given type, in order, and yields each body.
    pub fn bodies_of_type(&self, payload_type: PayloadType) -> impl Iterator<Item = &'a [u8]> {
        self.iter_by_type(payload_type).map(Payload::body)
    }

    /// Returns the raw bytes of all payloads, without padding.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the payload of the given type, if present.
    ///
    /// # Errors
    /// [`ParseError::Duplicate`] if there is more than one.
    pub fn find_at_most_one(
        &self,
        payload_type: PayloadType,
    ) -> Result<Option<Payload<'a>>, WireError> {
        let name = payload_type.name().unwrap_or("payload");
        let mut found = self.iter_by_type(payload_type);
        let first = found.next().copied();
        match found.next() {
            Some(second) => {
                Err(FieldLocation::new(name, second.offset).duplicate_field_error().into())
            }
            None => Ok(first),
        }
    }

    /// Returns the only payload of the given type.
    ///
    /// # Errors
    /// [`ParseError::Duplicate`] or [`ParseError::Missing`].
    pub fn find_exactly_one(&self, payload_type: PayloadType) -> Result<Payload<'a>, WireError> {
        let name = payload_type.name().unwrap_or("payload");
        let found = self.find_at_most_one(payload_type)?;
        found.ok_or_else(|| self.missing_payload_error(name))
    }

    fn missing_payload_error(&self, name: &'static str) -> WireError {
        let start = self.payloads.first().map_or(0, |first| first.offset);
        FieldLocation::new(name, start).missing_field_error().into()
    }

    /// Returns the sequence number from the SEQ payload (RFC 6407 §5.7).
    ///
    /// # Errors
    /// Fails unless there is exactly one SEQ payload and its body is 4 bytes long.
    pub fn sequence_number(&self) -> Result<u32, WireError> {
        let payload = self.find_exactly_one(PayloadType::SEQUENCE_NUMBER)?;
        let mut reader = payload.reader();
        let sequence = reader.read_u32("sequence number")?;
        reader.expect_end("SEQ")?;
        Ok(sequence)
    }

    /// Parses the message's ID payload, which identifies a peer or a group (RFC 6407 §5.1).
    ///
    /// Ignores the protocol and port fields, because implementations differ: they send zeros, UDP
    /// port 500 or UDP port 848.
    ///
    /// # Errors
    /// See [`Self::find_exactly_one`]. Also returns [`WireError::Format`] if the length is invalid
    /// for the ID type.
    pub fn parse_id_payload(&self) -> Result<Identification, WireError> {
        let payload = self.find_exactly_one(PayloadType::IDENTIFICATION)?;
        Ok(Identification::parse(&mut payload.reader())?)
    }

    /// Splits off the leading HASH payload. Returns the hash value and the raw bytes of the
    /// remaining payloads, which the hash covers.
    ///
    /// # Errors
    /// [`ParseError::Missing`] if the first payload is not a HASH.
    pub fn split_off_hash_payload(&self) -> Result<(&'a [u8], &'a [u8]), WireError> {
        match self.payloads.first() {
            Some(hash) if hash.payload_type == PayloadType::HASH => {
                Ok((hash.body(), self.bytes.get(hash.bytes.len()..).unwrap_or_default()))
            }
            _ => Err(self.missing_payload_error("HASH as the first payload")),
        }
    }

    /// Checks that every payload has a type in `allowed`.
    ///
    /// # Errors
    /// [`ParseError::Value`] with the first unexpected type.
    pub fn check_allowed_payload_types(
        &self,
        allowed: &[PayloadType],
        expected: &'static str,
    ) -> Result<(), WireError> {
        let Some(other) = self.iter().find(|it| !allowed.contains(&it.payload_type)) else {
            return Ok(());
        };
        let field = FieldLocation::new("payload type", other.offset);
        Err(field.invalid_value_error(expected, other.payload_type.0).into())
    }
}

/// Builder for an outgoing payload chain. The buffer is zeroized on drop.
pub struct PayloadChain {
    first: PayloadType,
    writer: Writer,
    /// Offset of the last payload's header.
    last_offset: usize,
}

impl Default for PayloadChain {
    fn default() -> Self {
        Self { first: PayloadType::NONE, writer: Writer::new(), last_offset: 0 }
    }
}

impl PayloadChain {
    /// Creates an empty chain.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a payload whose body is written by `content`.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] if the payload overflows its length field, or any error from
    /// `content`.
    pub fn push(
        &mut self,
        payload_type: PayloadType,
        content: impl FnOnce(&mut Writer) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        self.set_next_payload(payload_type);
        self.last_offset = self.writer.as_bytes().len();
        self.writer.write_length_prefixed("payload", [0, 0], content)
    }

    /// Appends a payload with an already encoded body.
    ///
    /// # Errors
    /// [`WriteError::TooLong`].
    pub fn push_bytes(&mut self, payload_type: PayloadType, body: &[u8]) -> Result<(), WriteError> {
        self.push(payload_type, |writer| {
            writer.write_bytes(body);
            Ok(())
        })
    }

    /// Appends all payloads of another chain.
    pub fn append(&mut self, other: &Self) {
        if other.first == PayloadType::NONE {
            return;
        }
        self.set_next_payload(other.first);
        self.last_offset = self.writer.as_bytes().len().saturating_add(other.last_offset);
        self.writer.write_bytes(other.as_bytes());
    }

    /// Overwrites the end of the encoded payloads with `bytes`. Used to replace a placeholder with
    /// the real signature.
    pub(crate) fn overwrite_last_bytes(&mut self, bytes: &[u8]) {
        let start = self.as_bytes().len().saturating_sub(bytes.len());
        self.writer.overwrite(start, bytes);
    }

    /// Sets the Next Payload field of the last payload to `payload_type`. If the chain is empty,
    /// records `payload_type` as the type of the first payload.
    fn set_next_payload(&mut self, payload_type: PayloadType) {
        if self.first == PayloadType::NONE {
            self.first = payload_type;
        } else {
            self.writer.overwrite(self.last_offset, &[payload_type.0]);
        }
    }

    /// Returns the type of the first payload.
    pub fn first_payload_type(&self) -> PayloadType {
        self.first
    }

    /// Returns the encoded payloads, including their headers.
    pub fn as_bytes(&self) -> &[u8] {
        self.writer.as_bytes()
    }
}
