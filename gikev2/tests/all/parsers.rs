//! Tests of all payload parsers and writers. Values must round-trip, arbitrary input must not cause
//! a panic, and each format rule has an input that violates only that rule.

mod arbitrary;
mod limits;
mod malformed;
mod policies;
mod strategies;
