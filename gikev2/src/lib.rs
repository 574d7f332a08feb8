//! Sans-I/O G-IKEv2 (RFC 9838) protocol library, with no clock or entropy source of its own.
//!
//! The library turns datagrams into events and events into datagrams. The caller owns the sockets
//! and passes the time and random bytes in as arguments, so a whole session can be replayed
//! exactly.
//!
//! * [`wire`] parses and encodes payloads (RFC 7296 §3, RFC 9838 §4),
//! * [`crypto`] contains the protocol-independent algorithms,
//! * [`keys`] derives and unwraps every key (RFC 7296 §2.14, RFC 9838 §3),
//! * [`exchange`] contains logic shared by both sides: Message IDs, retransmission, reassembly,
//!   cookies,
//! * [`initiator`] implements the group member and [`responder`] the key server,
//! * [`rekey`] builds and parses GSA_REKEY messages (RFC 9838 §2.4.1).
//!
//! ECDSA nonces and RSA-PSS salts are the only random values that the caller does not supply. The
//! cryptographic library generates them, because a signature scheme must never depend on the
//! quality of a caller's random source.

// Forbid I/O and clock access in this crate. `clippy.toml` lists the banned APIs.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]
#![warn(missing_docs)]

pub mod crypto;
pub mod exchange;
pub mod initiator;
pub mod keys;
pub mod rekey;
pub mod responder;
pub mod wire;

use std::net::SocketAddr;

pub use crypto::secret::Secret;

/// Defines metric label values for an enum. Generates a method that returns a variant's label. Also
/// generates a `LABELS` constant that lists all labels.
///
/// Use `LABELS` to export a zero-valued counter for each label at startup. Otherwise, Prometheus
/// misses each counter's first increment.
#[macro_export]
macro_rules! labels {
    ($(#[$about:meta])* $name:ident { $($variant:pat => $label:literal,)* }) => {
        /// All label values, in variant order.
        pub const LABELS: &'static [&'static str] = &[$($label),*];

        $(#[$about])*
        pub const fn $name(&self) -> &'static str {
            match self { $($variant => $label,)* }
        }
    };
}

/// A caller-supplied source of cryptographically secure random bytes.
///
/// Production code uses the operating system's RNG. Simulations use a seeded generator.
pub trait Entropy {
    /// Fills all of `out` with random bytes.
    fn fill(&mut self, out: &mut [u8]);
}

impl<F: FnMut(&mut [u8])> Entropy for F {
    fn fill(&mut self, out: &mut [u8]) {
        self(out);
    }
}

/// One datagram to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The local address and port.
    pub local: SocketAddr,
    /// The peer's address and port.
    pub remote: SocketAddr,
    /// The UDP payload. On port 4500 it already includes the four-byte non-ESP marker
    /// (RFC 7296 §2.23, RFC 3948 §2.2).
    pub payload: Vec<u8>,
}
