//! Short messages of our own between a member and the key servers: an IKE header and one notification, whose data ends
//! with a MAC over header and data. Its key was derived at registration and is known to that member and the key servers
//! only.

use crate::Secret;
use crate::crypto::prf::Prf;
use crate::wire::header::HEADER_LENGTH;
use crate::wire::message::write_clear;
use crate::wire::payload::PAYLOAD_HEADER_LENGTH;
use crate::wire::private::ACKNOWLEDGEMENT_MAC_LENGTH;
use crate::wire::{
    ExchangeType, Flags, Header, Message, Notify, NotifyType, ParseError, Payload, PayloadType,
    ProtocolId, RekeySpi, WriteError,
};

/// Octets of the notification in front of its data.
const NOTIFY_FIXED: usize = 4;

/// Octets of a message with `content` octets of notification data in front of the MAC.
pub(super) const fn length(content: usize) -> usize {
    HEADER_LENGTH + PAYLOAD_HEADER_LENGTH + NOTIFY_FIXED + content + ACKNOWLEDGEMENT_MAC_LENGTH
}

/// What kind of message it is.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub(super) exchange: ExchangeType,
    pub(super) flags: Flags,
    pub(super) notify: NotifyType,
}

/// A message as received. It proves nothing before [`Proven::verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Proven<const LENGTH: usize> {
    pub(super) spi: RekeySpi,
    pub(super) message_id: u32,
    pub(super) content: [u8; LENGTH],
    header: [u8; HEADER_LENGTH],
    mac: [u8; ACKNOWLEDGEMENT_MAC_LENGTH],
}

/// Why such a message could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProvenError {
    /// The octets cannot be parsed.
    #[error("malformed message")]
    Malformed(#[from] ParseError),
    /// It parses, but is something else.
    #[error("another kind of message")]
    AnotherKind,
}

/// The octets of a message, without non-ESP marker.
pub(super) fn build(
    kind: Kind,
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
    let header_octets = header.to_bytes(length(content.len()))?;
    let mac = Prf::HmacSha256.compute(key.as_bytes(), &[&header_octets, content]);
    let mut data = content.to_vec();
    data.extend_from_slice(mac.as_bytes());
    write_clear(&header, &[Payload::Notify(Notify::new(kind.notify, &data))])
}

impl<const LENGTH: usize> Proven<LENGTH> {
    /// Reads a message of `kind` (without non-ESP marker).
    pub(super) fn parse(kind: Kind, message: &[u8]) -> Result<Self, ProvenError> {
        let other = ProvenError::AnotherKind;
        // Every datagram is tried, and the header tells nearly all of them apart.
        let header = Header::parse(message)?;
        if header.exchange != kind.exchange
            || header.flags.is_response() != kind.flags.is_response()
        {
            return Err(other);
        }
        let parsed = Message::parse(message)?;
        if parsed.protected.is_some() {
            return Err(other);
        }
        let [Payload::Notify(notify)] = parsed.clear.as_slice() else {
            return Err(other);
        };
        let about_ike_sa = notify.protocol == ProtocolId::NONE && notify.spi.is_empty();
        if notify.notify_type != kind.notify || !about_ike_sa {
            return Err(other);
        }
        let (content, mac) = notify.data.split_first_chunk::<LENGTH>().ok_or(other)?;
        Ok(Self {
            spi: header.rekey_spi(),
            message_id: header.message_id,
            content: *content,
            header: *message.first_chunk().ok_or(other)?,
            mac: mac.try_into().map_err(|_| other)?,
        })
    }

    /// Whether it was made with `key`.
    pub(super) fn verify(&self, key: &Secret) -> bool {
        Prf::HmacSha256.verify(key.as_bytes(), &[&self.header, &self.content], &self.mac)
    }
}
