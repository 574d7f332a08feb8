//! Records from which addresses authentic packets have arrived, without a lock or an allocation.
//!
//! Two addresses can share a slot. One of them then seems silent, which only costs a probe.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::ip::flow::address_to_u128;

const SLOTS: usize = 1024;

/// The table that the packet threads write.
#[derive(Debug)]
pub struct HeardPeers(Box<[AtomicU32; SLOTS]>);

/// The table's content at one time.
#[derive(Debug, Default)]
pub struct HeardSet(Vec<u32>);

/// Returns the slot of `address`, and the value that stands for it there.
#[inline]
fn locate(address: IpAddr) -> (usize, u32) {
    let bits = address_to_u128(address);
    let folded = ((bits >> 64) as u64).rotate_left(29) ^ bits as u64;
    let hash = folded.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((hash >> 54) as usize % SLOTS, (hash >> 22) as u32 | 1)
}

impl Default for HeardPeers {
    fn default() -> Self {
        Self(Box::new([const { AtomicU32::new(0) }; SLOTS]))
    }
}

impl HeardPeers {
    #[inline]
    pub fn record(&self, source: IpAddr) {
        let (slot, tag) = locate(source);
        // A store would take the cache line from the other threads.
        if self.0[slot].load(Ordering::Relaxed) != tag {
            self.0[slot].store(tag, Ordering::Relaxed);
        }
    }

    /// Returns what was recorded since the last call.
    pub fn take(&self) -> HeardSet {
        let take = |slot: &AtomicU32| match slot.load(Ordering::Relaxed) {
            0 => 0,
            _ => slot.swap(0, Ordering::Relaxed),
        };
        HeardSet(self.0.iter().map(take).collect())
    }
}

impl HeardSet {
    pub fn contains(&self, address: IpAddr) -> bool {
        let (slot, tag) = locate(address);
        self.0.get(slot) == Some(&tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_address_never_seems_heard() {
        let families: [fn(u16) -> IpAddr; 2] = [
            |number| [10, 244, (number >> 8) as u8, number as u8].into(),
            |number| [0xfd00, 0, 0, number >> 8, 0, 0, 0, number & 0xff].into(),
        ];
        for address in families {
            let table = HeardPeers::default();
            (0..200).for_each(|number| table.record(address(number * 7)));
            let heard = table.take();
            let found = (0..=u16::MAX).filter(|number| heard.contains(address(*number)));
            let found: Vec<_> = found.collect();
            assert!(found.iter().all(|number| number % 7 == 0 && *number < 1400), "{found:?}");
            assert!(found.len() > 160, "{}", found.len());
            assert!(!table.take().contains(address(found[0])));
        }
    }
}
