//! Forgery-resistant reassembly of GSA_REKEY fragments (RFC 7383 §2.6).
//!
//! Any member can forge a fragment, because all members share the encryption key and fragments are
//! not signed individually. A member could use this to block the rekey that evicts it from the
//! group. Two rules prevent the attack:
//!
//! * Fragments with different Total Fragments values go into separate buffers.
//! * A new fragment replaces a stored fragment with the same number, even after a failed signature
//!   check. A retransmission of the genuine rekey thus overwrites any forgeries.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::crypto::aead::AeadKey;
use crate::exchange::reassembly::{DecryptedFragment, ReassemblyBuffer};
use crate::wire::fragment::EncryptedFragment;
use crate::wire::payload::PayloadChain;

use super::RekeyError;

/// Maximum number of rekeys being reassembled at once. A key server sends one rekey at a time, but
/// the network may interleave the fragments of several rekeys.
pub(super) const MAX_CONCURRENT_REASSEMBLIES: usize = 4;

/// A decrypted rekey whose signature has not been checked yet. Holds the payloads, the flags byte
/// of the Encrypted payload's header, and the hash of each datagram.
pub(super) type DecryptedRekey = (PayloadChain, u8, Vec<[u8; 32]>);

/// The partially reassembled messages of one Rekey SA.
#[derive(Default)]
pub(super) struct RekeyReassembly {
    /// Fragment sets, ordered from least to most recently updated.
    sets: Vec<FragmentSet>,
}

/// The fragments received for one rekey. They are kept until the rekey is complete and its
/// signature has been verified.
struct FragmentSet {
    message_id: u32,
    /// The message's Total Fragments value.
    total: u16,
    reassembly: ReassemblyBuffer,
    /// SHA-256 hashes of the received datagrams, by fragment number.
    digests: BTreeMap<u16, [u8; 32]>,
}

impl FragmentSet {
    /// Returns whether this fragment is already stored and can be ignored.
    ///
    /// A complete rekey stays buffered only if its signature check failed. The check may pass
    /// later, once the member has the key server's new public key. This function therefore returns
    /// `false` for a complete rekey, so that a retransmission repeats the check.
    fn is_duplicate(&self, number: u16, digest: &[u8; 32]) -> bool {
        self.digests.len() < usize::from(self.total) && self.digests.get(&number) == Some(digest)
    }
}

impl RekeyReassembly {
    /// Stores a fragment and its datagram hash. Returns the rekey once all fragments have arrived.
    ///
    /// The fragments stay buffered until [`Self::discard_up_to_message_id`] is called. This lets a
    /// retransmission replace forged fragments after a failed signature check.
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
        if duplicate || !ReassemblyBuffer::default().accepts_fragment(message_id, position) {
            return Err(RekeyError::Fragment);
        }
        // Verify the ICV first, so that an invalid fragment cannot displace buffered fragments.
        let decrypted = DecryptedFragment::open(message_id, fragment, key)
            .map_err(|_| RekeyError::Integrity)?;
        let mut set = match existing {
            Some(index) => self.sets.remove(index),
            None => FragmentSet {
                message_id,
                total: position.total,
                reassembly: ReassemblyBuffer::default(),
                digests: BTreeMap::new(),
            },
        };
        set.digests.insert(position.number, digest);
        set.reassembly.insert_or_replace(now, decrypted);
        let message = set.reassembly.reassemble_message().map(|(chain, flags)| {
            let digests = set.digests.values().copied().collect();
            (chain, flags, digests)
        });
        self.store_fragment_set(set);
        Ok(message)
    }

    /// Stores a rekey's fragments. If the buffer is full, drops the rekey that has waited longest
    /// for a fragment. That rekey is probably forged, because genuine fragments arrive in quick
    /// succession.
    fn store_fragment_set(&mut self, set: FragmentSet) {
        if set.reassembly.deadline().is_none() {
            return; // Drop the oversized message.
        }
        if self.sets.len() >= MAX_CONCURRENT_REASSEMBLIES {
            self.sets.remove(0);
        }
        self.sets.push(set);
    }

    /// Discards the fragments of all rekeys with a Message ID of at most `message_id`. These rekeys
    /// would now be rejected as replays.
    pub(super) fn discard_up_to_message_id(&mut self, message_id: u32) {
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
    pub(super) fn buffer_usage(&self) -> (usize, usize) {
        let bytes = self.sets.iter().map(|set| set.reassembly.buffered_bytes());
        (self.sets.len(), bytes.sum())
    }
}
