//! Parsing and encoding of IKE payload chains (RFC 7296 §3.2). An unknown payload is skipped unless
//! its critical bit is set (RFC 7296 §2.5).

use std::ops::Range;

use zeroize::Zeroizing;

use super::auth::Authentication;
use super::cert::{Certificate, CertificateRequest};
use super::delete::Delete;
use super::error::{ParseError, WriteError};
use super::gsa::GroupSecurityAssociation;
use super::id::Identification;
use super::kd::KeyDownload;
use super::ke::KeyExchange;
use super::nonce::Nonce;
use super::notify::Notify;
use super::private::PrivateUseMode;
use super::reader::Reader;
use super::registry::{NotifyType, PayloadType};
use super::sa::SecurityAssociation;
use super::ts::{self, TrafficSelector};
use super::vendor_id::VendorId;
use super::writer::{Writer, check_size_limit};

/// Length of the generic payload header in bytes.
pub const PAYLOAD_HEADER_LENGTH: usize = 4;

/// Maximum number of payloads in a chain.
pub const MAX_PAYLOADS: usize = 128;

/// Mask for the Critical bit, which is in the second byte of the payload header.
const CRITICAL_BIT: u8 = 0x80;

/// A supported IKE payload. The parser skips unknown non-critical payloads. An unknown critical
/// payload is an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// Security Association (SA). In a registration request, it lists the member's supported
    /// transforms (SAg).
    SecurityAssociation(SecurityAssociation),
    /// Key Exchange (KE).
    KeyExchange(KeyExchange),
    /// Initiator identification (IDi).
    IdentificationInitiator(Identification),
    /// Responder identification (IDr).
    IdentificationResponder(Identification),
    /// Certificate (CERT).
    Certificate(Certificate),
    /// Certificate Request (CERTREQ).
    CertificateRequest(CertificateRequest),
    /// Authentication (AUTH).
    Authentication(Authentication),
    /// Nonce (Ni or Nr).
    Nonce(Nonce),
    /// Notify (N).
    Notify(Notify),
    /// Delete (D).
    Delete(Delete),
    /// Vendor ID (V).
    VendorId(VendorId),
    /// Initiator traffic selectors (TSi).
    TrafficSelectorsInitiator(Vec<TrafficSelector>),
    /// Responder traffic selectors (TSr).
    TrafficSelectorsResponder(Vec<TrafficSelector>),
    /// Group Identification (IDg).
    GroupIdentification(Identification),
    /// Group Security Association (GSA).
    GroupSecurityAssociation(GroupSecurityAssociation),
    /// Key Download (KD).
    KeyDownload(KeyDownload),
}

/// An encoded chain of plaintext IKE payloads, together with the first payload's type. The bytes
/// may hold wrapped keys and identities, so they are zeroized on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct PayloadChain {
    /// Type of the first payload, or [`PayloadType::NONE`] if the chain is empty.
    pub first: PayloadType,
    /// The payloads with their generic headers.
    pub bytes: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for PayloadChain {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Chain")
            .field("first", &self.first)
            .field("length", &self.bytes.len())
            .finish()
    }
}

impl PayloadChain {
    /// Encodes `payloads` in order. The critical bit is never set, because every conforming peer
    /// knows these payload types.
    ///
    /// # Errors
    /// A [`WriteError`] that identifies the field that cannot be encoded.
    pub fn write(payloads: &[Payload]) -> Result<Self, WriteError> {
        check_size_limit("payloads", MAX_PAYLOADS, payloads.len())?;
        let mut writer = Writer::new();
        for (index, payload) in payloads.iter().enumerate() {
            let next = first_payload_type(payloads.get(index + 1..).unwrap_or_default());
            writer.write_length_prefixed("payload", [next.0, 0], |writer| payload.write(writer))?;
        }
        Ok(Self { first: first_payload_type(payloads), bytes: writer.finish() })
    }

    /// Parses the payloads. Error offsets are relative to the start of the chain.
    ///
    /// # Errors
    /// [`ParseError`], for example for an unknown critical payload.
    pub fn parse(&self) -> Result<Vec<Payload>, ParseError> {
        self.parse_with_private_use_mode(PrivateUseMode::Getvpn)
    }

    /// Parses the payloads. The [`PrivateUseMode`] determines whether getvpn's extension attributes
    /// are decoded.
    ///
    /// # Errors
    /// The same [`ParseError`] cases as [`Self::parse`].
    pub fn parse_with_private_use_mode(
        &self,
        private: PrivateUseMode,
    ) -> Result<Vec<Payload>, ParseError> {
        let mut payloads = Vec::new();
        for_each_payload(self.first, Reader::new(&self.bytes), |raw| {
            payloads.extend(Payload::parse(raw, private)?);
            Ok(())
        })?;
        Ok(payloads)
    }

