//! Deterministic implementations of [`Entropy`].

use gikev2::Entropy;
use gikev2::crypto::digest::sha256;

/// Returns an entropy source that always produces `byte`.
pub fn constant_entropy(byte: u8) -> impl FnMut(&mut [u8]) {
    move |out| out.fill(byte)
}

/// Pseudorandom bytes that depend only on a seed.
pub struct SeededEntropy {
    seed: u64,
    counter: u64,
    /// Result of the first request for exactly 32 bytes. In a GDOI registration, this is the
    /// member's private Diffie-Hellman value.
    pub first_secret: Option<[u8; 32]>,
}

impl SeededEntropy {
    pub fn new(seed: u64) -> Self {
        Self { seed, counter: 0, first_secret: None }
    }

    /// Returns a number in `0..bound`.
    pub fn random_below(&mut self, bound: u64) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_be_bytes(bytes) % bound
    }
}

impl Entropy for SeededEntropy {
    fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(32) {
            let block = sha256(&[&self.seed.to_be_bytes(), &self.counter.to_be_bytes()]);
            self.counter += 1;
            chunk.copy_from_slice(&block[..chunk.len()]);
        }
        if let Ok(bytes) = <[u8; 32]>::try_from(&*out) {
            self.first_secret.get_or_insert(bytes);
        }
    }
}
