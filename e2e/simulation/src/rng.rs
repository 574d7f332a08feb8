//! Seeded random number generation for the simulation.

use std::convert::Infallible;
use std::time::Duration;

use gikev2::Entropy;
use rsa::rand_core::{TryCryptoRng, TryRng};

/// A SplitMix64 generator. It is adequate for choosing faults and reproducible on every platform.
#[derive(Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator for `seed`. Each `stream` has its own sequence, so extra draws from one
    /// stream do not affect another.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng = Self(seed ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        rng.next_u64();
        rng
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a random number in `0..bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next_u64() % bound as u64).unwrap_or(0)
    }

    /// Returns `true` with a probability of `chance_per_mille` in 1,000.
    pub fn chance_per_mille(&mut self, per_mille: u64) -> bool {
        self.next_u64() % 1000 < per_mille
    }

    /// Returns a random duration between `min` and `max`.
    pub(super) fn duration_between(&mut self, min: Duration, max: Duration) -> Duration {
        let span = u64::try_from(max.saturating_sub(min).as_micros()).unwrap_or(u64::MAX);
        min + Duration::from_micros(self.next_u64() % span.max(1))
    }

    /// Returns a random duration between `min` and `max` milliseconds.
    pub(super) fn millis_between(&mut self, min: u64, max: u64) -> Duration {
        self.duration_between(Duration::from_millis(min), Duration::from_millis(max))
    }
}

impl Entropy for Rng {
    fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            let bytes = self.next_u64().to_be_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

impl TryRng for Rng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.next_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next_u64())
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        self.fill(out);
        Ok(())
    }
}

// The simulation's RSA keys must be reproducible, not secret.
impl TryCryptoRng for Rng {}
