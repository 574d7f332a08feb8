//! GROUPKEY-PUSH rekeys (RFC 6407 §4) and their acknowledgements (RFC 8263).
//!
//! A rekey is one datagram that delivers new keys and SA deletions to a whole group. It is
//! encrypted with the key encryption key (KEK), which every member holds. The encryption uses a
//! fixed IV and no MAC, so the content is untrusted until the key server's signature is verified.

pub mod acknowledgement;
mod error;
mod kek;
pub mod receiver;
pub mod sender;

pub use error::PushError;
pub use kek::Kek;

/// String that is prepended to a GROUPKEY-PUSH message for signing. It has no NUL terminator.
const SIGNATURE_PREFIX: &[u8] = b"rekey";
