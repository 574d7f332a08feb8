//! Building and parsing of the main mode messages that have the same format in both directions
//! (RFC 2409 §5.4).

use gikev2::wire::{Field, Identification, WriteError};

use super::keys::{Exchanged, Keys, Role};
use super::nat::Discovery;
use crate::crypto::Iv;
use crate::wire::{
    Chain, End, ExchangeType, HEADER_LENGTH, Header, PayloadType, Payloads, WireError,
};

/// Parses the payloads of an unencrypted message.
pub(crate) fn clear_payloads<'a>(
    header: &Header,
    message: &'a [u8],
) -> Result<Payloads<'a>, WireError> {
    if header.is_encrypted() {
        let field = Field::at("flags", 19);
        return Err(field.invalid("without encryption", header.flags).into());
    }
    let octets = message.get(HEADER_LENGTH..).unwrap_or_default();
    let next = header.next_payload;
    Ok(Payloads::parse(next, octets, HEADER_LENGTH, End::Exact)?)
}

/// Builds the KE, nonce and NAT-D payloads of main mode message 3 or 4.
pub(crate) fn exchange_payloads(
    public_value: &[u8],
    nonce: &[u8],
    discovery: Option<&Discovery>,
) -> Result<Chain, WriteError> {
    let mut chain = Chain::new();
    chain.push_octets(PayloadType::KEY_EXCHANGE, public_value)?;
    chain.push_octets(PayloadType::NONCE, nonce)?;
    if let Some(discovery) = discovery {
        discovery.push(&mut chain)?;
    }
    Ok(chain)
}

/// Builds main mode message 5 or 6 for pre-shared key authentication. Returns the message and the
/// next IV.
pub(crate) fn proof_message(
    keys: &Keys,
    role: Role,
    exchanged: &Exchanged,
    identity: &Identification,
    iv: Iv,
) -> Result<(Vec<u8>, Iv), WriteError> {
    let identity = identity.body();
    let proof = keys.proof(role, exchanged, &identity);
    let mut chain = Chain::new();
    chain.push_octets(PayloadType::IDENTIFICATION, &identity)?;
    chain.push_octets(PayloadType::HASH, proof.as_bytes())?;
    keys.protection.seal(ExchangeType::MAIN_MODE, 0, iv, &chain)
}

/// Verifies main mode message 5 or 6 from the peer in `role`. Returns the peer's identity and the
/// last ciphertext block, or `None` if the hash is invalid, for example because the pre-shared keys
/// differ.
pub(crate) fn read_proof(
    keys: &Keys,
    role: Role,
    exchanged: &Exchanged,
    iv: Iv,
    header: &Header,
    message: &[u8],
) -> Result<Option<(Identification, Iv)>, WireError> {
    let Some(opened) = keys.protection.open(header, iv, message) else {
        return Ok(None);
    };
    let payloads = opened.payloads()?;
    let identity = payloads.one(PayloadType::IDENTIFICATION)?;
    let hash = payloads.one(PayloadType::HASH)?;
    if !keys
        .proof(role, exchanged, identity.body())
        .matches(hash.body())
    {
        return Ok(None);
    }
    Ok(Some((payloads.identification()?, opened.next_iv)))
}
