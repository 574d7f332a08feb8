//! SPI types and allocation. Data SA SPIs come from one counter that all groups share, so no SPI is
//! ever reused.

use std::fmt;

use gikev2::wire::{RekeySpi, Spi};
use serde::{Deserialize, Serialize};

/// SPI of a Data-Security SA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DataSpi(pub u32);

impl From<DataSpi> for Spi {
    fn from(spi: DataSpi) -> Self {
        Self(spi.0)
    }
}

impl From<Spi> for DataSpi {
    fn from(spi: Spi) -> Self {
        Self(spi.0)
    }
}

impl fmt::Display for DataSpi {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0)
    }
}

/// SPI of a Rekey SA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RekeySaSpi(pub [u8; 16]);

impl RekeySaSpi {
    /// Generates a random Rekey SA SPI.
    ///
    /// Its two halves fill the initiator and responder SPI fields of the IKE header. Both are
    /// non-zero, because a zero responder SPI would make a rekey look like an initial IKE_SA_INIT
    /// request.
    pub fn random(entropy: &mut dyn gikev2::Entropy) -> Self {
        let mut bytes = [0; 16];
        entropy.fill(&mut bytes);
        bytes[0] |= 0x80;
        bytes[8] |= 0x80;
        Self(bytes)
    }

    /// Returns whether both halves of the SPI are non-zero.
    pub fn is_valid(self) -> bool {
        self.0[..8].iter().any(|byte| *byte != 0) && self.0[8..].iter().any(|byte| *byte != 0)
    }
}

impl From<RekeySaSpi> for RekeySpi {
    fn from(spi: RekeySaSpi) -> Self {
        Self(spi.0)
    }
}

impl fmt::Display for RekeySaSpi {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

/// Allocates the SPIs of data SAs.
///
/// Each SPI is a counter value passed through a seeded 32-bit permutation. The SPIs look random,
/// which makes collisions unlikely on a member that uses several key server clusters. The counter
/// never wraps, so no SPI repeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpiAllocator {
    seed: Option<[u8; 16]>,
    allocated: u64,
}

impl SpiAllocator {
    /// Seeds the permutation. Only the first call has an effect.
    pub(crate) fn seed(&mut self, seed: [u8; 16]) {
        self.seed.get_or_insert(seed);
    }

    /// Returns the current value of the allocation counter.
    pub fn allocation_counter(&self) -> u64 {
        self.allocated
    }

    /// Returns the next SPIs without allocating them. Each SPI is paired with the value that the
    /// counter will have once the SPI is allocated.
    pub fn peek_next_spis(&self) -> impl Iterator<Item = (DataSpi, u64)> + '_ {
        let seed = self.seed.unwrap_or_default();
        (self.allocated..=u64::from(u32::MAX)).filter_map(move |counter| {
            let spi = permute(u32::try_from(counter).ok()?, &seed);
            (spi >= Spi::MIN_UNRESERVED.0).then_some((DataSpi(spi), counter + 1))
        })
    }

    /// Marks the given SPIs as allocated. Returns `false` and changes nothing if they are not the
    /// next SPIs in allocation order.
    pub(crate) fn allocate(&mut self, spis: impl Iterator<Item = DataSpi>) -> bool {
        let mut allocated = self.allocated;
        {
            let mut upcoming = self.peek_next_spis();
            for spi in spis {
                match upcoming.next() {
                    Some((next, counter)) if next == spi => allocated = counter,
                    _ => return false,
                }
            }
        }
        self.allocated = allocated;
        true
    }
}

/// Permutes a 32-bit value with an eight-round Feistel network. The permutation is not
/// cryptographic, because SPIs are not secret.
fn permute(value: u32, seed: &[u8; 16]) -> u32 {
    let mut left = value >> 16;
    let mut right = value & 0xffff;
    for round in 0..8 {
        let key = u32::from(seed[2 * round]) << 8 | u32::from(seed[2 * round + 1]);
        let mut mixed = (right ^ key).wrapping_mul(0x9e37_79b1);
        mixed ^= mixed >> 15;
        mixed = mixed.wrapping_mul(0x85eb_ca6b);
        mixed ^= mixed >> 13;
        (left, right) = (right, left ^ (mixed & 0xffff));
    }
    left << 16 | right
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn spis_are_distinct_and_never_reserved() {
        let mut allocator = SpiAllocator::default();
        allocator.seed([7; 16]);
        let spis: Vec<_> = allocator.peek_next_spis().take(100_000).map(|(spi, _)| spi).collect();
        assert!(spis.iter().all(|spi| spi.0 >= 256));
        assert_eq!(spis.iter().collect::<BTreeSet<_>>().len(), spis.len());
    }

    #[test]
    fn only_the_next_spis_can_be_allocated() {
        let mut allocator = SpiAllocator::default();
        allocator.seed([1; 16]);
        let spis: Vec<_> = allocator.peek_next_spis().take(3).map(|(spi, _)| spi).collect();
        assert!(!allocator.allocate([spis[1]].into_iter()));
        assert!(allocator.allocate(spis[..2].iter().copied()));
        assert!(!allocator.allocate(spis[..1].iter().copied()));
        assert!(allocator.allocate(spis[2..].iter().copied()));
    }
}
