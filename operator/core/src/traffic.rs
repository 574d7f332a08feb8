//! Reports which traffic is encrypted, and why.

pub mod drops;
pub mod edges;
pub mod explain;
pub mod exposure;
pub mod ledgers;
