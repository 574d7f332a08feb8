//! GROUPKEY-PUSH (RFC 6407 §4) and its acknowledgements (RFC 8263). A PUSH delivers new keys and
//! deletions to a whole group in one datagram.
//!
//! All messages under a KEK use the same IV and carry no MAC, so their content is untrusted until
//! the signature is verified. Every member holds the KEK and can decrypt all messages.

pub mod acknowledgement;
mod error;
mod kek;
pub mod receiver;
pub mod sender;

pub use error::PushError;
pub use kek::Kek;

/// String that is prepended to a GROUPKEY-PUSH message for signing. It has no NUL terminator.
const SIGNATURE_PREFIX: &[u8] = b"rekey";
