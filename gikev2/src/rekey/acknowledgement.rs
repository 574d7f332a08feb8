//! GSA_REKEY acknowledgements (private exchange type 240). A member unicasts each acknowledgement
//! to the rekey's source address.
//!
//! The IKE header carries the Rekey SA's SPI and the rekey's Message ID. One Notify payload carries
//! the registration ID and a MAC. The MAC covers the header and the registration ID.
//!
//! Each registration derives its own MAC key, known only to that member and the key servers.
//! Members therefore cannot forge each other's acknowledgements.

use crate::Secret;
use crate::wire::{ExchangeType, Flags, NotifyType, RekeySpi, WriteError};

use super::mac_message::{self, MacMessage, MacMessageError, MessageKind};

/// Length of a registration ID in bytes.
const REGISTRATION_ID_LENGTH: usize = 8;

/// Fixed length of an acknowledgement in bytes.
pub const ACKNOWLEDGEMENT_LENGTH: usize = mac_message::message_len(REGISTRATION_ID_LENGTH);

const ACKNOWLEDGEMENT_MESSAGE_KIND: MessageKind = MessageKind {
    exchange: ExchangeType::GETVPN_REKEY_ACK,
    flags: Flags::RESPONSE,
    notify: NotifyType::GETVPN_REGISTRATION_ID,
};

/// A parsed acknowledgement. Unauthenticated until [`Acknowledgement::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The SPI of the Rekey SA.
    pub spi: RekeySpi,
    /// The Message ID of the acknowledged rekey.
    pub message_id: u32,
    /// The registration ID of the acknowledging member.
    pub registration_id: u64,
    message: MacMessage<REGISTRATION_ID_LENGTH>,
}

/// Builds an acknowledgement for the rekey with the given Message ID. The result excludes the
/// non-ESP marker. `key` is the MAC key derived at registration.
///
/// # Errors
///
/// Never fails in practice. The `Result` comes from the encoder.
pub fn build(
    spi: RekeySpi,
    message_id: u32,
    registration_id: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    mac_message::build(
        ACKNOWLEDGEMENT_MESSAGE_KIND,
        spi,
        message_id,
        &registration_id.to_be_bytes(),
        key,
    )
}

/// Parses an acknowledgement, without the non-ESP marker.
///
/// # Errors
///
/// [`MacMessageError`].
pub fn parse(message: &[u8]) -> Result<Acknowledgement, MacMessageError> {
    let message = MacMessage::parse(ACKNOWLEDGEMENT_MESSAGE_KIND, message)?;
    Ok(Acknowledgement {
        spi: message.spi,
        message_id: message.message_id,
        registration_id: u64::from_be_bytes(message.content),
        message,
    })
}

impl Acknowledgement {
    /// Returns whether the MAC is valid under `key`, the registration's acknowledgement key.
    #[must_use]
    pub fn verify(&self, key: &Secret) -> bool {
        self.message.verify(key)
    }
}
