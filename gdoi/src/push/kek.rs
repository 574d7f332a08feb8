//! The key encryption key (KEK), which encrypts the GROUPKEY-PUSH messages of one Rekey SA.

use gikev2::Secret;
use gikev2::wire::RekeySpi;

use crate::crypto::{BLOCK_LEN, CbcKey, HashAlgorithm, Iv};

/// KDF label for the acknowledgement MAC key, including the NUL terminator. The SPI follows the
/// label in the KDF input (RFC 8263 §4).
const ACK_KEY_LABEL: &[u8] = b"GROUPKEY-PUSH ACK\0";

/// SPI, IV and key of a KEK.
pub struct Kek {
    /// SPI of the KEK. Rekey messages carry it in the cookie fields of the ISAKMP header.
    pub spi: RekeySpi,
    pub(super) iv: Iv,
    pub(super) key: CbcKey,
}

impl Kek {
    /// Creates a KEK from a 16-byte IV followed by a 16- or 32-byte key. Returns `None` for any
    /// other length.
    pub fn new(spi: RekeySpi, iv_and_key: &Secret) -> Option<Self> {
        let (iv, key) = iv_and_key.as_bytes().split_first_chunk::<BLOCK_LEN>()?;
        Some(Self { spi, iv: *iv, key: CbcKey::new(key)? })
    }

    /// Returns whether this KEK has the given IV and key.
    pub(super) fn has_iv_and_key(&self, iv_and_key: &Secret) -> bool {
        let own = zeroize::Zeroizing::new([&self.iv[..], self.key.as_bytes()].concat());
        iv_and_key.constant_time_eq(&own)
    }

    /// Derives the MAC key for rekey acknowledgements.
    ///
    /// The KDF input includes a length field. RFC 8263 §4 is ambiguous about whether its value is
    /// 256 or 512, so the caller passes the value in `bits`.
    pub(super) fn derive_ack_key(&self, bits: u16) -> Secret {
        let parts: [&[u8]; 3] = [ACK_KEY_LABEL, &self.spi.0, &bits.to_be_bytes()];
        HashAlgorithm::Sha256.hmac(self.key.as_bytes(), &parts)
    }
}
