//! Reassembly of fragmented IKE messages (RFC 7383 §2.6).
//!
//! Only fragments with a valid ICV are stored. Any host can complete a key exchange and produce
//! valid ICVs, so the key server applies stricter limits until the peer authenticates. Fragment
//! count, total size and reassembly time are bounded.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

use crate::crypto::aead::{AeadKey, OpenError};
use crate::wire::PayloadType;
use crate::wire::fragment::{EncryptedFragment, FragmentNumber};
use crate::wire::payload::Chain;

/// Maximum number of fragments per message. Enough for any getvpn message, even at the minimum
/// fragment size.
pub(crate) const MAXIMUM_FRAGMENTS: u16 = 128;

/// Maximum total size in bytes of a fragmented message's inner payloads.
pub(crate) const MAXIMUM_OCTETS: usize = 128 * 1024;

/// Time to keep an incomplete message after its first fragment arrives.
pub(crate) const LIFETIME: Duration = Duration::from_secs(20);

/// A verified and decrypted fragment.
pub(crate) struct Part {
    pub(crate) message_id: u32,
    pub(crate) position: FragmentNumber,
    /// Type of the first inner payload. Only meaningful in fragment 1.
    pub(crate) first: PayloadType,
    /// Critical and reserved bits of the SKF header. Only meaningful in fragment 1.
    pub(crate) flags: u8,
    /// This fragment's chunk of the inner payload chain.
    pub(crate) octets: Zeroizing<Vec<u8>>,
}

impl Part {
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
            octets: fragment.open(key)?,
        })
    }
}

struct FragmentSet {
    message_id: u32,
    total: u16,
    first: PayloadType,
    flags: u8,
    chunks: BTreeMap<u16, Zeroizing<Vec<u8>>>,
    octets: usize,
    expires: Instant,
}

/// A reassembly buffer for one message at a time.
#[derive(Default)]
pub(crate) struct Reassembly {
    set: Option<FragmentSet>,
}

impl Reassembly {
    /// Returns whether a fragment should be decrypted. Its numbers must be in range, it must not be
    /// a duplicate, and its Total Fragments must not be lower than that of the fragments already
    /// stored.
    pub(crate) fn wants(&self, message_id: u32, position: FragmentNumber) -> bool {
        if position.number == 0
            || position.number > position.total
            || position.total > MAXIMUM_FRAGMENTS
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

    /// Stores a verified fragment. If the message is now complete, returns its payload chain and
    /// the flags byte of fragment 1.
    ///
    /// A larger Total Fragments restarts reassembly, because the sender has refragmented the
    /// message.
    pub(crate) fn store(&mut self, now: Instant, part: Part) -> Option<(Chain, u8)> {
        if !self.wants(part.message_id, part.position) {
            return None;
        }
        self.keep(now, part);
        let whole = self.whole()?;
        self.set = None;
        Some(whole)
    }

    /// Stores a verified fragment with valid numbers, replacing any fragment with the same number.
    /// Discards stored fragments with a different Message ID or Total Fragments.
    pub(crate) fn keep(&mut self, now: Instant, part: Part) {
        let (message_id, position) = (part.message_id, part.position);
        let fits = |set: &FragmentSet| set.message_id == message_id && set.total == position.total;
        let known = self.set.take().filter(fits);
        let set = self.set.insert(known.unwrap_or_else(|| FragmentSet {
            message_id,
            total: position.total,
            first: PayloadType::NONE,
            flags: 0,
            chunks: BTreeMap::new(),
            octets: 0,
            expires: now + LIFETIME,
        }));
        if position.number == 1 {
            set.first = part.first;
            set.flags = part.flags;
        }
        set.octets = set.octets.saturating_add(part.octets.len());
        if let Some(replaced) = set.chunks.insert(position.number, part.octets) {
            set.octets = set.octets.saturating_sub(replaced.len());
        }
        if set.octets > MAXIMUM_OCTETS {
            self.set = None;
        }
    }

    /// Returns the payload chain and the flags byte of fragment 1 if all fragments have arrived.
    pub(crate) fn whole(&self) -> Option<(Chain, u8)> {
        let set = self.set.as_ref()?;
        if set.chunks.len() < usize::from(set.total) {
            return None;
        }
        let mut octets = Zeroizing::new(Vec::with_capacity(set.octets));
        for chunk in set.chunks.values() {
            octets.extend_from_slice(chunk);
        }
        let first = set.first;
        Some((Chain { first, octets }, set.flags))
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

    pub(crate) fn octets(&self) -> usize {
        self.set.as_ref().map_or(0, |set| set.octets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(number: u16, total: u16) -> FragmentNumber {
        FragmentNumber { number, total }
    }

    fn part(number: u16, total: u16, octets: &[u8]) -> Part {
        Part {
            message_id: 7,
            position: at(number, total),
            first: if number == 1 {
                PayloadType::NOTIFY
            } else {
                PayloadType::NONE
            },
            flags: if number == 1 { 5 } else { 0 },
            octets: Zeroizing::new(octets.to_vec()),
        }
    }

    #[test]
    fn fragments_in_any_order_give_the_message_and_keep_the_header_of_the_first() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        assert!(reassembly.store(now, part(2, 3, b"de")).is_none());
        assert!(reassembly.store(now, part(3, 3, b"f")).is_none());
        let (chain, flags) = reassembly.store(now, part(1, 3, b"abc")).expect("complete");
        assert_eq!(chain.octets.as_slice(), b"abcdef");
        assert_eq!((chain.first, flags), (PayloadType::NOTIFY, 5));
        assert!(reassembly.deadline().is_none());
    }

    #[test]
    fn duplicates_zero_numbers_and_numbers_past_the_total_are_not_wanted() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        assert!(!reassembly.wants(7, at(0, 3)));
        assert!(!reassembly.wants(7, at(4, 3)));
        assert!(!reassembly.wants(7, at(1, MAXIMUM_FRAGMENTS + 1)));
        assert!(reassembly.store(now, part(1, 3, b"a")).is_none());
        assert!(!reassembly.wants(7, at(1, 3)));
    }

    #[test]
    fn a_larger_total_restarts_and_a_smaller_one_is_ignored() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        reassembly.store(now, part(1, 2, b"old"));
        assert!(reassembly.store(now, part(2, 3, b"b")).is_none());
        assert!(!reassembly.wants(7, at(1, 2)));
        reassembly.store(now, part(3, 3, b"c"));
        let (chain, _) = reassembly.store(now, part(1, 3, b"a")).expect("complete");
        assert_eq!(chain.octets.as_slice(), b"abc");
    }

    #[test]
    fn a_part_can_take_the_place_of_another_also_in_a_whole_message() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        for octets in [&b"forged"[..], b"c"] {
            reassembly.keep(now, part(2, 2, octets));
            reassembly.keep(now, part(1, 2, b"ab"));
            assert_eq!(reassembly.octets(), 2 + octets.len());
        }
        let (chain, _) = reassembly.whole().expect("complete");
        assert_eq!(chain.octets.as_slice(), b"abc");
    }

    #[test]
    fn octets_and_life_are_bounded() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        for number in 1..MAXIMUM_FRAGMENTS {
            reassembly.store(now, part(number, MAXIMUM_FRAGMENTS, &[0; 4096]));
            assert!(reassembly.octets() <= MAXIMUM_OCTETS);
        }
        reassembly.clear();
        reassembly.store(now, part(1, 2, b"a"));
        reassembly.handle_timeout(now + LIFETIME);
        assert!(reassembly.deadline().is_none());
    }
}
