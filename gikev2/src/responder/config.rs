//! Responder (key server) configuration.

use std::time::Duration;

use crate::exchange::authentication::{CertificateCredentials, PreSharedKeys};
use crate::exchange::proposal::IkeProposal;
use crate::exchange::retransmit::RetransmissionPolicy;
use crate::wire::Identification;

/// Configuration of a [`super::Responder`].
pub struct Config {
    /// The local identity (IDr).
    pub identity: Identification,
    /// The members' pre-shared keys. `None` disables pre-shared key authentication.
    pub pre_shared_keys: Option<Box<dyn PreSharedKeys>>,
    /// The local certificate and the CAs trusted for members. `None` disables certificate
    /// authentication.
    pub certificate: Option<CertificateCredentials>,
    /// The IKE SA proposals accepted for registrations. The caller checks whether a particular
    /// group allows the negotiated proposal.
    pub proposals: Vec<IkeProposal>,
    /// Whether standard IKEv2 peers may authenticate without creating a Child SA (RFC 6023). They
    /// negotiate no key wrap algorithm, so they cannot receive group keys.
    pub childless: bool,
    /// Whether to enable getvpn's protocol extensions ([`crate::wire::private`]). They are used
    /// only if a member announces support.
    pub private_extensions: bool,
    /// Maximum IKE fragment size in bytes, excluding IP and UDP headers. Applies only if the peer
    /// supports fragmentation (RFC 7383).
    pub fragment_size: usize,
    /// Resource limits and timeouts.
    pub limits: Limits,
    /// The retransmission policy for requests sent by the key server.
    pub retransmission: RetransmissionPolicy,
}

impl Config {
    /// Creates a default configuration for `identity`. All peers are rejected until credentials are
    /// added.
    pub fn new(identity: Identification) -> Self {
        Self {
            identity,
            pre_shared_keys: None,
            certificate: None,
            proposals: IkeProposal::all().collect(),
            childless: true,
            private_extensions: true,
            fragment_size: crate::exchange::protect::DEFAULT_FRAGMENT_SIZE,
            limits: Limits::default(),
            retransmission: RetransmissionPolicy::default(),
        }
    }

    /// Replaces the identity, pre-shared keys and certificate.
    pub fn set_credentials(&mut self, credentials: Credentials) {
        let Credentials { identity, pre_shared_keys, certificate } = credentials;
        self.identity = identity;
        self.pre_shared_keys = pre_shared_keys;
        self.certificate = certificate;
    }
}

/// The key server's identity and credentials, which can be replaced at runtime.
pub struct Credentials {
    /// The local identity (IDr).
    pub identity: Identification,
    /// The members' pre-shared keys. `None` disables pre-shared key authentication.
    pub pre_shared_keys: Option<Box<dyn PreSharedKeys>>,
    /// The local certificate and the CAs trusted for members. `None` disables certificate
    /// authentication.
    pub certificate: Option<CertificateCredentials>,
}

/// The proposals and limits for new registrations. These settings come from the group configuration
/// and can change at runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmissionSettings {
    /// The accepted IKE SA proposals. See [`Config::proposals`].
    pub proposals: Vec<IkeProposal>,
    /// The limit on concurrent registrations. See [`Limits::max_registrations`].
    pub max_registrations: usize,
    /// How full the IKE SA tables may get, in percent, before new peers are rejected. See
    /// [`Limits::threshold_percent`].
    pub threshold_percent: u8,
}

/// Resource limits and timeouts that keep a key server responsive under load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of registrations in progress. A registration starts with its first message
    /// and ends when it is accepted or rejected.
    pub max_registrations: usize,
    /// The percentage of `max_half_open` and `max_ike_sas` that may be used. New peers are rejected
    /// once either count reaches this share of its maximum.
    pub threshold_percent: u8,
    /// The cookie threshold (RFC 7296 §2.6). Once this many IKE SAs are half-open, all initiators
    /// must send a cookie. The threshold is capped at half of `max_registrations`.
    pub cookie_threshold: usize,
    /// Per-source cookie threshold. A source with this many half-open IKE SAs must send a cookie. A
    /// source is an IPv4 address or an IPv6 /64.
    pub cookie_threshold_per_source: usize,
    /// Maximum number of half-open IKE SAs.
    pub max_half_open: usize,
    /// Maximum number of half-open IKE SAs per source address. When choosing a value, note that all
    /// pods on a node may share one source address.
    pub max_half_open_per_source: usize,
    /// How long an IKE SA may stay half-open.
    pub half_open_lifetime: Duration,
    /// The cookie secret's rotation interval. The previous secret remains valid for one more
    /// interval.
    pub cookie_secret_lifetime: Duration,
    /// Maximum number of authenticated IKE SAs.
    pub max_ike_sas: usize,
    /// Maximum number of authenticated IKE SAs per identity. At the limit, a new SA evicts the
    /// oldest one. A member uses one IKE SA per group.
    pub max_ike_sas_per_peer: usize,
    /// Idle timeout for authenticated IKE SAs. The key server deletes an SA when the timeout
    /// expires (RFC 9838 §2.3.3).
    pub idle_timeout: Duration,
    /// Idle timeout for childless IKE SAs with standard IKEv2 peers.
    pub childless_idle_timeout: Duration,
    /// Time limit for the caller to accept or reject a registration. On timeout, the member
    /// receives REGISTRATION_FAILED.
    pub decision_timeout: Duration,
    /// Maximum number of INVALID_IKE_SPI responses per second.
    pub invalid_ike_spi_per_second: u32,
}

impl Limits {
    /// Returns `capacity * threshold_percent / 100`.
    pub(super) fn effective_capacity(&self, capacity: usize) -> usize {
        capacity.saturating_mul(usize::from(self.threshold_percent)) / 100
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_registrations: usize::MAX,
            threshold_percent: 100,
            cookie_threshold: 64,
            cookie_threshold_per_source: 3,
            max_half_open: 4096,
            max_half_open_per_source: 256,
            half_open_lifetime: Duration::from_secs(30),
            cookie_secret_lifetime: Duration::from_secs(60),
            max_ike_sas: 32_768,
            max_ike_sas_per_peer: 256,
            idle_timeout: Duration::from_secs(10),
            childless_idle_timeout: Duration::from_secs(300),
            decision_timeout: Duration::from_secs(30),
            invalid_ike_spi_per_second: 10,
        }
    }
}
