//! Sender-ID allocation (RFC 9838 §2.5). A Sender-ID is not reused until all keys are replaced and
//! all members re-register.
//!
//! Members normally receive Sender-IDs in ascending order from zero. Each key server also reserves
//! its own blocks at the top of the range. It can assign those IDs without a Raft commit if the
//! quorum is lost.

use serde::{Deserialize, Serialize};

/// Maximum number of Sender-IDs granted to one registration.
pub const MAX_SENDER_IDS_PER_REGISTRATION: u32 = 16;

/// Key servers can reserve at most 1/N of all Sender-IDs, where N is this value. The limit stops a
/// crash-looping key server from reserving them all.
const TOTAL_RESERVATION_LIMIT_DIVISOR: u64 = 4;

/// A group's Sender-ID allocator. Allocation restarts from zero whenever the key server makes all
/// members re-register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderIdAllocator {
    next: u64,
    /// Number of Sender-IDs reserved at the top of the range.
    set_aside: u64,
}

impl SenderIdAllocator {
    /// Returns the number of Sender-IDs allocated so far, not counting reserved blocks.
    pub fn allocated_count(&self) -> u64 {
        self.next
    }

    /// Returns the size of the Sender-ID space minus the reserved blocks. The result includes IDs
    /// that are already allocated.
    pub fn unreserved_capacity(&self, bits: u8) -> u64 {
        Self::capacity(bits).saturating_sub(self.set_aside)
    }

    /// Returns the number of distinct Sender-IDs that are `bits` bits wide.
    pub const fn capacity(bits: u8) -> u64 {
        1 << bits
    }

    /// Allocates the requested number of Sender-IDs, up to [`MAX_SENDER_IDS_PER_REGISTRATION`].
    /// Returns `None` if too few IDs remain.
    pub(crate) fn allocate(&mut self, requested: u32, bits: u8) -> Option<Vec<u32>> {
        let count = u64::from(requested.min(MAX_SENDER_IDS_PER_REGISTRATION));
        let end =
            self.next.checked_add(count).filter(|end| *end <= self.unreserved_capacity(bits))?;
        let granted = (self.next..end).map(u32::try_from).collect::<Result<_, _>>().ok()?;
        self.next = end;
        Some(granted)
    }

    /// Reserves a block of consecutive Sender-IDs and returns the lowest ID. Returns `None` if too
    /// few IDs remain or the reservation limit would be exceeded.
    pub(crate) fn reserve(&mut self, count: u32, bits: u8) -> Option<u32> {
        let capacity = Self::capacity(bits);
        let reserved = self
            .set_aside
            .checked_add(count.into())
            .filter(|total| *total <= capacity / TOTAL_RESERVATION_LIMIT_DIVISOR)?;
        let first = capacity.checked_sub(reserved).filter(|first| *first >= self.next)?;
        self.set_aside = reserved;
        u32::try_from(first).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_ids_are_granted_once_and_run_out_exactly_at_the_capacity() {
        let mut ids = SenderIdAllocator::default();
        assert_eq!(ids.allocate(1, 8), Some(vec![0]));
        assert_eq!(ids.allocate(2, 8), Some(vec![1, 2]));
        assert_eq!(ids.allocate(0, 8), Some(vec![]));
        for id in 3..256 {
            assert_eq!(ids.allocate(1, 8), Some(vec![id]));
        }
        assert_eq!(ids.allocate(1, 8), None);
        assert_eq!(ids.allocated_count(), 256);
    }

    #[test]
    fn allocation_does_not_overflow_at_32_bits() {
        let mut ids = SenderIdAllocator { next: (1 << 32) - 2, set_aside: 0 };
        assert_eq!(ids.allocate(1_000, 32), None);
        assert_eq!(ids.allocate(2, 32), Some(vec![u32::MAX - 1, u32::MAX]));
        assert_eq!(ids.allocate(1, 32), None);
    }

    #[test]
    fn reservations_are_exclusive_and_limited_to_a_quarter() {
        let mut ids = SenderIdAllocator::default();
        assert_eq!(ids.reserve(40, 8), Some(216));
        assert_eq!(ids.reserve(24, 8), Some(192));
        assert_eq!(ids.reserve(1, 8), None);
        for id in 0..192 {
            assert_eq!(ids.allocate(1, 8), Some(vec![id]));
        }
        assert_eq!(ids.allocate(1, 8), None);
        let mut nearly_full = SenderIdAllocator { next: 250, set_aside: 0 };
        assert_eq!(nearly_full.reserve(7, 8), None);
        assert_eq!(nearly_full.reserve(6, 8), Some(250));
        assert_eq!(nearly_full.allocate(1, 8), None);
    }
}
