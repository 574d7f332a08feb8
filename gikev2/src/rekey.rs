//! GSA_REKEY (RFC 9838 §2.4.1): one-way messages that deliver new policy and keys to a whole group.
//!
//! * [`sender`] builds rekey datagrams. The key server commits them to its replicated state before
//!   it sends them.
//! * [`receiver`] processes rekeys on the member. It authenticates a rekey before changing any
//!   state.
//! * [`acknowledgement`] lets a member confirm a rekey (private exchange type 240).
//! * [`time`] lets a member query the group clock and ask whether it is still registered (private
//!   exchange type 241).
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

/// The reserved Message ID (and GDOI sequence number) of the rekey that resets a group.
///
/// After all key servers restart together, they reset the group. The reset deletes the Rekey SA and
/// makes members register again. It cannot take its ID from the restored Message ID counter,
/// because that counter may be out of date and repeat an earlier ID.
pub const RESET_MESSAGE_ID: u32 = u32::MAX;

/// Maximum interval at which a member polls a key server to confirm that the member is still
/// registered.
pub const REGISTRATION_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// How long senders wait before using new traffic keys after a cold start (a restart of all key
/// servers together).
///
/// A cold start replaces all keys, and a member may miss the rekey that announces this. The delay
/// gives that member time to poll a key server and register again.
pub const COLD_START_ACTIVATION_DELAY: std::time::Duration = std::time::Duration::from_secs(20);
