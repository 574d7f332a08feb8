//! How new keys reach the members: transport, repetition, acknowledgement, and the key that signs them.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::field::{SecretRef, default_is_empty_object, exactly_when, int};

/// How new keys reach the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
// C2
#[x_kube(validation = exactly_when("multicast", "transport", "Multicast"))]
pub struct Rekey {
    /// `Unicast`: every member gets a copy and acknowledges it. `Multicast`: all members get the same packet; the network
    /// must support multicast, which pod networks rarely do.
    #[serde(default)]
    pub transport: RekeyTransport,
    /// Where multicast rekeys go. Set exactly when `transport` is 'Multicast'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multicast: Option<MulticastRekey>,
    /// Seconds the key lives that protects the rekeys themselves (KEK).
    #[serde(default = "int::<86400>")]
    #[schemars(range(min = 300, max = 86400))]
    pub kek_lifetime_seconds: i32,
    /// How many seconds before a key's end its successor is on its way at the latest.
    #[serde(default = "int::<120>")]
    #[schemars(range(min = 10, max = 3600))]
    pub lead_time_seconds: i32,
    /// How often a rekey is repeated.
    #[serde(default)]
    pub retransmit: Retransmit,
    /// Unicast rekeys: batches, acknowledgements and retries.
    #[serde(default)]
    pub unicast: UnicastRekey,
    /// Algorithm that signs rekeys, so that a member cannot impersonate the key server. `RSAPSS3072`: RSASSA-PSS with
    /// SHA-256 and a key of 3072 bits. `Ed25519`: smaller and faster.
    #[serde(default)]
    pub signature: RekeySignature,
    /// The key that signs rekeys.
    #[serde(default)]
    pub signing_key: SigningKey,
}

impl Rekey {
    /// Whether members take multicast rekeys from the key servers' addresses only.
    #[must_use]
    pub fn is_source_specific(&self) -> bool {
        let multicast = self.multicast.as_ref();
        multicast.is_some_and(|multicast| multicast.sources == RekeySources::KeyServers)
    }
}

default_is_empty_object!(Rekey, Retransmit, UnicastRekey, SigningKey);

/// How rekeys travel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RekeyTransport {
    /// A copy to every member.
    #[default]
    Unicast,
    /// One copy to a multicast address.
    Multicast,
}

/// Where multicast rekeys go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MulticastRekey {
    /// Multicast address the rekeys are sent to. A rule that leaves this address unencrypted is added automatically.
    #[schemars(length(min = 2, max = 45))]
    // C3
    #[x_kube(validation = (
        "isIP(self) && (ip(self).family() == 4 \
            ? cidr('224.0.0.0/4').containsIP(self) && !cidr('224.0.0.0/24').containsIP(self) \
            : cidr('ff00::/8').containsIP(self))",
        "must be a routable multicast address: IPv4 in 224.0.1.0-239.255.255.255 or IPv6 in ff00::/8"))]
    pub address: String,
    /// UDP port the rekeys are sent to.
    #[serde(default = "int::<848>")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: i32,
    /// Network interface on which the key servers send rekeys; by default the one with their address. Members listen on all
    /// protected interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 15))]
    pub interface_name: Option<String>,
    /// Routers a rekey may pass.
    #[serde(default = "int::<32>")]
    #[schemars(range(min = 1, max = 255))]
    pub hop_limit: i32,
    /// Which senders members accept at this address. `Any`: all, since a rekey is signed. `KeyServers`: members join for
    /// packets of the key servers only (source-specific multicast: IGMPv3, MLDv2).
    #[serde(default)]
    pub sources: RekeySources,
}

/// From whom members take multicast rekeys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RekeySources {
    /// From anybody.
    #[default]
    Any,
    /// From the key servers' addresses.
    KeyServers,
}

/// How often a rekey is repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Retransmit {
    /// Repetitions after the first copy.
    #[serde(default = "int::<2>")]
    #[schemars(range(min = 0, max = 10))]
    pub attempts: i32,
    /// Seconds between two copies.
    #[serde(default = "int::<10>")]
    #[schemars(range(min = 10, max = 60))]
    pub period_seconds: i32,
}

/// Pace and acknowledgement of unicast rekeys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnicastRekey {
    /// Members that a rekey is sent to at a time.
    #[serde(default = "int::<30>")]
    #[schemars(range(min = 1, max = 1000))]
    pub batch_size: i32,
    /// Seconds a member has to acknowledge before the rekey is sent to it again.
    #[serde(default = "int::<10>")]
    #[schemars(range(min = 1, max = 60))]
    pub acknowledgement_timeout_seconds: i32,
    /// Consecutive rekeys that a member may leave unacknowledged before it must register again.
    #[serde(default = "int::<3>")]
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
// C26
#[x_kube(validation = exactly_when("secretRef", "source", "Secret"))]
pub struct SigningKey {
    /// `Generated`: the key servers create it once and share it. `Secret`: you provide it.
    #[serde(default)]
    pub source: SigningKeySource,
    /// Secret with the key as encrypted PKCS#8. Set exactly when `source` is 'Secret'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// Days after which a generated key is replaced; 0 replaces it only on request.
    #[serde(default)]
    #[schemars(range(min = 0, max = 730))]
    // C27
    #[x_kube(validation = ("self == 0 || self >= 30", "`rotationPeriodDays` must be 0 or greater than or equal to 30"))]
    pub rotation_period_days: i32,
}

/// Where the signing key comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SigningKeySource {
    /// The key servers make it.
    #[default]
    Generated,
    /// It is in a Secret.
    Secret,
}
