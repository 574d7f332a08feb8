//! Scheduling, planning, signing and delivery of rekeys.

pub mod delivery;
pub mod plan;
pub mod schedule;
pub mod signing;
