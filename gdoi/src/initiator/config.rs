//! How a member's end is set up.

use gikev2::Secret;
use gikev2::exchange::retransmit::RetransmissionPolicy;
use gikev2::wire::Identification;

use crate::phase1::{Credentials, Method, Proposal};

/// Configuration of an [`super::Initiator`].
pub struct Config {
    /// The key shared with the key server, which finds it by our address. Not used when there is a `certificate`.
    pub pre_shared_key: Secret,
    /// Who we are; `None` is our address, which is what routers say. A `certificate` brings its own.
    pub identity: Option<Identification>,
    /// Who the key server may say it is, besides its address.
    pub key_server_identities: Vec<Identification>,
    /// The group: a number ([`Identification::group`]) or an address.
    pub group: Identification,
    /// What to offer for phase 1, the preferred one first.
    pub proposals: Vec<Proposal>,
    /// Seconds for which phase 1 is offered.
    pub lifetime_seconds: u32,
    /// Repetition of messages.
    pub retransmission: RetransmissionPolicy,
    /// Both ends prove themselves by certificates.
    pub certificate: Option<Credentials>,
    /// The wall clock in seconds, by which the key server's certificate must be valid.
    pub unix_time: u64,
    /// Our port for what follows when a NAT is found (RFC 3947): 4500. `None` looks for no NAT.
    ///
    /// The owner must receive on it, and keep the NAT's mapping open for rekeys by unicast; see
    /// [`super::Initiator::is_behind_nat`].
    pub nat_traversal_port: Option<u16>,
}

impl Config {
    /// A configuration with defaults for identities, algorithms and times.
    pub fn new(pre_shared_key: Secret, group: Identification) -> Self {
        Self {
            pre_shared_key,
            identity: None,
            key_server_identities: Vec::new(),
            group,
            proposals: Proposal::ALL.to_vec(),
            lifetime_seconds: 86_400,
            retransmission: RetransmissionPolicy::default(),
            certificate: None,
            unix_time: 0,
            nat_traversal_port: None,
        }
    }

    /// The same with a certificate, at `unix_time` (seconds).
    pub fn with_certificate(
        certificate: Credentials,
        unix_time: u64,
        group: Identification,
    ) -> Self {
        Self {
            certificate: Some(certificate),
            unix_time,
            ..Self::new(Secret::new(Vec::new()), group)
        }
    }

    pub(super) fn method(&self) -> Method {
        match self.certificate {
            Some(_) => Method::Signature,
            None => Method::PreSharedKey,
        }
    }
}
