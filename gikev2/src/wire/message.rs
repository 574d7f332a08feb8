//! Complete IKE messages: the header, any unencrypted payloads, and an optional final encrypted
//! payload.

use super::encrypted::{EncryptedPayload, check_body};
use super::error::{ParseError, WriteError};
use super::fragment::{EncryptedFragment, parse_numbers};
use super::header::{HEADER_LENGTH, Header};
use super::payload::{Chain, Payload, walk};
use super::private::PrivateUse;
use super::reader::Reader;
use super::registry::PayloadType;

/// A received IKE message whose encrypted payload has not been decrypted yet.
#[derive(Debug, Clone)]
pub struct Message<'a> {
    /// The IKE header.
    pub header: Header,
    /// Unencrypted payloads, in order.
    pub clear: Vec<Payload>,
    /// The SK or SKF payload, which is always last in the message.
    pub protected: Option<Protected<'a>>,
}

/// The encrypted payload at the end of a message.
#[derive(Debug, Clone, Copy)]
pub enum Protected<'a> {
    /// An SK payload, which holds the complete inner payload chain.
    Whole(EncryptedPayload<'a>),
    /// An SKF payload, which holds one fragment of the inner payload chain.
    Fragment(EncryptedFragment<'a>),
}

impl<'a> Message<'a> {
    /// Parses a datagram, without the non-ESP marker.
    ///
    /// # Errors
    /// A [`ParseError`] that identifies the invalid field.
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
                    // Unencrypted payloads have no private attributes, so the `PrivateUse` value
                    // does not matter.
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

/// Encodes an unencrypted message, such as IKE_SA_INIT or a notification about an unknown SA. Sets
/// the header's Next Payload field.
///
/// # Errors
/// A [`WriteError`] that identifies the field that cannot be encoded.
pub fn write_clear(header: &Header, payloads: &[Payload]) -> Result<Vec<u8>, WriteError> {
    let chain = Chain::write(payloads)?;
    let header = Header {
        next_payload: chain.first,
        ..*header
    };
    let header = header.to_bytes(chain.octets.len().saturating_add(HEADER_LENGTH))?;
    Ok([&header[..], &chain.octets].concat())
}
