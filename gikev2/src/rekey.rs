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

/// The Message ID (and GDOI sequence number) reserved for the reset rekey. The key servers send
/// this rekey after a cold start. It deletes the Rekey SA and tells members to register again.
///
/// An ordinary Message ID could be a duplicate, because the restored counter may come from an old
/// snapshot.
pub const RESET_MESSAGE_ID: u32 = u32::MAX;

/// How often, at a minimum, a member asks a key server whether its registration is still valid.
pub const REGISTRATION_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// Delay before senders switch to new traffic keys after the key servers cold-start.
///
/// A member may miss the rekey that announces the restart. The delay gives that member time to poll
/// a key server and register again.
pub const COLD_START_ACTIVATION_DELAY: std::time::Duration = std::time::Duration::from_secs(20);
