//! Sans-I/O GDOI (RFC 6407) protocol library. It performs no I/O, reads no clock and has no entropy
//! source.
//!
//! Routers use GDOI to obtain their group keys. IKEv1 phase 1 authenticates the peers with a
//! pre-shared key or certificates, GROUPKEY-PULL registers the member, and GROUPKEY-PUSH delivers
//! rekeys. This crate implements both sides with the same design as `gikev2`: state machines turn
//! datagrams into events and events into datagrams. The caller owns the sockets and passes in the
//! current time and random bytes.
//!
//! * [`wire`] parses and serializes payloads (RFC 2408 §3, RFC 6407 §5).
//! * [`crypto`] contains the cryptographic primitives.
//! * [`phase1`] contains the main mode code shared by both sides (RFC 2409).
//! * [`initiator`] is the group member side of a registration, and [`responder`] is the key server
//!   side.
//! * [`push`] builds and parses rekeys and their acknowledgements (RFC 6407 §4, RFC 8263).
//!
//! A message is acted on only after its hash or signature has been verified. Invalid messages are
//! dropped without a response.

// Forbid I/O and clock access in this crate. `clippy.toml` lists the banned APIs.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]
#![warn(missing_docs)]

pub mod crypto;
mod group_keys;
pub mod initiator;
pub mod phase1;
pub mod push;
mod registration;
pub mod responder;
pub mod wire;
