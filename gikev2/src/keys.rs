//! Key derivation, key wrapping and a member's keys in the logical key hierarchy (RFC 7296 §2.14,
//! RFC 9838 §3).

pub mod group;
pub mod ike_sa;
pub mod tree;
pub mod wrap;
