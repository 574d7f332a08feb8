//! Reassembly of fragmented IKE messages (RFC 7383 §2.6).
//!
//! Only fragments with a valid ICV are stored. Limits apply to the fragment count, the total size
//! and the reassembly time.
//!
//! The key server applies stricter limits to unauthenticated peers, because any host can complete a
//! key exchange and produce valid ICVs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

use crate::crypto::aead::{AeadKey, OpenError};
use crate::wire::PayloadType;
use crate::wire::fragment::{EncryptedFragment, FragmentNumber};
use crate::wire::payload::PayloadChain;

/// Maximum number of fragments per message. Enough for any getvpn message, even at the minimum
/// fragment size.
pub(crate) const MAX_FRAGMENTS: u16 = 128;

/// Maximum total size in bytes of a fragmented message's inner payloads.
pub(crate) const MAX_REASSEMBLED_LEN: usize = 128 * 1024;

/// Time to keep an incomplete message after its first fragment arrives.
pub(crate) const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A verified and decrypted fragment.
pub(crate) struct DecryptedFragment {
    pub(crate) message_id: u32,
    pub(crate) position: FragmentNumber,
    /// Type of the first inner payload. Only meaningful in fragment 1.
    pub(crate) first: PayloadType,
    /// Critical and reserved bits of the SKF header. Only meaningful in fragment 1.
    pub(crate) flags: u8,
    /// This fragment's chunk of the inner payload chain.
    pub(crate) bytes: Zeroizing<Vec<u8>>,
}

impl DecryptedFragment {
    /// Verifies and decrypts a fragment.
    pub(crate) fn open(
        message_id: u32,
        fragment: &EncryptedFragment<'_>,
        key: &AeadKey,
    ) -> Result<Self, OpenError> {
        Ok(Self {
            message_id,
            position: fragment.position,
            first: fragment.first_inner,
            flags: fragment.flags,
            bytes: fragment.open(key)?,
        })
    }
}

struct FragmentSet {
    message_id: u32,
    total: u16,
    first: PayloadType,
    flags: u8,
    chunks: BTreeMap<u16, Zeroizing<Vec<u8>>>,
    total_len: usize,
    expires: Instant,
}

/// A reassembly buffer for one message at a time.
#[derive(Default)]
pub(crate) struct ReassemblyBuffer {
    set: Option<FragmentSet>,
}

impl ReassemblyBuffer {
    /// Returns whether a fragment is worth decrypting.
    ///
    /// Rejects duplicates and out-of-range fragment numbers. Also rejects a fragment as obsolete if
    /// the sender has since split the same message into more fragments.
    pub(crate) fn accepts_fragment(&self, message_id: u32, position: FragmentNumber) -> bool {
        if position.number == 0
            || position.number > position.total
            || position.total > MAX_FRAGMENTS
        {
            return false;
        }
        match &self.set {
            Some(set) if set.message_id == message_id => {
                position.total > set.total
                    || (position.total == set.total && !set.chunks.contains_key(&position.number))
            }
            _ => true,
        }
    }

    /// Stores a verified fragment. Once the message is complete, returns its payloads and the SKF
    /// header flags from fragment 1.
    ///
    /// If the Total Fragments field increases, the sender has refragmented the message and
    /// reassembly restarts.
    pub(crate) fn add_fragment(
        &mut self,
        now: Instant,
        fragment: DecryptedFragment,
    ) -> Option<(PayloadChain, u8)> {
        if !self.accepts_fragment(fragment.message_id, fragment.position) {
            return None;
        }
        self.insert_or_replace(now, fragment);
        let message = self.reassemble_message()?;
        self.set = None;
        Some(message)
    }

    /// Stores a verified fragment, replacing any duplicate. Restarts reassembly if the Message ID
    /// or Total Fragments field differs from the stored fragments.
    ///
    /// The caller must validate the Fragment Number and Total Fragments fields.
    pub(crate) fn insert_or_replace(&mut self, now: Instant, fragment: DecryptedFragment) {
        let message_id = fragment.message_id;
        let position = fragment.position;
        let is_same_message =
            |set: &FragmentSet| set.message_id == message_id && set.total == position.total;
        let existing = self.set.take().filter(is_same_message);
        let set = self.set.insert(existing.unwrap_or_else(|| FragmentSet {
            message_id,
            total: position.total,
            first: PayloadType::NONE,
            flags: 0,
            chunks: BTreeMap::new(),
            total_len: 0,
            expires: now + REASSEMBLY_TIMEOUT,
        }));
        if position.number == 1 {
            set.first = fragment.first;
            set.flags = fragment.flags;
        }
        set.total_len = set.total_len.saturating_add(fragment.bytes.len());
        if let Some(replaced) = set.chunks.insert(position.number, fragment.bytes) {
            set.total_len = set.total_len.saturating_sub(replaced.len());
        }
        if set.total_len > MAX_REASSEMBLED_LEN {
            self.set = None;
        }
    }

