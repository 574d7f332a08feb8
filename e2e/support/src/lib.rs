//! Fixtures and helpers that the tests of several crates share. No shipped crate depends on it.

pub mod collector;
mod entropy;
pub mod gdoi;
pub mod member;
mod pre_shared_keys;
pub mod sandboxes;
mod wait;

pub use entropy::{SeededEntropy, constant_entropy};
pub use pre_shared_keys::SinglePsk;
pub use wait::{read_until_stable, wait_until};
