//! Responder configuration.

use std::net::IpAddr;
use std::time::Duration;

use gikev2::Secret;
use gikev2::wire::Identification;

use crate::phase1::{self, Credentials, Proposal};

/// Lookup of pre-shared keys by IP address. IKEv1 main mode cannot look them up by identity,
/// because the key is needed to decrypt the identity.
pub trait PreSharedKeys: Send + Sync {
    /// Returns the pre-shared key for the peer at `address`. For a peer behind a NAT, `address` is
    /// the translated address.
    fn key(&self, address: IpAddr) -> Option<&Secret>;

    /// Returns whether a member that authenticated with the pre-shared key for `address` may use
    /// `identity`.
    ///
    /// By default, the identity must be `address` itself, so members that share a key cannot
    /// impersonate each other.
    ///
    /// If this method returns `false`, the responder normally rejects the member. For a member
    /// behind a NAT, the responder instead uses `address` as the identity.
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
/// IKEv1 is open to floods from spoofed addresses. The responder must allocate state for main mode
/// message 1, but only message 3 proves that the source address is real.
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
