//! Payloads behind one another (RFC 2408 §3.2): each names the type of the next one.

use gikev2::wire::reader::Reader;
use gikev2::wire::writer::Writer;
use gikev2::wire::{Field, Identification, ParseError, WriteError};

use super::error::WireError;
use super::registry::PayloadType;

/// Octets of a generic payload header.
const GENERIC_HEADER: usize = 4;

/// One payload as received. Hashes cover payloads with their headers, so the octets are kept as they came. They may be keys, so
/// there is no `Debug`.
#[derive(Clone, Copy)]
pub struct Payload<'a> {
    /// Its type.
    pub payload_type: PayloadType,
    /// Its octets with the generic header.
    pub octets: &'a [u8],
    /// Where it starts.
    pub offset: usize,
}

impl<'a> Payload<'a> {
    /// What follows the generic header.
    pub fn body(&self) -> &'a [u8] {
        self.octets.get(GENERIC_HEADER..).unwrap_or_default()
    }

    /// Reads what follows the generic header.
    pub fn reader(&self) -> Reader<'a> {
        Reader::at(self.body(), self.offset.saturating_add(GENERIC_HEADER))
    }
}

/// What may follow the last payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Nothing.
    Exact,
    /// Padding of the encryption. It has no length field, so the payloads alone say where it begins.
    Padded,
}

/// The payloads of a message, or inside of another payload.
pub struct Payloads<'a> {
    payloads: Vec<Payload<'a>>,
    octets: &'a [u8],
}

impl<'a> Payloads<'a> {
    /// Reads payloads from the first, of type `first`, to the last. `offset` is where they start, for errors.
    ///
    /// # Errors
    /// [`ParseError`] when a payload reaches past the end, or octets follow that may not.
    pub fn parse(
        first: PayloadType,
        octets: &'a [u8],
        offset: usize,
        end: End,
    ) -> Result<Self, ParseError> {
        let mut reader = Reader::at(octets, offset);
        let mut payloads = Vec::new();
        let mut payload_type = first;
        while payload_type != PayloadType::NONE {
            let start = reader.offset();
            let before = octets.get(start - offset..).unwrap_or_default();
            let next = PayloadType(reader.u8("next payload")?);
            reader.u8("reserved octet of a payload")?;
            let body = reader.length_prefixed("payload")?;
            let length = GENERIC_HEADER.saturating_add(body.remaining());
            payloads.push(Payload {
                payload_type,
                octets: before.get(..length).unwrap_or_default(),
                offset: start,
            });
            payload_type = next;
        }
        let length = octets.len() - reader.remaining();
        if end == End::Exact {
            reader.finish("payloads")?;
        }
        Ok(Self {
            payloads,
            octets: octets.get(..length).unwrap_or_default(),
        })
    }

    /// Reads the payloads that fill the rest of another one, from the first, of type `first`.
    pub(super) fn inside(first: PayloadType, mut reader: Reader<'a>) -> Result<Self, ParseError> {
        let offset = reader.offset();
        Self::parse(first, reader.take_rest(), offset, End::Exact)
    }

