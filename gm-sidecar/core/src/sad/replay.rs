//! Sliding anti-replay windows, one per SA, Sender-ID and DSCP.
//!
//! The IV counter is authenticated, so only group members can advance a window.
//!
//! The number of windows is bounded. A full table evicts a window with the CLOCK (second chance)
//! algorithm, which approximates LRU. The affected sender's next packet creates a new window. After
//! an eviction, time-based anti-replay still limits replays if the policy enables it.

use std::collections::BTreeMap;

use crate::esp::KeyFingerprint;
use crate::esp::{SenderId, Spi};

const BITMAP_WORD_COUNT: usize = 64;
const WORD_BITS: u64 = 64;
/// Size of the replay window in packets. It is one word smaller than the bitmap, because the window
/// advances by clearing whole words (RFC 6479).
pub(super) const WINDOW_SIZE: u64 = (BITMAP_WORD_COUNT as u64 - 1) * WORD_BITS;

/// The replay window of one sender on one SA.
#[derive(Debug, Clone)]
struct SenderWindow {
    ring: [u64; BITMAP_WORD_COUNT],
    highest: u64,
    started: bool,
}

impl SenderWindow {
    const fn new() -> Self {
        Self { ring: [0; BITMAP_WORD_COUNT], highest: 0, started: false }
    }

    fn bit_position(counter: u64) -> (usize, u64) {
        ((counter / WORD_BITS) as usize % BITMAP_WORD_COUNT, 1 << (counter % WORD_BITS))
    }

    /// Returns whether `counter` is neither a duplicate nor older than the window.
    #[inline]
    fn passes_replay_check(&self, counter: u64) -> bool {
        if !self.started || counter > self.highest {
            return true;
        }
        let (word, bit) = Self::bit_position(counter);
        self.highest - counter < WINDOW_SIZE && self.ring[word] & bit == 0
    }

    /// Records an authenticated packet. Returns `false` if the counter is a duplicate or too old.
    #[inline]
    fn accept(&mut self, counter: u64) -> bool {
        if !self.passes_replay_check(counter) {
            return false;
        }
        if !self.started {
            self.started = true;
            self.highest = counter;
        } else if counter > self.highest {
            let from = self.highest / WORD_BITS;
            let steps = (counter / WORD_BITS - from).min(BITMAP_WORD_COUNT as u64);
            for step in 1..=steps {
                self.ring[(from + step) as usize % BITMAP_WORD_COUNT] = 0;
            }
            self.highest = counter;
        }
        let (word, bit) = Self::bit_position(counter);
        self.ring[word] |= bit;
        true
    }
}

/// Unique identifier of an SA, used to look up its replay windows. It consists of the SPI and a
/// prefix of the key fingerprint. The SPI alone is not enough, because SPIs can be reused or
/// collide across groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplaySaId(u64);

impl ReplaySaId {
    /// Creates the identifier for the SA with this SPI and key.
    pub fn new(spi: Spi, key: KeyFingerprint) -> Self {
        let [a, b, c, d, ..] = key.0;
        Self(Self::from(spi).0 | u64::from(u32::from_be_bytes([a, b, c, d])))
    }

    pub(super) fn spi(self) -> Spi {
        Spi((self.0 >> 32) as u32)
    }
}

/// Builds an SA identifier from an SPI, without a key fingerprint.
impl From<Spi> for ReplaySaId {
    fn from(spi: Spi) -> Self {
        Self(u64::from(spi.0) << 32)
    }
}

/// Identifier that selects one of an SA's replay windows, by sender and DSCP.
///
/// Each DSCP has its own window, because priority queues reorder packets of different classes. Only
/// authenticated fields select the window, so a replayed packet is checked against the same window
/// as the original.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplayWindowKey(u64);

impl ReplayWindowKey {
    /// Identifies a sender by the high 32 bits of its IV. Used for senders whose IVs have no
    /// Sender-ID or counter.
    pub(super) fn from_iv_prefix(prefix: u32) -> Self {
        Self(1 << 40 | u64::from(prefix))
    }

    /// Selects the sender's window for the inner packet's traffic class.
    pub(super) fn with_traffic_class(self, class: u8) -> Self {
        Self(self.0 | u64::from(class >> 2) << 32)
    }

