//! In-place encryption of an ESP packet.

use super::aead::{ICV_LEN, PacketAead};
use super::iv::IvFormat;
use super::layout::{ESP_HEADER_LEN, EspLayout, next_header};
use super::timestamp_header;
use crate::esp::{SenderId, Spi};
use crate::ip::Family;
use crate::ip::protocol;

/// ESP encryption parameters shared by a batch of packets.
#[derive(Debug, Clone, Copy)]
pub struct Sealer {
    pub spi: Spi,
    /// First four bytes of the nonce.
    pub salt: [u8; 4],
    /// How many bits of the IV hold the Sender-ID, and how many hold the packet counter.
    pub iv: IvFormat,
    pub sender: SenderId,
    /// IP version of the inner packets.
    pub family: Family,
    /// The anti-replay timestamp to add to each packet, in milliseconds on the group clock. `None`
    /// if the SA does not use time-based anti-replay.
    pub pseudotime: Option<u64>,
}

impl Sealer {
    /// Returns the ESP packet layout.
    pub const fn esp_layout(&self) -> EspLayout {
        EspLayout { delay_header: self.pseudotime.is_some() }
    }

    /// Encrypts an IP packet in place and adds the ESP header and trailer. The plaintext starts at
    /// [`EspLayout::inner_packet_offset`] and is `inner_len` bytes long.
    ///
    /// `counter` must never be reused with this key and Sender-ID. The counter's low 32 bits become
    /// the sequence number.
    ///
    /// # Panics
    /// Panics unless `packet` is exactly [`EspLayout::esp_packet_length`] bytes long.
    #[inline]
    pub fn seal(&self, aead: &dyn PacketAead, counter: u64, inner_len: usize, packet: &mut [u8]) {
        let layout = self.esp_layout();
        assert_eq!(
            packet.len(),
            layout.esp_packet_length(inner_len),
            "buffer length must equal the sealed packet length"
        );
        let (header, rest) = packet.split_at_mut(ESP_HEADER_LEN);
        let iv = self.iv.encode_iv(self.sender, counter);
        let mut aad = [0; 8];
        aad[..4].copy_from_slice(&self.spi.0.to_be_bytes());
        aad[4..].copy_from_slice(&(counter as u32).to_be_bytes());
        header[..8].copy_from_slice(&aad);
        header[8..].copy_from_slice(&iv);

        let (text, icv) = rest.split_at_mut(rest.len() - ICV_LEN);
        let mut next = next_header(self.family);
        if let Some(milliseconds) = self.pseudotime {
            text[..timestamp_header::HEADER_LEN]
                .copy_from_slice(&timestamp_header::encode(next_header(self.family), milliseconds));
            next = protocol::TIMESTAMP_HEADER;
        }
        let padding = layout.padding_length(inner_len);
        let end = text.len();
        // Write up to three padding bytes with the values 1, 2 and 3 (RFC 4303 §2.4).
        text[end - 2 - padding..end - 2].copy_from_slice(&[1, 2, 3][..padding]);
        text[end - 2] = padding as u8;
        text[end - 1] = next;

        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.salt);
        nonce[4..].copy_from_slice(&iv);
        icv.copy_from_slice(&aead.seal(&nonce, &aad, text));
    }
}
