//! Whole messages: the header, the payloads unencrypted, and the encrypted payload at the end.

use super::encrypted::{EncryptedPayload, check_body};
use super::error::{ParseError, WriteError};
use super::fragment::{EncryptedFragment, parse_numbers};
use super::header::{HEADER_LENGTH, Header};
use super::payload::{Chain, Payload, walk};
use super::private::PrivateUse;
use super::reader::Reader;
use super::registry::PayloadType;

/// A received message; what is encrypted is not opened yet.
#[derive(Debug, Clone)]
pub struct Message<'a> {
    /// The header.
    pub header: Header,
    /// Unencrypted payloads, in order.
    pub clear: Vec<Payload>,
    /// The encrypted payload, always the last.
    pub protected: Option<Protected<'a>>,
}

/// The encrypted end of a message.
#[derive(Debug, Clone, Copy)]
pub enum Protected<'a> {
    /// SK: the whole inner chain.
    Whole(EncryptedPayload<'a>),
    /// SKF: a part of the inner chain.
    Fragment(EncryptedFragment<'a>),
}

impl<'a> Message<'a> {
    /// Reads a datagram (without non-ESP marker).
    ///
    /// # Errors
    /// [`ParseError`] naming the field at fault.
    pub fn parse(datagram: &'a [u8]) -> Result<Self, ParseError> {
        let header = Header::parse(datagram)?;
        let mut reader = Reader::new(datagram);
        reader.take("IKE header", HEADER_LENGTH)?;
        let mut clear = Vec::new();
        let mut protected = None;
        walk(header.next_payload, reader, |mut step| {
            let position = match step.payload_type {
                PayloadType::ENCRYPTED => None,
                PayloadType::ENCRYPTED_FRAGMENT => Some(parse_numbers(&mut step.body)?),
                _ => {
                    // No payload unencrypted has attributes of ours.
                    clear.extend(Payload::parse(step, PrivateUse::Ours)?);
                    return Ok(());
                }
            };
            let offset = step.body.offset();
            let body = step.body.take_rest();
            check_body(body, offset)?;
            let associated_data = datagram.get(..offset).unwrap_or(datagram);
            protected = Some(match position {
                Some(position) => Protected::Fragment(EncryptedFragment {
                    first_inner: step.next,
                    flags: step.flags,
                    position,
                    associated_data,
                    body,
                }),
                None => Protected::Whole(EncryptedPayload {
                    first_inner: step.next,
                    flags: step.flags,
                    associated_data,
                    body,
                }),
            });
            Ok(())
        })?;
        Ok(Self {
            header,
            clear,
            protected,
        })
    }
}

/// A message whose payloads are all unencrypted: IKE_SA_INIT, and notifications about unknown SAs. The header's Next Payload
/// is set here.
///
/// # Errors
/// [`WriteError`] naming the field that does not fit.
pub fn write_clear(header: &Header, payloads: &[Payload]) -> Result<Vec<u8>, WriteError> {
    let chain = Chain::write(payloads)?;
    let header = Header {
        next_payload: chain.first,
        ..*header
    };
    let header = header.to_bytes(chain.octets.len().saturating_add(HEADER_LENGTH))?;
    Ok([&header[..], &chain.octets].concat())
}
