//! Encrypts and decrypts IKE messages, using one SK payload or, for large messages, SKF fragments
//! (RFC 7383).

use std::time::Instant;

use crate::crypto::aead::{AeadKey, IV_LENGTH};
use crate::exchange::encrypted;
use crate::wire::encrypted::ENCRYPTED_OVERHEAD;
use crate::wire::fragment::{FRAGMENT_MESSAGE_OVERHEAD, FragmentNumber};
use crate::wire::header::HEADER_LENGTH;
use crate::wire::payload::Chain;
use crate::wire::writer::at_most;
use crate::wire::{Header, Message, Protected, WriteError};

use super::reassembly::{MAXIMUM_FRAGMENTS, Part, Reassembly};

/// The largest IKE message that fits in a 1200-byte IP packet with IPv6 header, UDP header and
/// non-ESP marker. This leaves space for tunnel overhead within the IPv6 minimum MTU of 1280.
/// Rekeys always use this fragment size.
pub const DEFAULT_FRAGMENT_SIZE: usize = 1200 - 40 - 8 - 4;

/// Minimum fragment size: the largest IKE message that fits in a 576-byte IPv4 packet
/// (RFC 7383 §2.5.1).
pub const SMALLEST_FRAGMENT_SIZE: usize = 576 - 20 - 8 - 4;

/// Encrypts `chain` and returns the datagrams of the message.
///
/// `iv` returns the IV for a fragment number, or for an unfragmented message when called with zero.
/// It must never return the same IV twice under one key. If `fragment_size` is set, a longer
/// message is split into fragments of at most that many bytes.
///
/// # Errors
///
/// [`WriteError`] if the message does not fit in one SK payload or needs too many fragments.
pub(crate) fn seal(
    header: &Header,
    key: &AeadKey,
    mut iv: impl FnMut(u16) -> [u8; IV_LENGTH],
    chain: &Chain,
    fragment_size: Option<usize>,
) -> Result<Vec<Vec<u8>>, WriteError> {
    let whole = chain
        .octets
        .len()
        .saturating_add(HEADER_LENGTH + ENCRYPTED_OVERHEAD);
    let Some(size) = fragment_size.filter(|size| whole > *size) else {
        return Ok(vec![encrypted::seal(header, key, iv(0), chain)?]);
    };
    let room = size
        .max(SMALLEST_FRAGMENT_SIZE)
        .saturating_sub(FRAGMENT_MESSAGE_OVERHEAD)
        .max(1);
    cut(header, key, iv, chain, room)
}

/// Encrypts `chain` as two or more minimum-size fragments, for a path that drops large packets. The
/// small first fragment signals the peer to use the same size in its response
/// ([`requested_fragment_size`]).
///
/// # Errors
///
/// [`WriteError`] if the message needs too many fragments.
pub(crate) fn seal_small(
    header: &Header,
    key: &AeadKey,
    iv: impl FnMut(u16) -> [u8; IV_LENGTH],
    chain: &Chain,
) -> Result<Vec<Vec<u8>>, WriteError> {
    let room = SMALLEST_FRAGMENT_SIZE - FRAGMENT_MESSAGE_OVERHEAD;
    let half = chain.octets.len().div_ceil(2).max(1);
    cut(header, key, iv, chain, room.min(half))
}

/// Splits `chain` into chunks of `chunk_len` bytes and encrypts each as a fragment.
fn cut(
    header: &Header,
    key: &AeadKey,
    mut iv: impl FnMut(u16) -> [u8; IV_LENGTH],
    chain: &Chain,
    room: usize,
) -> Result<Vec<Vec<u8>>, WriteError> {
    let total = chain.octets.len().div_ceil(room);
    at_most("fragments", MAXIMUM_FRAGMENTS.into(), total)?;
    let total = total as u16;
    (1..=total)
        .zip(chain.octets.chunks(room))
        .map(|(number, part)| {
            let position = FragmentNumber { number, total };
            encrypted::seal_fragment(header, key, iv(number), chain.first, position, part)
        })
        .collect()
}

/// The result of decrypting a message or fragment.
pub(crate) enum Opened {
    /// The decrypted payload chain, and the flags byte (critical and reserved bits) of the SK or
    /// SKF header.
    Complete(Chain, u8),
    /// The fragment was stored, but more fragments are needed.
    Incomplete,
    /// The message is unencrypted, is an unexpected fragment, or has an invalid ICV. No state
    /// changed.
    Refused,
}

/// Verifies and decrypts `message`, reassembling fragments.
pub(crate) fn open(
    now: Instant,
    message: &Message<'_>,
    key: &AeadKey,
    reassembly: &mut Reassembly,
) -> Opened {
    match &message.protected {
        None => Opened::Refused,
        Some(Protected::Whole(payload)) => match payload.open(key) {
            Ok(chain) => {
                reassembly.clear();
                Opened::Complete(chain, payload.flags)
            }
            Err(_) => Opened::Refused,
        },
        Some(Protected::Fragment(payload)) => {
            let message_id = message.header.message_id;
            if !reassembly.wants(message_id, payload.position) {
                return Opened::Refused;
            }
            let Ok(part) = Part::open(message_id, payload, key) else {
                return Opened::Refused;
            };
            match reassembly.store(now, part) {
                Some((chain, flags)) => Opened::Complete(chain, flags),
                None => Opened::Incomplete,
            }
        }
    }
}

/// Returns the fragment size to use for the response if `datagram` is the first of several
/// fragments. Every fragment except the last is as large as the sender's path allows.
pub(crate) fn size_asked_for(message: &Message<'_>, datagram: &[u8]) -> Option<usize> {
    match &message.protected {
        Some(Protected::Fragment(payload))
            if payload.position.number == 1 && payload.position.total > 1 =>
        {
            Some(datagram.len().max(SMALLEST_FRAGMENT_SIZE))
        }
        _ => None,
    }
}

/// Returns whether a retransmitted `message` should trigger resending the cached response. Only an
/// unfragmented message or a first fragment does (RFC 7383 §2.6.1).
pub(crate) fn asks_for_answer(message: &Message<'_>) -> bool {
    match &message.protected {
        Some(Protected::Whole(_)) => true,
        Some(Protected::Fragment(payload)) => payload.position.number == 1,
        None => false,
    }
}

/// Returns whether the message or fragment has a valid ICV.
pub(crate) fn verifies(message: &Message<'_>, key: &AeadKey) -> bool {
    match &message.protected {
        Some(Protected::Whole(payload)) => payload.open(key).is_ok(),
        Some(Protected::Fragment(payload)) => payload.open(key).is_ok(),
        None => false,
    }
}
