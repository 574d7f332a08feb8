//! Fixtures and helpers that the tests of several crates share. Use it only as a dev-dependency.

pub mod collector;
mod entropy;
pub mod gdoi;
pub mod sandboxes;
mod wait;

pub use entropy::{SeededEntropy, constant_entropy};
pub use wait::{read_until_stable, wait_until};
