//! Registration policy of a group: IKE proposals and admission limits.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::gdoi::GdoiPolicy;
use super::validate::PolicyErrors;

/// Maximum number of IKE proposals per group.
const MAX_PROPOSALS: usize = 8;

/// Registration settings: IKE proposals, concurrency limits and behaviour without a Raft quorum.
///
/// A key server can serve several groups, and learns which one a member wants only after
/// authentication. Until then, it applies the strictest settings of all its groups. Only
/// `without_quorum` is always taken from the requested group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RegistrationPolicy {
    /// Handling of registrations while the key server has no quorum.
    pub without_quorum: WithoutQuorum,
    /// 1 to 8 proposals for the IKE SA of a registration, in order of preference.
    ///
    /// Empty in a GDOI-only group.
    pub proposals: Vec<IkeProposal>,
    /// Maximum number of concurrent registrations per key server. If 0, only the server's capacity
    /// limits them.
    pub request_limit: u32,
    /// Load at which a key server starts to reject new registrations, as a percentage (1 to 100) of
    /// its IKE SA capacity.
    pub resource_threshold_percent: u8,
    /// Settings for GDOI members; absent if the group does not admit them.
    #[cfg_attr(feature = "resources", schemars(with = "Option<GdoiPolicy>"))]
    #[serde(with = "human_readable_only", skip_serializing_if = "Option::is_none")]
    pub gdoi: Option<GdoiPolicy>,
}

/// Serde adapter that omits a field from binary formats.
///
/// The Raft log and snapshots use a positional binary encoding. An extra field would prevent older
/// key servers from decoding them.
mod human_readable_only {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            value.serialize(serializer)
        } else {
            serializer.serialize_unit()
        }
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        if deserializer.is_human_readable() {
            T::deserialize(deserializer)
        } else {
            <()>::deserialize(deserializer).map(|()| T::default())
        }
    }
}

impl Default for RegistrationPolicy {
    fn default() -> Self {
        let proposal = |key_exchange| IkeProposal { key_exchange, ..IkeProposal::default() };
        Self {
            without_quorum: WithoutQuorum::default(),
            proposals: vec![
                proposal(IkeKeyExchange::X25519MlKem768),
                proposal(IkeKeyExchange::X25519),
                proposal(IkeKeyExchange::Ecp384),
            ],
            request_limit: 0,
            resource_threshold_percent: 75,
            gdoi: None,
        }
    }
}

impl RegistrationPolicy {
    /// Returns whether the group admits only GDOI members.
    pub fn is_gdoi_only(&self) -> bool {
        self.gdoi.is_some() && self.proposals.is_empty()
    }

    pub(super) fn validate(&self, errors: &mut PolicyErrors) {
        let proposals = &self.proposals;
        if !(1..=MAX_PROPOSALS).contains(&proposals.len()) && !self.is_gdoi_only() {
            errors.add_error(
                "registration.proposals",
                format!("{} proposals", proposals.len()),
                format!("there must be 1 to {MAX_PROPOSALS}"),
                "list the algorithm combinations that members may register with",
            );
        }
        errors.check_range(
            "registration.resourceThresholdPercent",
            self.resource_threshold_percent,
            1,
            100,
        );
    }
}

/// Handling of registrations while a key server has no quorum. No new keys are generated in either
/// mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum WithoutQuorum {
    /// The key server keeps registering members until the current traffic key expires. Members
    /// receive only keys that were committed before the quorum was lost.
    #[default]
    Register,
    /// Registrations are rejected.
    Refuse,
}

/// A combination of IKE algorithms, displayed as `AES256GCM-SHA384-X25519MLKEM768` for example.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IkeProposal {
    /// Cipher.
    pub encryption: IkeEncryption,
    /// Pseudorandom function.
    pub prf: IkePrf,
    /// Key exchange.
    pub key_exchange: IkeKeyExchange,
}

/// Cipher of an IKE SA.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum IkeEncryption {
    /// AES-256-GCM with a 16-byte tag.
    #[default]
    Aes256Gcm,
}

/// Pseudorandom function of an IKE SA.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum IkePrf {
    /// HMAC with SHA-256.
    Sha256,
    /// HMAC with SHA-384.
    #[default]
    Sha384,
    /// HMAC with SHA-512.
    Sha512,
}

/// Key exchange of an IKE SA.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum IkeKeyExchange {
    /// Hybrid of X25519 and ML-KEM-768 (RFC 9370).
    #[default]
    X25519MlKem768,
    /// X25519.
    X25519,
    /// NIST P-256.
    Ecp256,
    /// NIST P-384.
    Ecp384,
}

impl fmt::Display for IkeProposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encryption = match self.encryption {
            IkeEncryption::Aes256Gcm => "AES256GCM",
        };
        let prf = match self.prf {
            IkePrf::Sha256 => "SHA256",
            IkePrf::Sha384 => "SHA384",
            IkePrf::Sha512 => "SHA512",
        };
        let key_exchange = match self.key_exchange {
            IkeKeyExchange::X25519MlKem768 => "X25519MLKEM768",
            IkeKeyExchange::X25519 => "X25519",
            IkeKeyExchange::Ecp256 => "ECP256",
            IkeKeyExchange::Ecp384 => "ECP384",
        };
        write!(formatter, "{encryption}-{prf}-{key_exchange}")
    }
}