    /// Returns the 3-byte RESERVED field of the IDi or IDr payload. The AUTH payload covers this
    /// field, so verification needs the bytes as received (RFC 7296 §2.15).
    pub(crate) fn id_reserved_bytes(&self, identification: PayloadType) -> [u8; 3] {
        let mut found = [0; 3];
        // Ignore errors here. The caller has already parsed this chain successfully.
        let _ = for_each_payload(self.first, Reader::new(&self.bytes), |mut raw| {
            if raw.payload_type == identification
                && let [_, a, b, c, ..] = raw.body.take_rest()
            {
                found = [*a, *b, *c];
            }
            Ok(())
        });
        found
    }

    /// Returns the byte range of the signature in the AUTH payload. These bytes must be zero during
    /// signing and verification (RFC 9838 §2.4.1.1).
    ///
    /// Returns `None` if no AUTH payload uses the Digital Signature method (14).
    ///
    /// # Errors
    /// [`ParseError`] if the chain is malformed or has two AUTH payloads.
    pub fn signature_range(&self) -> Result<Option<Range<usize>>, ParseError> {
        let mut found = None;
        let mut seen = false;
        for_each_payload(self.first, Reader::new(&self.bytes), |raw| {
            if raw.payload_type != PayloadType::AUTHENTICATION {
                return Ok(());
            }
            if seen {
                return Err(raw.body.field_location("AUTH payload").duplicate_field_error());
            }
            seen = true;
            let mut body = raw.body;
            let end = body.offset().saturating_add(body.remaining());
            if let Authentication::Signature { signature, .. } = Authentication::parse(&mut body)? {
                found = Some(end.saturating_sub(signature.len())..end);
            }
            Ok(())
        })?;
        Ok(found)
    }
}

/// A payload whose body has not been parsed yet.
pub(crate) struct RawPayload<'a> {
    pub(crate) payload_type: PayloadType,
    /// Type of the next payload. For SK and SKF, this is the type of the first inner payload.
    pub(crate) next: PayloadType,
    /// The flags byte as received, including the critical bit.
    pub(crate) flags: u8,
    pub(crate) body: Reader<'a>,
}

/// Calls `visit` for each payload in the chain. An SK or SKF payload terminates the chain.
pub(crate) fn for_each_payload<'a>(
    first: PayloadType,
    mut reader: Reader<'a>,
    mut visit: impl FnMut(RawPayload<'a>) -> Result<(), ParseError>,
) -> Result<(), ParseError> {
    let mut payload_type = first;
    let mut count = 0;
    while payload_type != PayloadType::NONE {
        if count == MAX_PAYLOADS {
            return Err(reader.field_location("payloads").too_many_items_error(MAX_PAYLOADS));
        }
        count += 1;
        let next = PayloadType(reader.read_u8("next payload")?);
        let flags = reader.read_u8("payload flags")?;
        let body = reader.read_length_prefixed("payload")?;
        visit(RawPayload { payload_type, next, flags, body })?;
        payload_type = match payload_type {
            PayloadType::ENCRYPTED | PayloadType::ENCRYPTED_FRAGMENT => PayloadType::NONE,
            _ => next,
        };
    }
    reader.expect_end("payload chain")
}

impl Payload {
    /// Creates a Notify payload with no SPI and no data. Such a notification refers to the IKE SA.
    pub(crate) fn from_notify_type(notify_type: NotifyType) -> Self {
        Self::Notify(Notify::without_data(notify_type))
    }

    /// Returns the payload type.
    pub fn payload_type(&self) -> PayloadType {
        match self {
            Self::SecurityAssociation(_) => PayloadType::SECURITY_ASSOCIATION,
            Self::KeyExchange(_) => PayloadType::KEY_EXCHANGE,
            Self::IdentificationInitiator(_) => PayloadType::IDENTIFICATION_INITIATOR,
            Self::IdentificationResponder(_) => PayloadType::IDENTIFICATION_RESPONDER,
            Self::Certificate(_) => PayloadType::CERTIFICATE,
            Self::CertificateRequest(_) => PayloadType::CERTIFICATE_REQUEST,
            Self::Authentication(_) => PayloadType::AUTHENTICATION,
            Self::Nonce(_) => PayloadType::NONCE,
            Self::Notify(_) => PayloadType::NOTIFY,
            Self::Delete(_) => PayloadType::DELETE,
            Self::VendorId(_) => PayloadType::VENDOR_ID,
            Self::TrafficSelectorsInitiator(_) => PayloadType::TRAFFIC_SELECTORS_INITIATOR,
            Self::TrafficSelectorsResponder(_) => PayloadType::TRAFFIC_SELECTORS_RESPONDER,
            Self::GroupIdentification(_) => PayloadType::GROUP_IDENTIFICATION,
            Self::GroupSecurityAssociation(_) => PayloadType::GROUP_SECURITY_ASSOCIATION,
            Self::KeyDownload(_) => PayloadType::KEY_DOWNLOAD,
        }
    }

