//! Rekey acknowledgements (RFC 8263). A member acknowledges a GROUPKEY-PUSH message by replying to
//! the sender's address.
//!
//! The MAC key is derived from the KEK, which all members share. An acknowledgement therefore
//! proves only that some member received the rekey. Any member can forge the identity in an
//! acknowledgement.

use gikev2::wire::{FieldLocation, Identification, RekeySpi, WriteError};

use super::Kek;
use crate::crypto::HashAlgorithm;
use crate::phase1::main_mode::parse_unencrypted_payloads;
use crate::wire::{ExchangeType, Header, PayloadChain, PayloadType, WireError};

/// Length parameters, in bits, for deriving the acknowledgement MAC key.
///
/// RFC 8263 §4 is ambiguous: the KDF's length input could be 512 or 256. This crate uses 512 when
/// it sends an acknowledgement, and accepts both values when it verifies one.
const ACK_KDF_LENGTHS_BITS: [u16; 2] = [512, 256];

/// A received acknowledgement. It is unauthenticated until [`Acknowledgement::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// SPI of the KEK.
    pub spi: RekeySpi,
    /// Sequence number of the acknowledged rekey.
    pub sequence: u32,
    /// Identity claimed by the acknowledging member.
    pub identity: Identification,
    hash: Vec<u8>,
    hashed_bytes: Vec<u8>,
}

/// Builds the acknowledgement for the rekey with the given KEK and sequence number. Does not
/// prepend the non-ESP marker.
///
/// # Errors
/// [`WriteError`] if the identity is too long.
pub fn build(kek: &Kek, sequence: u32, identity: &Identification) -> Result<Vec<u8>, WriteError> {
    let mut content = PayloadChain::new();
    content.push_bytes(PayloadType::SEQUENCE_NUMBER, &sequence.to_be_bytes())?;
    content.push_bytes(PayloadType::IDENTIFICATION, &identity.encode_body())?;
    let key = kek.derive_ack_key(ACK_KDF_LENGTHS_BITS[0]);
    let hash = HashAlgorithm::Sha256.hmac(key.as_bytes(), &[content.as_bytes()]);
    let mut chain = PayloadChain::new();
    chain.push_bytes(PayloadType::HASH, hash.as_bytes())?;
    chain.append(&content);
    let header = Header {
        cookies: kek.spi.into(),
        next_payload: PayloadType::HASH,
        exchange: ExchangeType::GROUPKEY_PUSH_ACK,
        flags: 0,
        message_id: 0,
    };
    header.build_unencrypted_message(&chain)
}

/// Parses an acknowledgement whose non-ESP marker has been removed.
///
/// # Errors
/// [`WireError`] if the message is malformed.
pub fn parse(message: &[u8]) -> Result<Acknowledgement, WireError> {
    let header = Header::parse(message)?;
    if header.exchange != ExchangeType::GROUPKEY_PUSH_ACK {
        let field = FieldLocation::new("exchange type", 18);
        let found = header.exchange.0;
        return Err(field.invalid_value_error("35 (GROUPKEY-PUSH-ACK)", found).into());
    }
    let payloads = parse_unencrypted_payloads(&header, message)?;
    let (hash, hashed_bytes) = payloads.split_off_hash_payload()?;
    Ok(Acknowledgement {
        spi: header.cookies.spi(),
        sequence: payloads.sequence_number()?,
        identity: payloads.parse_id_payload()?,
        hash: hash.to_vec(),
        hashed_bytes: hashed_bytes.to_vec(),
    })
}

impl Acknowledgement {
    /// Returns whether the acknowledgement has a valid HASH for `kek`.
    #[must_use]
    pub fn verify(&self, kek: &Kek) -> bool {
        self.spi == kek.spi
            && ACK_KDF_LENGTHS_BITS.into_iter().any(|bits| {
                let key = kek.derive_ack_key(bits);
                HashAlgorithm::Sha256
                    .hmac(key.as_bytes(), &[&self.hashed_bytes])
                    .constant_time_eq(&self.hash)
            })
    }
}
