//! How a key server's end is set up.

use std::net::IpAddr;
use std::time::Duration;

use gikev2::Secret;
use gikev2::wire::Identification;

use crate::phase1::{self, Credentials, Proposal};

/// Finds pre-shared keys. In main mode the key is needed before the member can say who it is, so its address must tell.
pub trait PreSharedKeys: Send + Sync {
    /// The key shared with whoever is at `address`. Behind a NAT that is the translator's.
    fn key(&self, address: IpAddr) -> Option<&Secret>;

    /// Whether the member that proved this key may call itself `identity`. Without more only its address: with one key for
    /// several members, each could be any of them. A member behind a NAT that may not is known by `address` instead.
    fn may_be(&self, address: IpAddr, identity: &Identification) -> bool {
        phase1::is_address_of(identity, address)
    }
}

/// Configuration of a [`super::Responder`].
pub struct Config {
    /// Who we are to members with a pre-shared key; `None` is the address that the member speaks to.
    pub identity: Option<Identification>,
    /// Pre-shared keys of members.
    pub pre_shared_keys: Box<dyn PreSharedKeys>,
    /// Our certificate and the authorities whose members we accept; `None` refuses certificates. See
    /// [`super::Responder::set_unix_time`].
    pub certificate: Option<Credentials>,
    /// What may protect phase 1.
    pub proposals: Vec<Proposal>,
    /// Caps and times.
    pub limits: Limits,
}

impl Config {
    /// A configuration with defaults for everything but the keys.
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

/// Caps and times that keep a key server answering under load. IKEv1 keeps state from the first message on, and a source address
/// proves nothing before the third.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Most associations whose member has not proven anything yet.
    pub half_open: usize,
    /// Most of them from one source: an IPv4 address or an IPv6 network of 64 bits.
    pub half_open_per_source: usize,
    /// How long an association may stay half-open.
    pub half_open_lifetime: Duration,
    /// Most associations that are up.
    pub associations: usize,
    /// Most of them of one identity; the next one takes the place of the oldest.
    pub associations_per_peer: usize,
    /// How long an association may be idle before we delete it.
    pub idle: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            half_open: 4096,
            half_open_per_source: 64,
            half_open_lifetime: Duration::from_secs(30),
            associations: 32_768,
            associations_per_peer: 32,
            idle: Duration::from_secs(60),
        }
    }
}
