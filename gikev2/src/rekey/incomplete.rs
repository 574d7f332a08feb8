//! Rekeys of which fragments are missing, or forged (RFC 7383 §2.6).
//!
//! Every member has the key that protects fragments; only the signature over the whole message tells the key server's from
//! those of another member. One that is about to be evicted must not keep a rekey from being put together by a fragment that
//! it sent before. So a message that is cut into another number of fragments is collected apart, and of two different
//! fragments with one number the later one counts, also when the message did not verify with the earlier one: every copy of
//! the true message sets right what was forged before it.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::crypto::aead::AeadKey;
use crate::exchange::reassembly::{Part, Reassembly};
use crate::wire::fragment::EncryptedFragment;
use crate::wire::payload::Chain;

use super::RekeyError;

/// Messages collected at a time. A key server sends one after the other; two may overlap on the way.
pub(super) const MOST_SETS: usize = 4;

/// A message whose ICVs verified: inner chain, flags octet of its SK header, digests of its datagrams.
pub(super) type Opening = (Chain, u8, Vec<[u8; 32]>);

/// The incomplete messages of one Rekey SA.
#[derive(Default)]
pub(super) struct Incomplete {
    /// The one that grew last is the last.
    sets: Vec<Set>,
}

/// One message, incomplete or not verified.
struct Set {
    message_id: u32,
    /// Number of fragments it is cut into.
    total: u16,
    reassembly: Reassembly,
    /// Of its datagrams, by fragment number.
    digests: BTreeMap<u16, [u8; 32]>,
}

impl Set {
    /// Whether the fragment with this digest is here and can bring nothing new. To a whole message that did not verify it can:
    /// the key that signed it may have been announced since.
    fn has(&self, number: u16, digest: &[u8; 32]) -> bool {
        self.digests.len() < usize::from(self.total) && self.digests.get(&number) == Some(digest)
    }
}

impl Incomplete {
    /// Takes in a fragment with the digest of its datagram. Answers the message whenever nothing of it is missing, and keeps
    /// it until [`Self::forget_until`]: when it does not verify, any of its fragments may be forged.
    pub(super) fn collect(
        &mut self,
        now: Instant,
        message_id: u32,
        fragment: &EncryptedFragment<'_>,
        digest: [u8; 32],
        key: &AeadKey,
    ) -> Result<Option<Opening>, RekeyError> {
        let position = fragment.position;
        let known = self
            .sets
            .iter()
            .position(|set| (set.message_id, set.total) == (message_id, position.total));
        let copy = known
            .and_then(|index| self.sets.get(index))
            .is_some_and(|set| set.has(position.number, &digest));
        if copy || !Reassembly::default().wants(message_id, position) {
            return Err(RekeyError::Fragment);
        }
        // Nothing is kept, and nothing makes way, for a fragment that does not verify.
        let part = Part::open(message_id, fragment, key).map_err(|_| RekeyError::Integrity)?;
        let mut set = match known {
            Some(index) => self.sets.remove(index),
            None => Set {
                message_id,
                total: position.total,
                reassembly: Reassembly::default(),
                digests: BTreeMap::new(),
            },
        };
        set.digests.insert(position.number, digest);
        set.reassembly.keep(now, part);
        let opening = set.reassembly.whole().map(|(chain, flags)| {
            let digests = set.digests.values().copied().collect();
            (chain, flags, digests)
        });
        self.keep(set);
        Ok(opening)
    }

    /// Keeps a message that just grew. The one that did not for the longest time makes way: the fragments of a true message
    /// follow each other closely.
    fn keep(&mut self, set: Set) {
        if set.reassembly.deadline().is_none() {
            return; // It was longer than any message.
        }
        if self.sets.len() >= MOST_SETS {
            self.sets.remove(0);
        }
        self.sets.push(set);
    }

    /// Forgets messages up to this Message ID: a later one is not accepted any more.
    pub(super) fn forget_until(&mut self, message_id: u32) {
        self.sets.retain(|set| set.message_id > message_id);
    }

    /// Forgets messages whose time is over.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        for set in &mut self.sets {
            set.reassembly.handle_timeout(now);
        }
        self.sets.retain(|set| set.reassembly.deadline().is_some());
    }

    /// When the next message is to be forgotten.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let sets = self.sets.iter();
        sets.filter_map(|set| set.reassembly.deadline()).min()
    }

    /// Messages, and octets held for them.
    #[cfg(test)]
    pub(super) fn size(&self) -> (usize, usize) {
        let octets = self.sets.iter().map(|set| set.reassembly.octets());
        (self.sets.len(), octets.sum())
    }
}