    /// All payloads in order.
    pub fn iter(&self) -> impl Iterator<Item = &Payload<'a>> {
        self.payloads.iter()
    }

    /// All payloads of a type, in order.
    pub fn of_type(&self, wanted: PayloadType) -> impl Iterator<Item = &Payload<'a>> {
        self.iter().filter(move |it| it.payload_type == wanted)
    }

    /// The bodies of all payloads of a type, in order.
    pub fn bodies(&self, payload_type: PayloadType) -> impl Iterator<Item = &'a [u8]> {
        self.of_type(payload_type).map(Payload::body)
    }

    /// Their octets, without padding.
    pub fn octets(&self) -> &'a [u8] {
        self.octets
    }

    /// The payload of a type, if there is one.
    ///
    /// # Errors
    /// [`ParseError::Duplicate`] when there are more.
    pub fn at_most_one(&self, payload_type: PayloadType) -> Result<Option<Payload<'a>>, WireError> {
        let name = payload_type.name().unwrap_or("payload");
        let mut found = self.of_type(payload_type);
        let first = found.next().copied();
        match found.next() {
            Some(second) => Err(Field::at(name, second.offset).duplicate().into()),
            None => Ok(first),
        }
    }

    /// The one payload of a type.
    ///
    /// # Errors
    /// [`ParseError::Duplicate`], [`ParseError::Missing`].
    pub fn one(&self, payload_type: PayloadType) -> Result<Payload<'a>, WireError> {
        let name = payload_type.name().unwrap_or("payload");
        let found = self.at_most_one(payload_type)?;
        found.ok_or_else(|| self.missing(name))
    }

    fn missing(&self, name: &'static str) -> WireError {
        let start = self.payloads.first().map_or(0, |first| first.offset);
        Field::at(name, start).missing().into()
    }

    /// The number in the SEQ payload (RFC 6407 §5.7).
    ///
    /// # Errors
    /// When there is not one such payload, or it holds more than the number.
    pub fn sequence_number(&self) -> Result<u32, WireError> {
        let payload = self.one(PayloadType::SEQUENCE_NUMBER)?;
        let mut reader = payload.reader();
        let sequence = reader.u32("sequence number")?;
        reader.finish("SEQ")?;
        Ok(sequence)
    }

    /// The identity in the one payload that has any: who somebody is, or which group is asked for (RFC 6407 §5.1). Protocol and port
    /// in it are 0, 17 and 500, or 17 and 848, as the sender likes, and say nothing.
    ///
    /// # Errors
    /// As [`Self::one`], and [`WireError::Format`] when its length is not that of its type.
    pub fn identification(&self) -> Result<Identification, WireError> {
        let payload = self.one(PayloadType::IDENTIFICATION)?;
        Ok(Identification::parse(&mut payload.reader())?)
    }

    /// The HASH that a protected message begins with, and the octets that it covers: all payloads behind it.
    ///
    /// # Errors
    /// [`ParseError::Missing`] when the first payload is another.
    pub fn hashed(&self) -> Result<(&'a [u8], &'a [u8]), WireError> {
        match self.payloads.first() {
            Some(hash) if hash.payload_type == PayloadType::HASH => Ok((
                hash.body(),
                self.octets.get(hash.octets.len()..).unwrap_or_default(),
            )),
            _ => Err(self.missing("HASH as the first payload")),
        }
    }

    /// Refuses payloads of types that are not in `allowed`.
    ///
    /// # Errors
    /// [`ParseError::Value`] with the type of the first other one.
    pub fn only(&self, allowed: &[PayloadType], expected: &'static str) -> Result<(), WireError> {
        let Some(other) = self.iter().find(|it| !allowed.contains(&it.payload_type)) else {
            return Ok(());
        };
        let field = Field::at("payload type", other.offset);
        Err(field.invalid(expected, other.payload_type.0).into())
    }
}

/// Payloads as they are written. The octets are wiped when they are dropped.
pub struct Chain {
    first: PayloadType,
    writer: Writer,
    /// Where the header of the last payload starts.
    last: usize,
}

impl Default for Chain {
    fn default() -> Self {
        Self {
            first: PayloadType::NONE,
            writer: Writer::new(),
            last: 0,
        }
    }
}

impl Chain {
    /// No payload yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a payload.
    ///
    /// # Errors
    /// [`WriteError::TooLong`] when it does not fit its length, and what `content` returns.
    pub fn push(
        &mut self,
        payload_type: PayloadType,
        content: impl FnOnce(&mut Writer) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        self.link(payload_type);
        self.last = self.writer.octets().len();
        self.writer.structure("payload", [0, 0], content)
    }

    /// Appends a payload whose body is ready.
    ///
    /// # Errors
    /// [`WriteError::TooLong`].
    pub fn push_octets(
        &mut self,
        payload_type: PayloadType,
        body: &[u8],
    ) -> Result<(), WriteError> {
        self.push(payload_type, |writer| {
            writer.bytes(body);
            Ok(())
        })
    }

    /// Appends all payloads of another chain.
    pub fn append(&mut self, other: &Self) {
        if other.first == PayloadType::NONE {
            return;
        }
        self.link(other.first);
        self.last = self.writer.octets().len().saturating_add(other.last);
        self.writer.bytes(other.octets());
    }

    /// Puts octets in place of the last ones: a signature, which can be made only when everything else is there.
    pub(crate) fn replace_end(&mut self, octets: &[u8]) {
        let start = self.octets().len().saturating_sub(octets.len());
        self.writer.overwrite(start, octets);
    }

    /// Tells the last payload what follows it.
    fn link(&mut self, payload_type: PayloadType) {
        if self.first == PayloadType::NONE {
            self.first = payload_type;
        } else {
            self.writer.overwrite(self.last, &[payload_type.0]);
        }
    }

    /// Type of the first payload.
    pub fn first(&self) -> PayloadType {
        self.first
    }

    /// The payloads with their headers.
    pub fn octets(&self) -> &[u8] {
        self.writer.octets()
    }
}