    /// Parses a payload body. Returns `None` for an unknown, non-critical payload.
    pub(crate) fn parse(
        mut raw: RawPayload<'_>,
        private: PrivateUseMode,
    ) -> Result<Option<Self>, ParseError> {
        let body = &mut raw.body;
        let payload = match raw.payload_type {
            PayloadType::SECURITY_ASSOCIATION => {
                Self::SecurityAssociation(SecurityAssociation::parse(body)?)
            }
            PayloadType::KEY_EXCHANGE => Self::KeyExchange(KeyExchange::parse(body)?),
            PayloadType::IDENTIFICATION_INITIATOR => {
                Self::IdentificationInitiator(Identification::parse(body)?)
            }
            PayloadType::IDENTIFICATION_RESPONDER => {
                Self::IdentificationResponder(Identification::parse(body)?)
            }
            PayloadType::CERTIFICATE => Self::Certificate(Certificate::parse(body)?),
            PayloadType::CERTIFICATE_REQUEST => {
                Self::CertificateRequest(CertificateRequest::parse(body)?)
            }
            PayloadType::AUTHENTICATION => Self::Authentication(Authentication::parse(body)?),
            PayloadType::NONCE => Self::Nonce(Nonce::parse(body)?),
            PayloadType::NOTIFY => Self::Notify(Notify::parse(body)?),
            PayloadType::DELETE => Self::Delete(Delete::parse(body)?),
            PayloadType::VENDOR_ID => Self::VendorId(VendorId::parse(body)),
            PayloadType::TRAFFIC_SELECTORS_INITIATOR => {
                Self::TrafficSelectorsInitiator(ts::parse_ts_payload(body)?)
            }
            PayloadType::TRAFFIC_SELECTORS_RESPONDER => {
                Self::TrafficSelectorsResponder(ts::parse_ts_payload(body)?)
            }
            PayloadType::GROUP_IDENTIFICATION => {
                Self::GroupIdentification(Identification::parse(body)?)
            }
            PayloadType::GROUP_SECURITY_ASSOCIATION => {
                Self::GroupSecurityAssociation(GroupSecurityAssociation::parse(body, private)?)
            }
            PayloadType::KEY_DOWNLOAD => Self::KeyDownload(KeyDownload::parse(body)?),
            PayloadType::ENCRYPTED | PayloadType::ENCRYPTED_FRAGMENT => {
                let field = body.field_location("payload type");
                let found = raw.payload_type.0;
                return Err(field.invalid_value_error(
                    "a type other than SK or SKF inside an encrypted payload",
                    found,
                ));
            }
            payload_type if raw.flags & CRITICAL_BIT != 0 => {
                return Err(ParseError::UnsupportedCriticalPayload { payload_type });
            }
            _ => return Ok(None),
        };
        raw.body.expect_end("payload")?;
        Ok(Some(payload))
    }

    /// Encodes the payload body.
    fn write(&self, writer: &mut Writer) -> Result<(), WriteError> {
        match self {
            Self::SecurityAssociation(value) => value.write(writer)?,
            Self::KeyExchange(value) => value.write(writer),
            Self::IdentificationInitiator(value)
            | Self::IdentificationResponder(value)
            | Self::GroupIdentification(value) => value.write(writer)?,
            Self::Certificate(value) => value.write(writer),
            Self::CertificateRequest(value) => value.write(writer),
            Self::Authentication(value) => value.write(writer)?,
            Self::Nonce(value) => value.write(writer)?,
            Self::Notify(value) => value.write(writer)?,
            Self::Delete(value) => value.write(writer)?,
            Self::VendorId(value) => value.write(writer),
            Self::TrafficSelectorsInitiator(value) | Self::TrafficSelectorsResponder(value) => {
                ts::write_ts_payload(writer, value)?;
            }
            Self::GroupSecurityAssociation(value) => value.write(writer)?,
            Self::KeyDownload(value) => value.write(writer)?,
        }
        Ok(())
    }
}

/// Returns the type of the first payload, or `PayloadType::NONE` if the list is empty.
fn first_payload_type(payloads: &[Payload]) -> PayloadType {
    payloads.first().map_or(PayloadType::NONE, Payload::payload_type)
}
