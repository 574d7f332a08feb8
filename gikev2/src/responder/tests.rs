//! Tests against peers that authenticate and then violate the protocol.

mod hostile_inband;
mod hostile_initiator;
mod hostile_key_server;

use crate::crypto::digest::sha256;
use crate::exchange::authentication::PreSharedKeys;
use crate::wire::Identification;
use crate::{Entropy, Secret};

struct CounterEntropy(u64);

impl Entropy for CounterEntropy {
    fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(32) {
            self.0 += 1;
            chunk.copy_from_slice(&sha256(&[&self.0.to_be_bytes()])[..chunk.len()]);
        }
    }
}

struct SinglePsk(Secret);

impl PreSharedKeys for SinglePsk {
    fn key(&self, _: &Identification) -> Option<&Secret> {
        Some(&self.0)
    }
}
