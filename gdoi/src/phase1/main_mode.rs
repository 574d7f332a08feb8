//! Messages of main mode that look alike from both ends (RFC 2409 §5.4).

use gikev2::wire::{Field, Identification, WriteError};

use super::keys::{Exchanged, Keys, Role};
use super::nat::Discovery;
use crate::crypto::Iv;
use crate::wire::{
    Chain, End, ExchangeType, HEADER_LENGTH, Header, PayloadType, Payloads, WireError,
};

/// The payloads of a message that is not encrypted.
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

/// The payloads of message 3 or 4.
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

/// Message 5 or 6 with a pre-shared key, and the IV that follows it.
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

/// Reads message 5 or 6 from `role`: its identity and the last block of the message. `None` when the proof is wrong, which is
/// also what another pre-shared key looks like.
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
