//! Complete IKE messages: the header, any unencrypted payloads, and an optional final encrypted
//! payload.

use super::encrypted::{EncryptedPayload, check_body_length};
use super::error::{ParseError, WriteError};
use super::fragment::{EncryptedFragment, parse_fragment_number};
use super::header::{HEADER_LENGTH, Header};
use super::payload::{Payload, PayloadChain, for_each_payload};
use super::private::PrivateUseMode;
use super::reader::Reader;
use super::registry::PayloadType;

/// A received IKE message whose encrypted payload has not been decrypted yet.
#[derive(Debug, Clone)]
pub struct Message<'a> {
    /// The IKE header.
    pub header: Header,
    /// Unencrypted payloads, in order.
    pub unencrypted: Vec<Payload>,
    /// The SK or SKF payload, which is always last in the message.
    pub protected: Option<ProtectedPayload<'a>>,
}

/// The encrypted payload at the end of a message.
#[derive(Debug, Clone, Copy)]
pub enum ProtectedPayload<'a> {
    /// An SK payload, which holds the complete inner payload chain.
    Unfragmented(EncryptedPayload<'a>),
    /// An SKF payload, which holds one fragment of the inner payload chain.
    Fragment(EncryptedFragment<'a>),
}

impl<'a> Message<'a> {
    /// Parses an IKE message. `datagram` must not include the non-ESP marker.
    ///
    /// # Errors
    /// A [`ParseError`] that identifies the invalid field.
    pub fn parse(datagram: &'a [u8]) -> Result<Self, ParseError> {
        let header = Header::parse(datagram)?;
        let mut reader = Reader::new(datagram);
        reader.take("IKE header", HEADER_LENGTH)?;
        let mut unencrypted = Vec::new();
        let mut protected = None;
        for_each_payload(header.next_payload, reader, |mut raw| {
            let position = match raw.payload_type {
                PayloadType::ENCRYPTED => None,
                PayloadType::ENCRYPTED_FRAGMENT => Some(parse_fragment_number(&mut raw.body)?),
                _ => {
                    // The `PrivateUseMode` is irrelevant here. It controls the decoding of getvpn's
                    // extension attributes, which never appear in unencrypted payloads.
                    unencrypted.extend(Payload::parse(raw, PrivateUseMode::Getvpn)?);
                    return Ok(());
                }
            };
            let offset = raw.body.offset();
            let body = raw.body.take_rest();
            check_body_length(body, offset)?;
            let associated_data = datagram.get(..offset).unwrap_or(datagram);
            protected = Some(match position {
                Some(position) => ProtectedPayload::Fragment(EncryptedFragment {
                    first_inner: raw.next,
                    flags: raw.flags,
                    position,
                    associated_data,
                    body,
                }),
                None => ProtectedPayload::Unfragmented(EncryptedPayload {
                    first_inner: raw.next,
                    flags: raw.flags,
                    associated_data,
                    body,
                }),
            });
            Ok(())
        })?;
        Ok(Self { header, unencrypted, protected })
    }
}

/// Encodes an unencrypted message, such as IKE_SA_INIT or a notification about an unknown SA. Sets
/// the header's Next Payload field.
///
/// # Errors
/// A [`WriteError`] that identifies the field that cannot be encoded.
pub fn write_unencrypted(header: &Header, payloads: &[Payload]) -> Result<Vec<u8>, WriteError> {
    let chain = PayloadChain::write(payloads)?;
    let header = Header { next_payload: chain.first, ..*header };
    let header = header.to_bytes(chain.bytes.len().saturating_add(HEADER_LENGTH))?;
    Ok([&header[..], &chain.bytes].concat())
}
