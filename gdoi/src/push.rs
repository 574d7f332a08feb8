//! GROUPKEY-PUSH rekeys (RFC 6407 §4) and their acknowledgements (RFC 8263). One datagram delivers
//! new keys and SA deletions to a whole group.
//!
//! Rekeys carry no MAC, and each KEK has a fixed IV. A rekey's content is therefore untrusted until
//! its signature is verified. Every member holds the KEK and can decrypt all rekeys.

pub mod acknowledgement;
mod error;
mod kek;
pub mod receiver;
pub mod sender;

pub use error::PushError;
pub use kek::Kek;

/// String that is prepended to a GROUPKEY-PUSH message for signing. It has no NUL terminator.
const SIGNATURE_PREFIX: &[u8] = b"rekey";
