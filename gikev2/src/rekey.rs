//! GSA_REKEY (RFC 9838 §2.4.1): one-way messages that deliver new policy and keys to a whole group.
//!
//! * [`sender`] builds the final datagrams, which the key server commits before sending,
//! * [`receiver`] is the member's side, which authenticates a message before changing any state,
//! * [`acknowledgement`] is the member's rekey acknowledgement (private exchange 240),
//! * [`time`] is the pseudotime query and the registration check (private exchange 241),
//! * [`key_tree`] is the key server's logical key hierarchy (RFC 9838 §3.2, Appendix A).

pub mod acknowledgement;
pub(crate) mod content;
mod error;
pub mod key_tree;
mod mac_message;
mod reassembly;
pub mod receiver;
mod rekey_sa;
pub mod sender;
pub mod time;

pub use error::RekeyError;
pub use mac_message::MacMessageError;

/// Message ID (and GDOI sequence number) of the message that deletes a Rekey SA after a cold start
/// of the key servers.
///
/// The stored counter may come from an old snapshot, so any ordinary Message ID may already have
/// been used. This ID is reserved for a message that always instructs members to register again.
pub const RESET_MESSAGE_ID: u32 = u32::MAX;

/// Maximum interval between a member's registration checks.
pub const REGISTRATION_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// Time from a cold start of the key servers until senders switch to the new traffic keys. A member
/// that misses the reset message needs one registration check and one registration before then.
pub const RESET_ACTIVATION_DELAY: std::time::Duration = std::time::Duration::from_secs(20);
