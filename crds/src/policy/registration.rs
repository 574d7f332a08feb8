//! What a group says about registrations: the exchange they run in, and when key servers take them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::gdoi::GdoiPolicy;
use super::validate::Findings;

/// Most proposals of a group.
const MOST_PROPOSALS: usize = 8;

/// What protects registrations, how many of them a key server takes at once, and whether it takes any without a quorum.
///
/// A key server has one door for all its groups: until a member is authenticated nobody knows which group it asks for.
/// The strictest of the groups it serves decides there. What it does without a quorum is up to each group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RegistrationPolicy {
    /// What a key server does about registrations while it reaches no quorum.
    pub without_quorum: WithoutQuorum,
    /// What may protect the IKE SA of a registration, the preferred one first: 1 to 8.
    ///
    /// Empty in a group that admits GDOI only.
    pub proposals: Vec<IkeProposal>,
    /// Most registrations under way at one key server; 0 for no limit but the key server's capacity.
    pub request_limit: u32,
    /// Share of its capacity for IKE SAs at which a key server turns newcomers away, in percent: 1 to 100.
    pub resource_threshold_percent: u8,
    /// How members are served that speak GDOI; absent when none are admitted.
    #[serde(with = "text_only", skip_serializing_if = "Option::is_none")]
    pub gdoi: Option<GdoiPolicy>,
}

/// A field that only text has. In the log and in snapshots of key servers, where fields have no names, it takes no octet, so that
/// key servers of earlier releases can read the others.
mod text_only {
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
        let with = |key_exchange| IkeProposal {
            key_exchange,
            ..IkeProposal::default()
        };
        Self {
            without_quorum: WithoutQuorum::default(),
            proposals: vec![
                with(IkeKeyExchange::X25519MlKem768),
                with(IkeKeyExchange::X25519),
                with(IkeKeyExchange::Ecp384),
            ],
            request_limit: 0,
            resource_threshold_percent: 75,
            gdoi: None,
        }
    }
}

impl RegistrationPolicy {
    /// Whether members that speak GDOI are admitted, and no others.
    pub fn is_gdoi_only(&self) -> bool {
        self.gdoi.is_some() && self.proposals.is_empty()
    }

    pub(super) fn validate(&self, findings: &mut Findings) {
        let proposals = &self.proposals;
        if !(1..=MOST_PROPOSALS).contains(&proposals.len()) && !self.is_gdoi_only() {
            findings.add(
                "registration.proposals",
                format!("{} proposals", proposals.len()),
                format!("there must be 1 to {MOST_PROPOSALS}"),
                "name the combinations of algorithms that members may register with",
            );
        }
        findings.range(
            "registration.resourceThresholdPercent",
            self.resource_threshold_percent,
            1,
            100,
        );
    }
}

/// What a key server does about registrations while it reaches no quorum of the others. It makes no key in either case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum WithoutQuorum {
    /// It admits members with the traffic keys that are committed, until the current one ends.
    #[default]
    Register,
    /// It refuses them.
    Refuse,
}

/// One combination of algorithms. Its text names all of them, as in `AES256GCM-SHA384-X25519MLKEM768`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
pub enum IkeEncryption {
    /// AES-256-GCM with a 16-octet tag.
    #[default]
    Aes256Gcm,
}

/// Pseudorandom function of an IKE SA.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
pub enum IkeKeyExchange {
    /// X25519, and ML-KEM-768 on top (RFC 9370).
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
