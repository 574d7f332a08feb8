//! Reassembly of GSA_REKEY fragments that tolerates forged fragments (RFC 7383 §2.6).
//!
//! Every member has the key that protects fragments, so only the signature over the whole message
//! identifies the key server. A member that is about to be evicted must not be able to block
//! reassembly by sending a forged fragment first.
//!
//! Fragments with different Total Fragments are therefore reassembled separately. A later fragment
//! replaces an earlier one with the same number, even after a failed signature check. Each
//! retransmission of the genuine rekey thus overwrites earlier forgeries.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::crypto::aead::AeadKey;
use crate::exchange::reassembly::{DecryptedFragment, Reassembly};
use crate::wire::fragment::EncryptedFragment;
use crate::wire::payload::PayloadChain;

use super::RekeyError;

/// Maximum number of rekeys being reassembled at once. A key server sends rekeys sequentially, but
/// they may overlap in transit.
pub(super) const MAX_FRAGMENT_SETS: usize = 4;

/// A decrypted rekey with valid ICVs: the payload chain, the SK header's flags byte, and the hashes
/// of its datagrams.
pub(super) type DecryptedRekey = (PayloadChain, u8, Vec<[u8; 32]>);

/// The partially reassembled messages of one Rekey SA.
#[derive(Default)]
pub(super) struct RekeyReassembly {
    /// Fragment sets, ordered from least to most recently updated.
    sets: Vec<FragmentSet>,
}

/// The fragments of a message that is incomplete or whose signature has not verified.
struct FragmentSet {
    message_id: u32,
    /// The message's Total Fragments value.
    total: u16,
    reassembly: Reassembly,
    /// SHA-256 hashes of the received datagrams, by fragment number.
    digests: BTreeMap<u16, [u8; 32]>,
}

impl FragmentSet {
    /// Returns whether this fragment is already stored and can be ignored. Always `false` for a
    /// complete message that failed verification, because its signing key may have been announced
    /// since.
    fn is_duplicate(&self, number: u16, digest: &[u8; 32]) -> bool {
        self.digests.len() < usize::from(self.total) && self.digests.get(&number) == Some(digest)
    }
}

impl RekeyReassembly {
    /// Stores a fragment and the hash of its datagram, and returns the message if it is complete.
    ///
    /// The fragments are kept until [`Self::discard_through`], so that forged fragments can be
    /// replaced if the signature does not verify.
    pub(super) fn add_fragment(
        &mut self,
        now: Instant,
        message_id: u32,
        fragment: &EncryptedFragment<'_>,
        digest: [u8; 32],
        key: &AeadKey,
    ) -> Result<Option<DecryptedRekey>, RekeyError> {
        let position = fragment.position;
        let existing = self
            .sets
            .iter()
            .position(|set| (set.message_id, set.total) == (message_id, position.total));
        let duplicate = existing
            .and_then(|index| self.sets.get(index))
            .is_some_and(|set| set.is_duplicate(position.number, &digest));
        if duplicate || !Reassembly::default().accepts(message_id, position) {
            return Err(RekeyError::Fragment);
        }
        // Verify the ICV first, so that an invalid fragment is not stored and evicts nothing.
        let decrypted = DecryptedFragment::open(message_id, fragment, key)
            .map_err(|_| RekeyError::Integrity)?;
        let mut set = match existing {
            Some(index) => self.sets.remove(index),
            None => FragmentSet {
                message_id,
                total: position.total,
                reassembly: Reassembly::default(),
                digests: BTreeMap::new(),
            },
        };
        set.digests.insert(position.number, digest);
        set.reassembly.insert_or_replace(now, decrypted);
        let message = set.reassembly.assemble().map(|(chain, flags)| {
            let digests = set.digests.values().copied().collect();
            (chain, flags, digests)
        });
        self.store_set(set);
        Ok(message)
    }

    /// Stores an updated fragment set. If the buffer is full, evicts the least recently updated
    /// set, because the fragments of a genuine rekey arrive close together.
    fn store_set(&mut self, set: FragmentSet) {
        if set.reassembly.deadline().is_none() {
            return; // The set exceeded the size limit.
        }
        if self.sets.len() >= MAX_FRAGMENT_SETS {
            self.sets.remove(0);
        }
        self.sets.push(set);
    }

    /// Discards messages up to and including `message_id`, which can no longer be accepted.
    pub(super) fn discard_through(&mut self, message_id: u32) {
        self.sets.retain(|set| set.message_id > message_id);
    }

    /// Discards messages whose reassembly has timed out.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        for set in &mut self.sets {
            set.reassembly.handle_timeout(now);
        }
        self.sets.retain(|set| set.reassembly.deadline().is_some());
    }

    /// Returns the earliest reassembly deadline.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let sets = self.sets.iter();
        sets.filter_map(|set| set.reassembly.deadline()).min()
    }

    /// Returns the number of buffered messages and their total size in bytes.
    #[cfg(test)]
    pub(super) fn size(&self) -> (usize, usize) {
        let bytes = self.sets.iter().map(|set| set.reassembly.buffered_bytes());
        (self.sets.len(), bytes.sum())
    }
}
