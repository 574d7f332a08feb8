//! A member's nftables tables as values. They decide whether a packet is encrypted, passed or
//! dropped.
//!
//! * [`Rules`] is everything that the tables follow from, and builds each [`nft::Table`].
//! * [`nft`] has the types of tables, sets, chains and rules, which print themselves for `nft`.
//! * [`conntrack`] decides what a change of the tables means for the flows that exist.
//! * [`trace`] follows a packet through the tables without a kernel.

// Forbid I/O and clock access outside of tests. `clippy.toml` lists the forbidden APIs.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]

pub mod conntrack;
pub mod layout;
pub mod nft;
mod reason;
pub mod roster_sets;
pub mod rules;
pub mod trace;

pub use reason::{NETWORK_POLICY_REASONS, Reason};
pub use rules::{Elements, Firewall, PodRules, Rules, Ruleset};
