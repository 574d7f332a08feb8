//! Rekey settings: transport, retransmission, acknowledgement and the signing key.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::{
    SecretRef, default_i32, default_is_empty_object, require_field_iff,
};

/// Settings for delivering new keys to the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = require_field_iff("multicast", "transport", "Multicast"))]
pub struct Rekey {
    /// Transport of rekey messages. `Unicast`: every member gets its own copy and acknowledges it.
    /// `Multicast`: all members get the same packet. Multicast needs network support, which most
    /// pod networks lack.
    #[serde(default)]
    pub transport: RekeyTransport,
    /// Destination of multicast rekeys. Must be set if and only if `transport` is 'Multicast'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multicast: Option<MulticastRekey>,
    /// Lifetime in seconds of the key encryption key (KEK), which protects rekey messages.
    #[serde(default = "default_i32::<86400>")]
    #[schemars(range(min = 300, max = 86400))]
    pub kek_lifetime_seconds: i32,
    /// Rekey margin: a replacement key is sent at least this many seconds before the old key
    /// expires.
    #[serde(default = "default_i32::<120>")]
    #[schemars(range(min = 10, max = 3600))]
    pub lead_time_seconds: i32,
    /// Retransmission of rekeys.
    #[serde(default)]
    pub retransmit: Retransmit,
    /// Unicast rekeys: batches, acknowledgements and retries.
    #[serde(default)]
    pub unicast: UnicastRekey,
    /// Algorithm that signs rekeys, so that a member cannot impersonate the key server.
    /// `RSAPSS3072`: RSASSA-PSS with SHA-256 and a key of 3072 bits. `Ed25519`: smaller and faster.
    #[serde(default)]
    pub signature: RekeySignature,
    /// The key that signs rekeys.
    #[serde(default)]
    pub signing_key: SigningKey,
}

impl Rekey {
    /// Returns whether members accept multicast rekeys only from the key servers' addresses.
    #[must_use]
    pub fn is_source_specific(&self) -> bool {
        let multicast = self.multicast.as_ref();
        multicast.is_some_and(|multicast| multicast.sources == RekeySources::KeyServers)
    }
}

default_is_empty_object!(Rekey, Retransmit, UnicastRekey, SigningKey);

/// Transport of rekey messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RekeyTransport {
    /// Each member receives its own copy of the rekey.
    #[default]
    Unicast,
    /// The rekey is sent to a multicast address.
    Multicast,
}

/// Settings for multicast rekeys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MulticastRekey {
    /// Multicast address the rekeys are sent to. An automatic rule exempts traffic to this address
    /// from ESP.
    #[schemars(length(min = 2, max = 45))]
    #[x_kube(validation = (
        "isIP(self) && (ip(self).family() == 4 \
            ? cidr('224.0.0.0/4').containsIP(self) && !cidr('224.0.0.0/24').containsIP(self) \
            : cidr('ff00::/8').containsIP(self))",
        "must be a routable multicast address: IPv4 in 224.0.1.0-239.255.255.255 or IPv6 in ff00::/8"))]
    pub address: String,
    /// UDP port the rekeys are sent to.
    #[serde(default = "default_i32::<848>")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: i32,
    /// Network interface on which the key servers send rekeys. Defaults to the interface that has
    /// the key server's address. Members listen on all protected interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 15))]
    pub interface_name: Option<String>,
    /// IP TTL or hop limit of rekey packets.
    #[serde(default = "default_i32::<32>")]
    #[schemars(range(min = 1, max = 255))]
    pub hop_limit: i32,
    /// Sources from which members accept multicast rekeys. `Any`: every source, since rekeys are
    /// signed. `KeyServers`: only the key servers, using source-specific multicast (IGMPv3, MLDv2).
    #[serde(default)]
    pub sources: RekeySources,
}

constructors! {
    MulticastRekey(address: impl Into<String>) {
        port: default_i32::<848>(), interface_name, hop_limit: default_i32::<32>(), sources,
    }
}

/// Sources from which members accept multicast rekeys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RekeySources {
    /// Members accept multicast rekeys from any address.
    #[default]
    Any,
    /// Members accept multicast rekeys only from the key servers' addresses.
    KeyServers,
}

/// Retransmission settings for rekeys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Retransmit {
    /// Number of retransmissions after the initial rekey.
    #[serde(default = "default_i32::<2>")]
    #[schemars(range(min = 0, max = 10))]
    pub attempts: i32,
    /// Seconds between retransmissions.
    #[serde(default = "default_i32::<10>")]
    #[schemars(range(min = 10, max = 60))]
    pub period_seconds: i32,
}

/// Batching and acknowledgement of unicast rekeys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnicastRekey {
    /// Number of members per batch of a unicast rekey.
    #[serde(default = "default_i32::<30>")]
    #[schemars(range(min = 1, max = 1000))]
    pub batch_size: i32,
    /// Seconds to wait for a member's acknowledgement before retransmitting the rekey.
    #[serde(default = "default_i32::<10>")]
    #[schemars(range(min = 1, max = 60))]
    pub acknowledgement_timeout_seconds: i32,
    /// Number of consecutive unacknowledged rekeys after which a member must register again.
    #[serde(default = "default_i32::<3>")]
    #[schemars(range(min = 1, max = 10))]
    pub eviction_threshold: i32,
}

/// Algorithm that signs rekeys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RekeySignature {
    /// RSASSA-PSS with SHA-256 and a key of 3072 bits.
    #[default]
    #[serde(rename = "RSAPSS3072")]
    RsaPss3072,
    /// Ed25519.
    Ed25519,
}

/// The key that signs rekeys. All key servers of the group hold it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = require_field_iff("secretRef", "source", "Secret"))]
pub struct SigningKey {
    /// Source of the signing key. `Generated`: the key servers generate the key once and share it.
    /// `Secret`: you provide the key.
    #[serde(default)]
    pub source: SigningKeySource,
    /// Secret with the key as encrypted PKCS#8. Must be set if and only if `source` is 'Secret'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// Days after which a generated key is replaced; 0 replaces it only on request.
    #[serde(default)]
    #[schemars(range(min = 0, max = 730))]
    #[x_kube(validation = ("self == 0 || self >= 30", "`rotationPeriodDays` must be 0 or greater than or equal to 30"))]
    pub rotation_period_days: i32,
}

/// Source of the signing key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SigningKeySource {
    /// The key servers generate the key.
    #[default]
    Generated,
    /// The key is provided in a Secret.
    Secret,
}
