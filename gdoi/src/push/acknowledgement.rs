//! GROUPKEY-PUSH acknowledgements (RFC 8263), which a member sends to the source address of the
//! PUSH.
//!
//! The MAC key is derived from the KEK, which all members share. An acknowledgement therefore shows
//! only that some member received the PUSH. The identity in it is self-asserted.

use gikev2::wire::{Field, Identification, RekeySpi, WriteError};

use super::Kek;
use crate::crypto::HashAlgorithm;
use crate::phase1::main_mode::clear_payloads;
use crate::wire::{Chain, ExchangeType, Header, PayloadType, WireError};

/// Accepted values of the key length input (in bits) to the acknowledgement key derivation. The
/// first value is used for sending.
const KEY_LENGTHS: [u16; 2] = [512, 256];

/// A received acknowledgement. It is unauthenticated until [`Acknowledgement::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// SPI of the KEK.
    pub spi: RekeySpi,
    /// Sequence number of the acknowledged PUSH.
    pub sequence: u32,
    /// Identity claimed by the acknowledging member.
    pub identity: Identification,
    hash: Vec<u8>,
    covered: Vec<u8>,
}

/// Builds the acknowledgement for the PUSH with number `sequence` under `kek`, without the non-ESP
/// marker.
///
/// # Errors
/// [`WriteError`] if the identity is too long.
pub fn build(kek: &Kek, number: u32, identity: &Identification) -> Result<Vec<u8>, WriteError> {
    let mut content = Chain::new();
    content.push_octets(PayloadType::SEQUENCE_NUMBER, &number.to_be_bytes())?;
    content.push_octets(PayloadType::IDENTIFICATION, &identity.body())?;
    let key = kek.acknowledgement_key(KEY_LENGTHS[0]);
    let hash = HashAlgorithm::Sha256.hmac(key.as_bytes(), &[content.octets()]);
    let mut chain = Chain::new();
    chain.push_octets(PayloadType::HASH, hash.as_bytes())?;
    chain.append(&content);
    let header = Header {
        cookies: kek.spi.into(),
        next_payload: PayloadType::HASH,
        exchange: ExchangeType::GROUPKEY_PUSH_ACK,
        flags: 0,
        message_id: 0,
    };
    header.write_clear(&chain)
}

/// Parses an acknowledgement whose non-ESP marker has been removed.
///
/// # Errors
/// [`WireError`] if the message is malformed.
pub fn parse(message: &[u8]) -> Result<Acknowledgement, WireError> {
    let header = Header::parse(message)?;
    if header.exchange != ExchangeType::GROUPKEY_PUSH_ACK {
        let (field, found) = (Field::at("exchange type", 18), header.exchange.0);
        return Err(field.invalid("35 (GROUPKEY-PUSH-ACK)", found).into());
    }
    let payloads = clear_payloads(&header, message)?;
    let (hash, covered) = payloads.hashed()?;
    Ok(Acknowledgement {
        spi: header.cookies.spi(),
        sequence: payloads.sequence_number()?,
        identity: payloads.identification()?,
        hash: hash.to_vec(),
        covered: covered.to_vec(),
    })
}

impl Acknowledgement {
    /// Returns whether the acknowledgement has a valid HASH for `kek`.
    #[must_use]
    pub fn verify(&self, kek: &Kek) -> bool {
        self.spi == kek.spi
            && KEY_LENGTHS.into_iter().any(|bits| {
                let key = kek.acknowledgement_key(bits);
                HashAlgorithm::Sha256
                    .hmac(key.as_bytes(), &[&self.covered])
                    .matches(&self.hash)
            })
    }
}