    pub(super) fn sender(self) -> SenderId {
        SenderId(self.0 as u32)
    }
}

impl From<SenderId> for ReplayWindowKey {
    fn from(sender: SenderId) -> Self {
        Self(sender.0.into())
    }
}

struct ReplayTableEntry {
    key: (ReplaySaId, ReplayWindowKey),
    used: bool,
    window: SenderWindow,
}

pub struct ReplayTable {
    indices: BTreeMap<(ReplaySaId, ReplayWindowKey), usize>,
    entries: Vec<ReplayTableEntry>,
    capacity: usize,
    clock_hand: usize,
    /// Index into `entries` of the most recently used replay window. Consecutive packets often need
    /// the same window.
    recent: usize,
    evicted: u64,
}

impl ReplayTable {
    /// Maximum memory per replay window, in bytes. This includes the window's `BTreeMap` entry,
    /// assuming that the map's nodes are half full.
    pub const BYTES_PER_WINDOW: usize =
        size_of::<ReplayTableEntry>() + 3 * size_of::<((ReplaySaId, ReplayWindowKey), usize)>();

    /// Creates an empty table. `capacity` is the maximum number of replay windows and is raised to
    /// at least 1. Each window needs up to [`Self::BYTES_PER_WINDOW`].
    pub fn new(capacity: usize) -> Self {
        Self {
            indices: BTreeMap::new(),
            entries: Vec::new(),
            capacity: capacity.max(1),
            clock_hand: 0,
            recent: 0,
            evicted: 0,
        }
    }

    fn find(&self, key: (ReplaySaId, ReplayWindowKey)) -> Option<usize> {
        match self.entries.get(self.recent) {
            Some(entry) if entry.key == key => Some(self.recent),
            _ => self.indices.get(&key).copied(),
        }
    }

    /// Returns whether `counter` passes the replay check, without advancing the window.
    #[inline]
    pub fn check_replay(
        &mut self,
        sa: impl Into<ReplaySaId>,
        stream: impl Into<ReplayWindowKey>,
        counter: u64,
    ) -> bool {
        let Some(index) = self.find((sa.into(), stream.into())) else {
            return true;
        };
        self.recent = index;
        self.entries.get(index).is_none_or(|entry| entry.window.passes_replay_check(counter))
    }

    /// Records an authenticated packet. Returns `false` if it is a replay.
    #[inline]
    pub fn accept(
        &mut self,
        sa: impl Into<ReplaySaId>,
        stream: impl Into<ReplayWindowKey>,
        counter: u64,
    ) -> bool {
        let key = (sa.into(), stream.into());
        let index = match self.find(key) {
            Some(index) => index,
            None => self.insert(key),
        };
        self.recent = index;
        self.entries.get_mut(index).is_none_or(|entry| {
            entry.used = true;
            entry.window.accept(counter)
        })
    }

    fn insert(&mut self, key: (ReplaySaId, ReplayWindowKey)) -> usize {
        let fresh = ReplayTableEntry { key, used: true, window: SenderWindow::new() };
        if self.entries.len() < self.capacity {
            // With pair keys, each peer has a table, and most need one window.
            self.entries.reserve_exact(self.entries.is_empty().into());
            self.entries.push(fresh);
            self.indices.insert(key, self.entries.len() - 1);
            return self.entries.len() - 1;
        }
        loop {
            let index = self.clock_hand;
            self.clock_hand = (self.clock_hand + 1) % self.entries.len();
            let entry = &mut self.entries[index];
            if std::mem::take(&mut entry.used) {
                continue;
            }
            self.indices.remove(&entry.key);
            *entry = fresh;
            self.indices.insert(key, index);
            self.evicted += 1;
            return index;
        }
    }

    /// Removes the windows of all SAs for which `keep` returns `false`.
    pub fn retain(&mut self, mut keep: impl FnMut(ReplaySaId) -> bool) {
        self.entries.retain(|entry| keep(entry.key.0));
        self.indices =
            self.entries.iter().enumerate().map(|(index, entry)| (entry.key, index)).collect();
        self.clock_hand = 0;
        self.recent = 0;
    }

