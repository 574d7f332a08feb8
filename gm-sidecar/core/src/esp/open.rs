//! In-place authentication and decryption of an ESP packet.

use std::ops::Range;

use super::aead::{ICV_LEN, PacketAead};
use super::layout::{ESP_HEADER_LEN, next_header};
use super::timestamp_header;
use crate::drop_reason::DropReason;
use crate::esp::Spi;
use crate::ip::Family;
use crate::ip::protocol;

/// The unencrypted header of an ESP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EspHeader {
    pub spi: Spi,
    /// Additional authenticated data: SPI and sequence number.
    pub aad: [u8; 8],
    pub iv: [u8; 8],
}

impl EspHeader {
    /// Parses the ESP header. Returns `None` if `packet` is too short or its length is not a
    /// multiple of 4.
    #[inline]
    pub fn parse(packet: &[u8]) -> Option<Self> {
        const MIN_PACKET_LEN: usize = ESP_HEADER_LEN + 4 + ICV_LEN;
        if packet.len() < MIN_PACKET_LEN || !packet.len().is_multiple_of(4) {
            return None;
        }
        let head: &[u8; ESP_HEADER_LEN] = packet.first_chunk()?;
        let aad = *head.first_chunk()?;
        Some(Self {
            spi: Spi(u32::from_be_bytes(*head.first_chunk()?)),
            aad,
            iv: *head.last_chunk()?,
        })
    }

    pub fn sequence_number(&self) -> u32 {
        let [.., a, b, c, d] = self.aad;
        u32::from_be_bytes([a, b, c, d])
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecryptedPacket {
    /// Byte range of the inner packet within the ESP packet, including any TFC padding.
    pub inner: Range<usize>,
    /// The packet's anti-replay timestamp on the group clock, in milliseconds, if present.
    pub pseudotime: Option<u64>,
}

/// Authenticates and decrypts `packet` in place. Strips the ESP trailer and any anti-replay
/// timestamp header.
///
/// Returns the drop reason on failure. The ICV is verified first, so a forged packet always yields
/// [`DropReason::AuthenticationFailed`].
#[inline]
pub fn open(
    aead: &dyn PacketAead,
    salt: [u8; 4],
    header: &EspHeader,
    family: Family,
    delay_header: bool,
    packet: &mut [u8],
) -> Result<DecryptedPacket, DropReason> {
    let text_and_icv = packet.get_mut(ESP_HEADER_LEN..).ok_or(DropReason::EspMalformed)?;
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&salt);
    nonce[4..].copy_from_slice(&header.iv);
    aead.open(&nonce, &header.aad, text_and_icv).map_err(|_| DropReason::AuthenticationFailed)?;

    let text_length = text_and_icv.len().checked_sub(ICV_LEN).ok_or(DropReason::EspMalformed)?;
    let text = text_and_icv.get(..text_length).ok_or(DropReason::EspMalformed)?;
    let (padded, &[padding, next]) = text.split_last_chunk().ok_or(DropReason::BadPadding)?;
    let inner_length =
        padded.len().checked_sub(usize::from(padding)).ok_or(DropReason::BadPadding)?;
    let (inner, pad_bytes) = padded.split_at_checked(inner_length).ok_or(DropReason::BadPadding)?;
    if pad_bytes.iter().zip(1u16..).any(|(byte, expected)| u16::from(*byte) != expected) {
        return Err(DropReason::BadPadding);
    }
    if next == protocol::NO_NEXT_HEADER {
        return Err(DropReason::Dummy);
    }
    if !delay_header {
        return match next {
            _ if next == next_header(family) => Ok(DecryptedPacket {
                inner: ESP_HEADER_LEN..ESP_HEADER_LEN + inner_length,
                pseudotime: None,
            }),
            protocol::TIMESTAMP_HEADER => Err(DropReason::DelayHeader),
            _ => Err(DropReason::UnexpectedNextHeader),
        };
    }
    if next != protocol::TIMESTAMP_HEADER {
        return Err(DropReason::DelayHeader);
    }
    let (inner_protocol, milliseconds) =
        inner.first_chunk().and_then(timestamp_header::parse).ok_or(DropReason::DelayHeader)?;
    if inner_protocol != next_header(family) {
        return Err(DropReason::UnexpectedNextHeader);
    }
    Ok(DecryptedPacket {
        inner: ESP_HEADER_LEN + timestamp_header::HEADER_LEN..ESP_HEADER_LEN + inner_length,
        pseudotime: Some(milliseconds),
    })
}
