//! Construction of GROUPKEY-PUSH datagrams (RFC 6407 §4).
//!
//! A key server builds each datagram once and commits it to the replicated log. All key servers
//! then transmit and retransmit identical bytes.

use gikev2::Entropy;
use gikev2::wire::WriteError;
use gikev2::wire::payload::PAYLOAD_HEADER_LENGTH;

use super::{Kek, SIGNATURE_PREFIX};
use crate::crypto::{SignatureError, SigningKey};
use crate::group_keys::{self, KeyDownloadKind};
use crate::wire::{
    Delete, ExchangeType, FLAG_ENCRYPTED, GroupPolicy, HEADER_LENGTH, Header, KeyDownload,
    PayloadChain, PayloadType,
};

/// Content of an outgoing GROUPKEY-PUSH message.
pub struct PushMessage<'a> {
    /// Sequence number, which starts at 1 for each KEK and increases by one per message.
    pub sequence: u32,
    /// TEKs and KEKs to delete.
    pub deletes: &'a [Delete],
    /// The new group policy and keys. Including unchanged SAs is optional.
    pub update: Option<(&'a GroupPolicy, &'a KeyDownload)>,
}

/// An error from building a GROUPKEY-PUSH message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The keys do not match the policy. The string describes the mismatch.
    #[error("invalid keys in rekey: {0}")]
    Keys(&'static str),
    /// A payload cannot be encoded, or the message is too large for a datagram.
    #[error("failed to encode the rekey message: {0}")]
    Write(#[from] WriteError),
    /// Signing failed.
    #[error("failed to sign the rekey message")]
    Sign(#[from] SignatureError),
}

/// Signs `message`, encrypts it with `kek` and returns the datagram without the non-ESP marker.
///
/// # Errors
/// See [`BuildError`]. Errors contain no secrets.
pub fn build_datagram(
    message: &PushMessage<'_>,
    kek: &Kek,
    key: &SigningKey,
    entropy: &mut dyn Entropy,
) -> Result<Vec<u8>, BuildError> {
    let mut chain = build_payloads(message)?;
    let signature_length = key.signature_length();
    chain.push_bytes(PayloadType::SIGNATURE, &vec![0; signature_length])?;
    let header = Header {
        cookies: kek.spi.into(),
        next_payload: chain.first_payload_type(),
        exchange: ExchangeType::GROUPKEY_PUSH,
        flags: FLAG_ENCRYPTED,
        message_id: 0,
    };
    // The signature covers the ISAKMP header, including its length field. RFC 6407 §4 does not
    // specify which length to sign. Follow the reference implementation: include the signature
    // payload, but not the cipher padding.
    let length = HEADER_LENGTH.saturating_add(chain.as_bytes().len());
    let signed = chain.as_bytes().len() - PAYLOAD_HEADER_LENGTH - signature_length;
    let signature = key.sign(
        &[SIGNATURE_PREFIX, &header.to_bytes(length)?, &chain.as_bytes()[..signed]],
        entropy,
    )?;
    if signature.len() != signature_length {
        return Err(SignatureError::Signing.into());
    }
    chain.overwrite_last_bytes(&signature);
    let encrypted = kek.key.encrypt(&kek.iv, chain.as_bytes());
    let encrypted = encrypted.ok_or(SignatureError::Signing)?;
    Ok(header.build_message(&encrypted)?)
}

fn build_payloads(message: &PushMessage<'_>) -> Result<PayloadChain, BuildError> {
    let mut chain = PayloadChain::new();
    let sequence = message.sequence.to_be_bytes();
    chain.push_bytes(PayloadType::SEQUENCE_NUMBER, &sequence)?;
    for delete in message.deletes {
        chain.push(PayloadType::DELETE, |writer| delete.write(writer))?;
    }
    if let Some((policy, keys)) = message.update {
        group_keys::validate_key_download(policy, keys, KeyDownloadKind::Incremental)
            .map_err(BuildError::Keys)?;
        chain.push(PayloadType::SECURITY_ASSOCIATION, |writer| policy.write(writer))?;
        chain.push(PayloadType::KEY_DOWNLOAD, |writer| keys.write(writer))?;
    }
    Ok(chain)
}
