//! Sender-ID allocation. No Sender-ID is granted twice within a group's epoch (RFC 9838 §2.5).
//!
//! Registrations receive Sender-IDs in ascending order from zero. Blocks for use without a quorum
//! are reserved from the top of the range. Only the key server that reserved a block grants from
//! it, and it needs no Raft commit to do so.

use serde::{Deserialize, Serialize};

/// Maximum number of Sender-IDs granted to one registration.
pub const MAXIMUM_PER_REGISTRATION: u32 = 16;

/// All reservations together take at most the epoch's Sender-ID capacity divided by this value, so
/// that crash-looping key servers cannot exhaust the epoch.
const SET_ASIDE_PART: u64 = 4;

/// Allocates the Sender-IDs of one epoch of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderIds {
    next: u64,
    /// Number of Sender-IDs reserved at the top of the range.
    set_aside: u64,
}

impl SenderIds {
    /// Returns the number of Sender-IDs granted to committed registrations.
    pub fn used(&self) -> u64 {
        self.next
    }

    /// Returns the total number of Sender-IDs, used or not, that committed registrations can be
    /// granted.
    pub fn available(&self, bits: u8) -> u64 {
        Self::capacity(bits).saturating_sub(self.set_aside)
    }

    /// Returns the number of distinct Sender-IDs that are `bits` bits wide.
    pub const fn capacity(bits: u8) -> u64 {
        1 << bits
    }

    /// Allocates `requested` Sender-IDs, capped at [`MAX_SENDER_IDS_PER_REGISTRATION`]. Returns
    /// `None` if too few remain in the epoch.
    pub(crate) fn grant(&mut self, wanted: u32, bits: u8) -> Option<Vec<u32>> {
        let count = u64::from(wanted.min(MAXIMUM_PER_REGISTRATION));
        let end = self
            .next
            .checked_add(count)
            .filter(|end| *end <= self.available(bits))?;
        let granted = (self.next..end)
            .map(u32::try_from)
            .collect::<Result<_, _>>()
            .ok()?;
        self.next = end;
        Some(granted)
    }

    /// Reserves `count` consecutive Sender-IDs and returns the lowest. Returns `None` if too few
    /// can be reserved in the epoch.
    pub(crate) fn set_aside(&mut self, count: u32, bits: u8) -> Option<u32> {
        let capacity = Self::capacity(bits);
        let set_aside = self
            .set_aside
            .checked_add(count.into())
            .filter(|all| *all <= capacity / SET_ASIDE_PART)?;
        let first = capacity
            .checked_sub(set_aside)
            .filter(|first| *first >= self.next)?;
        self.set_aside = set_aside;
        u32::try_from(first).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_ids_are_granted_once_and_run_out_exactly_at_the_capacity() {
        let mut ids = SenderIds::default();
        assert_eq!(ids.grant(1, 8), Some(vec![0]));
        assert_eq!(ids.grant(2, 8), Some(vec![1, 2]));
        assert_eq!(ids.grant(0, 8), Some(vec![]));
        for id in 3..256 {
            assert_eq!(ids.grant(1, 8), Some(vec![id]));
        }
        assert_eq!(ids.grant(1, 8), None);
        assert_eq!(ids.used(), 256);
    }

    #[test]
    fn a_greedy_request_is_capped_and_a_full_width_epoch_does_not_overflow() {
        let mut ids = SenderIds {
            next: (1 << 32) - 2,
            set_aside: 0,
        };
        assert_eq!(ids.grant(1_000, 32), None);
        assert_eq!(ids.grant(2, 32), Some(vec![u32::MAX - 1, u32::MAX]));
        assert_eq!(ids.grant(1, 32), None);
    }

    #[test]
    fn what_is_set_aside_is_granted_to_nobody_else_and_is_never_more_than_a_quarter() {
        let mut ids = SenderIds::default();
        assert_eq!(ids.set_aside(40, 8), Some(216));
        assert_eq!(ids.set_aside(24, 8), Some(192));
        assert_eq!(ids.set_aside(1, 8), None);
        for id in 0..192 {
            assert_eq!(ids.grant(1, 8), Some(vec![id]));
        }
        assert_eq!(ids.grant(1, 8), None);
        let mut late = SenderIds {
            next: 250,
            set_aside: 0,
        };
        assert_eq!(late.set_aside(7, 8), None);
        assert_eq!(late.set_aside(6, 8), Some(250));
        assert_eq!(late.grant(1, 8), None);
    }
}
