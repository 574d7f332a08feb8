//! GDOI (RFC 6407) protocol library: no I/O, no clock, no entropy of its own.
//!
//! Routers get their group keys by it: phase 1 of IKEv1 with a pre-shared key or certificates, then GROUPKEY-PULL, by which a member registers,
//! then GROUPKEY-PUSH, which brings new keys. Both ends are here, built like those of `gikev2`: datagrams become events and
//! events become datagrams, and whoever owns the sockets, the clock and the random source passes time and random octets in.
//!
//! * [`wire`] parses and writes payloads (RFC 2408 §3, RFC 6407 §5),
//! * [`crypto`] holds the algorithms and nothing of the protocol,
//! * [`phase1`] is what both ends of main mode share (RFC 2409),
//! * [`initiator`] is the group member's end of a registration, [`responder`] the key server's,
//! * [`push`] builds and reads rekeys and their acknowledgements (RFC 6407 §4, RFC 8263).
//!
//! Nothing is acted on before a hash or a signature proves it, and every message that fails is met by silence.

#![warn(missing_docs)]

pub mod crypto;
mod group_keys;
pub mod initiator;
pub mod phase1;
pub mod push;
mod registration;
pub mod responder;
pub mod wire;
