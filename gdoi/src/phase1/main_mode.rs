//! Building and parsing of the main mode messages that have the same format in both directions
//! (RFC 2409 §5.4).

use gikev2::wire::{FieldLocation, Identification, WriteError};

use super::keys::{Phase1Keys, Role, Transcript};
use super::nat::NatDiscovery;
use crate::crypto::Iv;
use crate::wire::{
    ExchangeType, HEADER_LENGTH, Header, PayloadChain, PayloadType, Payloads, TrailingBytes,
    WireError,
};

/// Parses the payloads of an unencrypted message.
pub(crate) fn parse_unencrypted_payloads<'a>(
    header: &Header,
    message: &'a [u8],
) -> Result<Payloads<'a>, WireError> {
    if header.is_encrypted() {
        let field = FieldLocation::new("flags", 19);
        return Err(field.invalid_value_error("without encryption", header.flags).into());
    }
    let bytes = message.get(HEADER_LENGTH..).unwrap_or_default();
    let next = header.next_payload;
    Ok(Payloads::parse(next, bytes, HEADER_LENGTH, TrailingBytes::Forbidden)?)
}

/// Builds the KE, nonce and NAT-D payloads of main mode message 3 or 4.
pub(crate) fn build_key_exchange_payloads(
    public_value: &[u8],
    nonce: &[u8],
    discovery: Option<&NatDiscovery>,
) -> Result<PayloadChain, WriteError> {
    let mut chain = PayloadChain::new();
    chain.push_bytes(PayloadType::KEY_EXCHANGE, public_value)?;
    chain.push_bytes(PayloadType::NONCE, nonce)?;
    if let Some(discovery) = discovery {
        discovery.push_nat_d_payloads(&mut chain)?;
    }
    Ok(chain)
}

/// Builds main mode message 5 or 6 for pre-shared key authentication. Returns the message and the
/// next IV.
pub(crate) fn build_psk_auth(
    keys: &Phase1Keys,
    role: Role,
    transcript: &Transcript,
    identity: &Identification,
    iv: Iv,
) -> Result<(Vec<u8>, Iv), WriteError> {
    let identity = identity.encode_body();
    let auth_hash = keys.compute_auth_hash(role, transcript, &identity);
    let mut chain = PayloadChain::new();
    chain.push_bytes(PayloadType::IDENTIFICATION, &identity)?;
    chain.push_bytes(PayloadType::HASH, auth_hash.as_bytes())?;
    keys.protection.encrypt_message(ExchangeType::MAIN_MODE, 0, iv, &chain)
}

/// Verifies pre-shared key authentication in main mode message 5 or 6. `role` is the sender's role.
///
/// Returns the sender's identity and the last ciphertext block. Returns `None` if the hash is
/// wrong, for example because the pre-shared keys differ.
pub(crate) fn verify_psk_auth(
    keys: &Phase1Keys,
    role: Role,
    transcript: &Transcript,
    iv: Iv,
    header: &Header,
    message: &[u8],
) -> Result<Option<(Identification, Iv)>, WireError> {
    let Some(decrypted) = keys.protection.decrypt_message(header, iv, message) else {
        return Ok(None);
    };
    let payloads = decrypted.parse_payloads()?;
    let identity = payloads.find_exactly_one(PayloadType::IDENTIFICATION)?;
    let hash = payloads.find_exactly_one(PayloadType::HASH)?;
    if !keys.compute_auth_hash(role, transcript, identity.body()).constant_time_eq(hash.body()) {
        return Ok(None);
    }
    Ok(Some((payloads.parse_id_payload()?, decrypted.next_iv)))
}
