//! Encrypts and decrypts IKE messages, using one SK payload or, for large messages, SKF fragments
//! (RFC 7383).

use std::time::Instant;

use crate::crypto::aead::{AeadKey, IV_LENGTH};
use crate::exchange::encrypted;
use crate::wire::encrypted::ENCRYPTED_PAYLOAD_OVERHEAD;
use crate::wire::fragment::{FRAGMENT_MESSAGE_OVERHEAD, FragmentNumber};
use crate::wire::header::HEADER_LENGTH;
use crate::wire::payload::PayloadChain;
use crate::wire::writer::check_size_limit;
use crate::wire::{Header, Message, ProtectedPayload, WriteError};

use super::reassembly::{DecryptedFragment, MAX_FRAGMENTS, ReassemblyBuffer};

/// Default IKE fragment size in bytes. Rekey messages always use this size.
///
/// With the IPv6 header, UDP header and non-ESP marker, a fragment makes a 1200-byte packet. The
/// IPv6 minimum MTU is 1280, so 80 bytes remain for tunnel overhead.
pub const DEFAULT_FRAGMENT_SIZE: usize = 1200 - 40 - 8 - 4;

/// Minimum fragment size: the largest IKE message that fits in a 576-byte IPv4 packet
/// (RFC 7383 §2.5.1).
pub const MIN_FRAGMENT_SIZE: usize = 576 - 20 - 8 - 4;

/// Encrypts `chain` into one or more datagrams. If `fragment_size` is set, splits longer messages
/// into fragments of at most that many bytes.
///
/// `iv` maps a fragment number to an IV. An unfragmented message uses number zero. An IV must never
/// repeat under the same key.
///
/// # Errors
///
/// [`WriteError`] if the message does not fit in one SK payload or needs too many fragments.
pub(crate) fn seal(
    header: &Header,
    key: &AeadKey,
    mut iv: impl FnMut(u16) -> [u8; IV_LENGTH],
    chain: &PayloadChain,
    fragment_size: Option<usize>,
) -> Result<Vec<Vec<u8>>, WriteError> {
    let message_len = chain.bytes.len().saturating_add(HEADER_LENGTH + ENCRYPTED_PAYLOAD_OVERHEAD);
    let Some(size) = fragment_size.filter(|size| message_len > *size) else {
        return Ok(vec![encrypted::seal(header, key, iv(0), chain)?]);
    };
    let chunk_len = size.max(MIN_FRAGMENT_SIZE).saturating_sub(FRAGMENT_MESSAGE_OVERHEAD).max(1);
    seal_fragments(header, key, iv, chain, chunk_len)
}

/// Encrypts `chain` into small fragments, as a fallback for a low path MTU.
///
/// The peer takes the fragment size for its response from the request (see
/// [`response_fragment_size`]). This function splits even a short request in two, so that the
/// response also uses small fragments.
///
/// # Errors
///
/// [`WriteError`] if the message needs too many fragments.
pub(crate) fn seal_small_fragments(
    header: &Header,
    key: &AeadKey,
    iv: impl FnMut(u16) -> [u8; IV_LENGTH],
    chain: &PayloadChain,
) -> Result<Vec<Vec<u8>>, WriteError> {
    let chunk_len = MIN_FRAGMENT_SIZE - FRAGMENT_MESSAGE_OVERHEAD;
    let half = chain.bytes.len().div_ceil(2).max(1);
    seal_fragments(header, key, iv, chain, chunk_len.min(half))
}

/// Splits `chain` into chunks of `chunk_len` bytes and encrypts each as a fragment.
fn seal_fragments(
    header: &Header,
    key: &AeadKey,
    mut iv: impl FnMut(u16) -> [u8; IV_LENGTH],
    chain: &PayloadChain,
    chunk_len: usize,
) -> Result<Vec<Vec<u8>>, WriteError> {
    let total = chain.bytes.len().div_ceil(chunk_len);
    check_size_limit("fragments", MAX_FRAGMENTS.into(), total)?;
    let total = total as u16;
    (1..=total)
        .zip(chain.bytes.chunks(chunk_len))
        .map(|(number, part)| {
            let position = FragmentNumber { number, total };
            encrypted::seal_fragment(header, key, iv(number), chain.first, position, part)
        })
        .collect()
}

/// The result of decrypting a message or fragment.
pub(crate) enum DecryptOutcome {
    /// The message is complete. Holds the decrypted payloads and the SK or SKF header's flags byte
    /// (critical and reserved bits).
    Complete(PayloadChain, u8),
    /// The fragment was stored, but more fragments are needed.
    Incomplete,
    /// The message is unencrypted, is an unexpected fragment, or has an invalid ICV. No state
    /// changed.
    Rejected,
}

/// Verifies and decrypts `message`, reassembling fragments.
pub(crate) fn open(
    now: Instant,
    message: &Message<'_>,
    key: &AeadKey,
    reassembly: &mut ReassemblyBuffer,
) -> DecryptOutcome {
    match &message.protected {
        None => DecryptOutcome::Rejected,
        Some(ProtectedPayload::Unfragmented(payload)) => match payload.open(key) {
            Ok(chain) => {
                reassembly.clear();
                DecryptOutcome::Complete(chain, payload.flags)
            }
            Err(_) => DecryptOutcome::Rejected,
        },
        Some(ProtectedPayload::Fragment(payload)) => {
            let message_id = message.header.message_id;
            if !reassembly.accepts_fragment(message_id, payload.position) {
                return DecryptOutcome::Rejected;
            }
            let Ok(part) = DecryptedFragment::open(message_id, payload, key) else {
                return DecryptOutcome::Rejected;
            };
            match reassembly.add_fragment(now, part) {
                Some((chain, flags)) => DecryptOutcome::Complete(chain, flags),
                None => DecryptOutcome::Incomplete,
            }
        }
    }
}

/// Returns the fragment size to use for a response. Uses the size of the request's first fragment,
/// which reflects the peer's path MTU.
///
/// Returns `None` unless `datagram` is the first of several fragments.
pub(crate) fn response_fragment_size(message: &Message<'_>, datagram: &[u8]) -> Option<usize> {
    match &message.protected {
        Some(ProtectedPayload::Fragment(payload))
            if payload.position.number == 1 && payload.position.total > 1 =>
        {
            Some(datagram.len().max(MIN_FRAGMENT_SIZE))
        }
        _ => None,
    }
}

/// Returns whether `message` is unfragmented or is fragment 1. When a fragmented request is
/// retransmitted, only fragment 1 may trigger a resend of the response (RFC 7383 §2.6.1).
pub(crate) fn is_unfragmented_or_first_fragment(message: &Message<'_>) -> bool {
    match &message.protected {
        Some(ProtectedPayload::Unfragmented(_)) => true,
        Some(ProtectedPayload::Fragment(payload)) => payload.position.number == 1,
        None => false,
    }
}

/// Returns whether the message or fragment has a valid ICV.
pub(crate) fn has_valid_icv(message: &Message<'_>, key: &AeadKey) -> bool {
    match &message.protected {
        Some(ProtectedPayload::Unfragmented(payload)) => payload.open(key).is_ok(),
        Some(ProtectedPayload::Fragment(payload)) => payload.open(key).is_ok(),
        None => false,
    }
}