    /// Returns the current number of windows.
    pub fn window_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total number of evicted windows.
    pub fn eviction_count(&self) -> u64 {
        self.evicted
    }

    /// Returns the SPI and Sender-ID of each window.
    pub fn iter(&self) -> impl Iterator<Item = (Spi, SenderId)> {
        self.entries.iter().map(|entry| (entry.key.0.spi(), entry.key.1.sender()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn window_rejects_duplicate_and_old_counters() {
        // Each case is (counters in arrival order, expected results).
        let cases: &[(&[u64], &[bool])] = &[
            (&[1, 2, 3], &[true, true, true]),
            (&[1, 1], &[true, false]),
            (&[5, 3, 4, 3], &[true, true, true, false]),
            (&[WINDOW_SIZE, 1, 1], &[true, true, false]),
            (&[WINDOW_SIZE + 1, 1], &[true, false]),
            (&[1, 1_000_000, 1, 999_999], &[true, true, false, true]),
            (
                &[1 << 40, (1 << 40) - 63, (1 << 40) - 64, (1 << 40) - 64],
                &[true, true, true, false],
            ),
            (&[0, 0], &[true, false]),
            (&[u64::MAX, u64::MAX, u64::MAX - 1], &[true, false, true]),
        ];
        for (counters, expected) in cases {
            let mut window = SenderWindow::new();
            let results: Vec<bool> =
                counters.iter().map(|&counter| window.accept(counter)).collect();
            assert_eq!(&results, expected, "{counters:?}");
        }
    }

    /// Reference model of the replay window that stores every accepted counter.
    #[derive(Default)]
    struct Model {
        seen: BTreeSet<u64>,
    }

    impl Model {
        fn accept(&mut self, counter: u64) -> bool {
            let highest = self.seen.last().copied().unwrap_or(0);
            (self.seen.is_empty() || counter > highest || highest - counter < WINDOW_SIZE)
                && self.seen.insert(counter)
        }
    }

    proptest! {
        #[test]
        fn window_agrees_with_the_model(
            steps in proptest::collection::vec(prop_oneof![
                8 => -70i64..70, 3 => -2100i64..2100, 1 => -5_000i64..100_000
            ], 1..400),
            start in 0u64..10_000
        ) {
            let mut window = SenderWindow::new();
            let mut model = Model::default();
            let mut at = start;
            for step in steps {
                at = at.saturating_add_signed(step);
                let expected = model.accept(at);
                prop_assert_eq!(window.passes_replay_check(at), expected, "counter {}", at);
                prop_assert_eq!(window.accept(at), expected, "counter {}", at);
            }
        }
    }

    #[test]
    fn senders_do_not_share_windows() {
        let mut table = ReplayTable::new(8);
        for sender in 0..4 {
            assert!(table.accept(Spi(1), SenderId(sender), 7));
            assert!(!table.check_replay(Spi(1), SenderId(sender), 7));
        }
        assert!(table.accept(Spi(2), SenderId(0), 7));
    }

    #[test]
    fn full_table_evicts_unused_windows() {
        let mut table = ReplayTable::new(3);
        for sender in 0..3 {
            assert!(table.accept(Spi(1), SenderId(sender), 1));
        }
        // The clock hand clears all three reference bits and then evicts sender 0.
        assert!(table.accept(Spi(1), SenderId(3), 1));
        // Sender 1 is used again, so sender 2 is evicted instead.
        assert!(!table.accept(Spi(1), SenderId(1), 1));
        assert!(table.accept(Spi(1), SenderId(4), 1));
        assert!(!table.accept(Spi(1), SenderId(1), 1), "still remembered");
        assert_eq!((table.eviction_count(), table.window_count()), (2, 3));
    }

    #[test]
    fn removes_windows_of_deleted_sas() {
        let mut table = ReplayTable::new(8);
        for spi in 1..=3 {
            assert!(table.accept(Spi(spi), SenderId(0), 1));
        }
        table.retain(|sa| sa != Spi(2).into());
        assert_eq!(table.iter().map(|(spi, ..)| spi).collect::<Vec<_>>(), [Spi(1), Spi(3)]);
        assert!(!table.check_replay(Spi(3), SenderId(0), 1));
        assert!(table.check_replay(Spi(2), SenderId(0), 1));
    }
}