    /// Reassembles the message, or returns `None` if a fragment is missing. Returns the payloads
    /// and the SKF header flags from fragment 1.
    pub(crate) fn reassemble_message(&self) -> Option<(PayloadChain, u8)> {
        let set = self.set.as_ref()?;
        if set.chunks.len() < usize::from(set.total) {
            return None;
        }
        let mut bytes = Zeroizing::new(Vec::with_capacity(set.total_len));
        for chunk in set.chunks.values() {
            bytes.extend_from_slice(chunk);
        }
        let first = set.first;
        Some((PayloadChain { first, bytes }, set.flags))
    }

    /// Returns the time at which the incomplete message expires.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.set.as_ref().map(|set| set.expires)
    }

    /// Discards the incomplete message if it has expired.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.deadline().is_some_and(|expires| expires <= now) {
            self.set = None;
        }
    }

    /// Discards all stored fragments, for example because the message also arrived unfragmented.
    pub(crate) fn clear(&mut self) {
        self.set = None;
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.set.as_ref().map_or(0, |set| set.total_len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fragment_number(number: u16, total: u16) -> FragmentNumber {
        FragmentNumber { number, total }
    }

    fn fragment(number: u16, total: u16, bytes: &[u8]) -> DecryptedFragment {
        DecryptedFragment {
            message_id: 7,
            position: fragment_number(number, total),
            first: if number == 1 { PayloadType::NOTIFY } else { PayloadType::NONE },
            flags: if number == 1 { 5 } else { 0 },
            bytes: Zeroizing::new(bytes.to_vec()),
        }
    }

    #[test]
    fn reassembles_out_of_order_using_first_fragment_header() {
        let now = Instant::now();
        let mut reassembly = ReassemblyBuffer::default();
        assert!(reassembly.add_fragment(now, fragment(2, 3, b"de")).is_none());
        assert!(reassembly.add_fragment(now, fragment(3, 3, b"f")).is_none());
        let (chain, flags) =
            reassembly.add_fragment(now, fragment(1, 3, b"abc")).expect("complete");
        assert_eq!(chain.bytes.as_slice(), b"abcdef");
        assert_eq!((chain.first, flags), (PayloadType::NOTIFY, 5));
        assert!(reassembly.deadline().is_none());
    }

    #[test]
    fn rejects_duplicate_and_out_of_range_fragments() {
        let now = Instant::now();
        let mut reassembly = ReassemblyBuffer::default();
        assert!(!reassembly.accepts_fragment(7, fragment_number(0, 3)));
        assert!(!reassembly.accepts_fragment(7, fragment_number(4, 3)));
        assert!(!reassembly.accepts_fragment(7, fragment_number(1, MAX_FRAGMENTS + 1)));
        assert!(reassembly.add_fragment(now, fragment(1, 3, b"a")).is_none());
        assert!(!reassembly.accepts_fragment(7, fragment_number(1, 3)));
    }

    #[test]
    fn a_larger_total_restarts_and_a_smaller_one_is_ignored() {
        let now = Instant::now();
        let mut reassembly = ReassemblyBuffer::default();
        reassembly.add_fragment(now, fragment(1, 2, b"old"));
        assert!(reassembly.add_fragment(now, fragment(2, 3, b"b")).is_none());
        assert!(!reassembly.accepts_fragment(7, fragment_number(1, 2)));
        reassembly.add_fragment(now, fragment(3, 3, b"c"));
        let (chain, _) = reassembly.add_fragment(now, fragment(1, 3, b"a")).expect("complete");
        assert_eq!(chain.bytes.as_slice(), b"abc");
    }

    #[test]
    fn replaces_fragment_of_complete_message() {
        let now = Instant::now();
        let mut reassembly = ReassemblyBuffer::default();
        for bytes in [&b"forged"[..], b"c"] {
            reassembly.insert_or_replace(now, fragment(2, 2, bytes));
            reassembly.insert_or_replace(now, fragment(1, 2, b"ab"));
            assert_eq!(reassembly.buffered_bytes(), 2 + bytes.len());
        }
        let (chain, _) = reassembly.reassemble_message().expect("complete");
        assert_eq!(chain.bytes.as_slice(), b"abc");
    }

    #[test]
    fn enforces_size_limit_and_timeout() {
        let now = Instant::now();
        let mut reassembly = ReassemblyBuffer::default();
        for number in 1..MAX_FRAGMENTS {
            reassembly.add_fragment(now, fragment(number, MAX_FRAGMENTS, &[0; 4096]));
            assert!(reassembly.buffered_bytes() <= MAX_REASSEMBLED_LEN);
        }
        reassembly.clear();
        reassembly.add_fragment(now, fragment(1, 2, b"a"));
        reassembly.handle_timeout(now + REASSEMBLY_TIMEOUT);
        assert!(reassembly.deadline().is_none());
    }
}
