//! Initiator configuration.

use gikev2::Secret;
use gikev2::exchange::retransmit::RetransmissionPolicy;
use gikev2::wire::Identification;

use crate::phase1::{AuthMethod, Credentials, Proposal};

/// Configuration of an [`super::Initiator`].
pub struct Config {
    /// Pre-shared key, which the key server looks up by the member's address. Ignored if
    /// `certificate` is set.
    pub pre_shared_key: Secret,
    /// Local IKE identity for pre-shared key authentication. Defaults to the local IP address, as
    /// on routers. Certificate authentication uses the identity in `certificate` instead.
    pub identity: Option<Identification>,
    /// IKE identities to accept from the key server, in addition to its IP address.
    pub key_server_identities: Vec<Identification>,
    /// Group to register with, identified by a number ([`Identification::from_group_id`]) or an address.
    pub group: Identification,
    /// Phase 1 proposals to offer, in order of preference.
    pub proposals: Vec<Proposal>,
    /// Proposed lifetime of the phase 1 SA, in seconds.
    pub lifetime_seconds: u32,
    /// Retransmission policy for requests.
    pub retransmission: RetransmissionPolicy,
    /// Certificate credentials. If set, both peers authenticate with certificates.
    pub certificate: Option<Credentials>,
    /// Current Unix time in seconds, used to check the validity period of the key server's
    /// certificate.
    pub unix_time: u64,
    /// Local NAT traversal port (RFC 3947), normally 4500. The initiator switches to it after
    /// detecting a NAT. `None` disables NAT detection.
    ///
    /// The caller must listen on this port. To receive unicast rekeys, the caller must also keep
    /// the NAT mapping alive; see [`super::Initiator::is_behind_nat`].
    pub nat_traversal_port: Option<u16>,
}

impl Config {
    /// Creates a pre-shared key configuration with default identities, algorithms and timers.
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

    /// Creates a default configuration for certificate authentication. `unix_time` is the current
    /// time in seconds.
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

    pub(super) fn auth_method(&self) -> AuthMethod {
        match self.certificate {
            Some(_) => AuthMethod::Signature,
            None => AuthMethod::PreSharedKey,
        }
    }
}
