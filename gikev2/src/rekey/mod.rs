//! GSA_REKEY (RFC 9838 §2.4.1): the one-way messages that bring new policy and keys to a whole group.
//!
//! * [`sender`] builds the final datagrams of a message; the key server commits them before it sends them,
//! * [`receiver`] is a member's side: authenticate, then change state, never the other way round,
//! * [`acknowledgement`] is our private answer of a member (exchange 240),
//! * [`time`] is our private request for the group's pseudotime, and the registration check (exchange 241),
//! * [`key_tree`] is the key server's logical key hierarchy (RFC 9838 §3.2, Appendix A).

pub mod acknowledgement;
pub(crate) mod content;
mod error;
mod incomplete;
pub mod key_tree;
mod proven;
pub mod receiver;
mod rekey_sa;
pub mod sender;
pub mod time;

pub use error::RekeyError;
pub use proven::ProvenError;

/// Message ID, and GDOI sequence number, of the message that ends a Rekey SA after a cold start of the key servers.
///
/// Their stored counter may come from an old snapshot, so any ordinary Message ID may have been used already. This one is
/// reserved, and its message always says the same: register again.
pub const RESET_MESSAGE_ID: u32 = u32::MAX;

/// Longest time between two registration checks of a member.
pub const REGISTRATION_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// Time from a cold start of the key servers until senders switch to the new traffic keys. A member that misses the reset
/// message needs one registration check and one registration before then.
pub const RESET_ACTIVATION_DELAY: std::time::Duration = std::time::Duration::from_secs(20);
