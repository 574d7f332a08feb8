//! A member's acknowledgement of a PUSH (RFC 8263), to where the PUSH came from.
//!
//! Its key comes from the KEK, which every member has: it shows that some member got the message, and the identity in it is that
//! member's word.

use gikev2::wire::{Field, Identification, RekeySpi, WriteError};

use super::Kek;
use crate::crypto::HashAlgorithm;
use crate::phase1::main_mode::clear_payloads;
use crate::wire::{Chain, ExchangeType, Header, PayloadType, WireError};

/// Length of the acknowledgement key as it enters its derivation: what we send first.
const KEY_LENGTHS: [u16; 2] = [512, 256];

/// An acknowledgement as received. It proves nothing before [`Acknowledgement::verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The KEK.
    pub spi: RekeySpi,
    /// Number of the acknowledged message.
    pub sequence: u32,
    /// Who acknowledges.
    pub identity: Identification,
    hash: Vec<u8>,
    covered: Vec<u8>,
}

/// The acknowledgement of message `number` of a KEK, without non-ESP marker.
///
/// # Errors
/// [`WriteError`] when the identity does not fit.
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

/// Reads an acknowledgement (without non-ESP marker).
///
/// # Errors
/// [`WireError`].
pub fn parse(message: &[u8]) -> Result<Acknowledgement, WireError> {
    let header = Header::parse(message)?;
    if header.exchange != ExchangeType::GROUPKEY_PUSH_ACK {
        let (field, found) = (Field::at("exchange type", 18), header.exchange.0);
        return Err(field.invalid("35, GROUPKEY-PUSH-ACK", found).into());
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
    /// Whether it was made by a member that has `kek`.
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
