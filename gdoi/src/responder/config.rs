//! Responder configuration.

use std::net::IpAddr;
use std::time::Duration;

use gikev2::Secret;
use gikev2::wire::Identification;

use crate::phase1::{self, Credentials, Proposal};

/// Pre-shared key lookup by IP address. Main mode needs the key before it can decrypt the member's
/// identity.
pub trait PreSharedKeys: Send + Sync {
    /// Returns the pre-shared key for the peer at `address`. For a peer behind a NAT, `address` is
    /// the translated address.
    fn key(&self, address: IpAddr) -> Option<&Secret>;

    /// Returns whether the member at `address` can claim `identity`. Applies to pre-shared key
    /// authentication.
    ///
    /// By default, a member can claim only its own address. This stops members that share a key
    /// from impersonating each other. If this method returns `false` for a member behind a NAT, the
    /// responder still accepts the member but uses `address` as its identity.
    fn allows_identity(&self, address: IpAddr, identity: &Identification) -> bool {
        phase1::identity_matches_address(identity, address)
    }
}

/// Configuration of a [`super::Responder`].
pub struct Config {
    /// Identity presented to members that use a pre-shared key. Defaults to the local address that
    /// the member contacted.
    pub identity: Option<Identification>,
    /// Pre-shared keys of members.
    pub pre_shared_keys: Box<dyn PreSharedKeys>,
    /// The key server's certificate, and the CAs for verifying members. If absent, certificate
    /// authentication is disabled. Call [`super::Responder::set_unix_time`] as well, or all member
    /// certificates are rejected.
    pub certificate: Option<Credentials>,
    /// Accepted phase 1 proposals.
    pub proposals: Vec<Proposal>,
    /// Resource limits and timeouts.
    pub limits: Limits,
}

impl Config {
    /// Creates a default configuration with the given pre-shared keys.
    pub fn new(pre_shared_keys: Box<dyn PreSharedKeys>) -> Self {
        Self {
            identity: None,
            pre_shared_keys,
            certificate: None,
            proposals: Proposal::ALL.to_vec(),
            limits: Limits::default(),
        }
    }
}

/// Resource limits and timeouts that keep a key server responsive under load.
///
/// An IKEv1 responder must allocate state on main mode message 1. The source address of that
/// message can be spoofed. It is not confirmed until message 3 arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of half-open (unauthenticated) SAs.
    pub max_half_open: usize,
    /// Maximum number of half-open SAs per IPv4 source address or IPv6 /64 prefix.
    pub max_half_open_per_source: usize,
    /// Maximum time that an SA may stay half-open.
    pub half_open_lifetime: Duration,
    /// Maximum number of established SAs.
    pub max_associations: usize,
    /// Maximum number of established SAs per identity. At the limit, a new SA evicts that
    /// identity's oldest SA.
    pub max_associations_per_peer: usize,
    /// Idle time after which an established SA is deleted.
    pub idle_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_half_open: 4096,
            max_half_open_per_source: 64,
            half_open_lifetime: Duration::from_secs(30),
            max_associations: 32_768,
            max_associations_per_peer: 32,
            idle_timeout: Duration::from_secs(60),
        }
    }
}
