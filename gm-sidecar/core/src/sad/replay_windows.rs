//! Replay windows shared by several receiving threads.
//!
//! The windows are sharded by Sender-ID into one table per thread. The kernel steers packets to the
//! thread that owns their table, so the locks are rarely contended. A packet that reaches another
//! thread is still checked against the same window.

use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{ReplaySaId, ReplayTable};
use crate::esp::{SenderId, Spi};

/// The number of packet queues, a power of two from 1 to 16. Each queue has one send thread and one
/// receive thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueCount(u8);

impl QueueCount {
    /// A single queue, with one thread per direction.
    pub const ONE: Self = Self(1);

    /// Creates a queue count. Returns `None` unless `count` is 1, 2, 4, 8 or 16.
    pub const fn new(count: u8) -> Option<Self> {
        match count {
            1 | 2 | 4 | 8 | 16 => Some(Self(count)),
            _ => None,
        }
    }

    pub const fn count(self) -> u8 {
        self.0
    }

    /// Returns the index of the queue that receives packets from `sender`.
    pub fn queue_for_sender(self, sender: SenderId) -> usize {
        sender.0 as usize & (usize::from(self.0) - 1)
    }
}

/// Occupancy of the replay window tables.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplayWindowUsage {
    /// Current number of anti-replay windows.
    pub kept: usize,
    /// Number of anti-replay windows evicted since startup.
    pub evicted: u64,
}

/// The anti-replay windows of all receive threads.
pub struct ReplayWindows {
    queues: QueueCount,
    tables: Vec<Mutex<ReplayTable>>,
}

impl ReplayWindows {
    /// Creates one replay table per queue. `senders` is the maximum number of replay windows across
    /// all tables.
    pub fn new(senders: usize, queues: QueueCount) -> Self {
        let count = usize::from(queues.count());
        let table = || Mutex::new(ReplayTable::new(senders.div_ceil(count)));
        Self { queues, tables: std::iter::repeat_with(table).take(count).collect() }
    }

    /// Locks and returns the replay table for this Sender-ID.
    #[inline]
    pub(super) fn lock_table_for_sender(&self, sender: SenderId) -> MutexGuard<'_, ReplayTable> {
        self.lock_table(self.queues.queue_for_sender(sender))
    }

    /// Prunes one queue's replay windows. A window is removed if `keep` returns `false` for its SA.
    pub(super) fn retain(&self, queue: usize, keep: impl FnMut(ReplaySaId) -> bool) {
        self.lock_table(queue).retain(keep);
    }

    /// Applies a function to every anti-replay window and collects the results. Briefly blocks the
    /// receive threads.
    pub fn map<T>(&self, read: impl Fn(Spi, SenderId) -> T) -> Vec<T> {
        let mut all = Vec::new();
        for queue in 0..self.tables.len() {
            let table = self.lock_table(queue);
            all.extend(table.iter().map(|(spi, sender)| read(spi, sender)));
        }
        all
    }

    /// Returns the current and evicted replay window counts, summed over all queues.
    pub fn usage(&self) -> ReplayWindowUsage {
        let mut usage = ReplayWindowUsage::default();
        for queue in 0..self.tables.len() {
            let table = self.lock_table(queue);
            usage.kept += table.window_count();
            usage.evicted += table.eviction_count();
        }
        usage
    }

    fn lock_table(&self, queue: usize) -> MutexGuard<'_, ReplayTable> {
        // Lock the queue's replay table, which always exists. Ignore lock poisoning, so that one
        // thread's panic does not spread.
        self.tables[queue].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_share_one_window_per_sender() {
        let windows = ReplayWindows::new(64, QueueCount::new(4).expect("a power of two"));
        for sender in 0..8 {
            assert!(windows.lock_table_for_sender(SenderId(sender)).accept(
                Spi(1),
                SenderId(sender),
                7
            ));
        }
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for sender in 0..8 {
                    assert!(!windows.lock_table_for_sender(SenderId(sender)).check_replay(
                        Spi(1),
                        SenderId(sender),
                        7
                    ));
                }
            });
        });
        assert_eq!(windows.map(|_, sender| sender).len(), 8);
        windows.retain(1, |_| false);
        let mut left = windows.map(|_, sender| sender.0);
        left.sort_unstable();
        assert_eq!(left, [0, 2, 3, 4, 6, 7]);
    }

    #[test]
    fn usage_sums_evictions_across_queues() {
        let windows = ReplayWindows::new(4, QueueCount::new(2).expect("a power of two"));
        for sender in (0..8).map(SenderId) {
            assert!(windows.lock_table_for_sender(sender).accept(Spi(1), sender, 7));
        }
        let kept = 4;
        let evicted = 4;
        assert_eq!(windows.usage(), ReplayWindowUsage { kept, evicted });
    }

    #[test]
    fn queue_count_must_be_power_of_two() {
        let valid: Vec<u8> =
            (0..=u8::MAX).filter(|&count| QueueCount::new(count).is_some()).collect();
        assert_eq!(valid, [1, 2, 4, 8, 16]);
    }
}
