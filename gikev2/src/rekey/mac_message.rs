//! MAC-authenticated messages between a member and the key servers. These messages are a getvpn
//! extension.
//!
//! A message consists of an IKE header and one Notify payload. The notification data holds the
//! content followed by a MAC. The MAC covers the header and the content. Each member derives its
//! own MAC key at registration and shares it only with the key servers.

use crate::Secret;
use crate::crypto::prf::Prf;
use crate::wire::header::HEADER_LENGTH;
use crate::wire::message::write_unencrypted;
use crate::wire::payload::PAYLOAD_HEADER_LENGTH;
use crate::wire::private::ACKNOWLEDGEMENT_MAC_LENGTH;
use crate::wire::{
    ExchangeType, Flags, Header, Message, Notify, NotifyType, ParseError, Payload, PayloadType,
    ProtocolId, RekeySpi, WriteError,
};

/// Length in bytes of the fixed Notify fields that precede the data.
const NOTIFY_HEADER_LENGTH: usize = 4;

/// Returns the total length of an encoded message. `content_len` is the length of the notification
/// data, excluding the MAC.
pub(super) const fn message_len(content_len: usize) -> usize {
    HEADER_LENGTH
        + PAYLOAD_HEADER_LENGTH
        + NOTIFY_HEADER_LENGTH
        + content_len
        + ACKNOWLEDGEMENT_MAC_LENGTH
}

/// The exchange type, header flags and notification type that identify a getvpn extension message.
#[derive(Clone, Copy)]
pub(super) struct MessageKind {
    pub(super) exchange: ExchangeType,
    pub(super) flags: Flags,
    pub(super) notify: NotifyType,
}

/// A parsed getvpn extension message. It is not authenticated until [`MacMessage::verify`]
/// succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MacMessage<const LENGTH: usize> {
    pub(super) spi: RekeySpi,
    pub(super) message_id: u32,
    pub(super) content: [u8; LENGTH],
    header: [u8; HEADER_LENGTH],
    mac: [u8; ACKNOWLEDGEMENT_MAC_LENGTH],
}

/// An error parsing a MAC-authenticated getvpn extension message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MacMessageError {
    /// The message cannot be parsed.
    #[error("malformed message")]
    Malformed(#[from] ParseError),
    /// The message is well-formed but not of the expected kind.
    #[error("the getvpn extension message has an unexpected type")]
    UnexpectedKind,
}

/// Encodes a message and appends its MAC. The result excludes the non-ESP marker.
pub(super) fn build(
    kind: MessageKind,
    spi: RekeySpi,
    message_id: u32,
    content: &[u8],
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let header = Header {
        initiator_spi: spi.initiator_half(),
        responder_spi: spi.responder_half(),
        next_payload: PayloadType::NOTIFY,
        exchange: kind.exchange,
        flags: kind.flags,
        message_id,
    };
    let header_bytes = header.to_bytes(message_len(content.len()))?;
    let mac = Prf::HmacSha256.compute(key.as_bytes(), &[&header_bytes, content]);
    let mut data = content.to_vec();
    data.extend_from_slice(mac.as_bytes());
    write_unencrypted(&header, &[Payload::Notify(Notify::new(kind.notify, &data))])
}

impl<const LENGTH: usize> MacMessage<LENGTH> {
    /// Parses a message and checks that it is of the expected kind. `message` excludes the non-ESP
    /// marker.
    pub(super) fn parse(kind: MessageKind, message: &[u8]) -> Result<Self, MacMessageError> {
        let unexpected = MacMessageError::UnexpectedKind;
        // Check the header first to reject unrelated messages cheaply, because this parser runs on
        // every datagram.
        let header = Header::parse(message)?;
        if header.exchange != kind.exchange
            || header.flags.is_response() != kind.flags.is_response()
        {
            return Err(unexpected);
        }
        let parsed = Message::parse(message)?;
        if parsed.protected.is_some() {
            return Err(unexpected);
        }
        let [Payload::Notify(notify)] = parsed.unencrypted.as_slice() else {
            return Err(unexpected);
        };
        let about_ike_sa = notify.protocol == ProtocolId::NONE && notify.spi.is_empty();
        if notify.notify_type != kind.notify || !about_ike_sa {
            return Err(unexpected);
        }
        let (content, mac) = notify.data.split_first_chunk::<LENGTH>().ok_or(unexpected)?;
        Ok(Self {
            spi: header.rekey_spi(),
            message_id: header.message_id,
            content: *content,
            header: *message.first_chunk().ok_or(unexpected)?,
            mac: mac.try_into().map_err(|_| unexpected)?,
        })
    }

    /// Returns whether the MAC is valid under `key`.
    pub(super) fn verify(&self, key: &Secret) -> bool {
        Prf::HmacSha256.verify(key.as_bytes(), &[&self.header, &self.content], &self.mac)
    }
}
