//! The group policy that an administrator or the operator submits to the key server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::identity::IdentityPattern;

mod gdoi;
mod registration;
mod validate;

pub use gdoi::{GdoiPolicy, GdoiSignatureEncoding, GdoiSignatureHash};
pub use registration::{
    IkeEncryption, IkeKeyExchange, IkePrf, IkeProposal, RegistrationPolicy, WithoutQuorum,
};
pub use validate::{PolicyError, ValidatedPolicy};

/// Maximum number of rules per security association.
pub const MAX_RULES: usize = 64;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `MAX_RULES`")]
pub const MOST_RULES: usize = MAX_RULES;
/// Maximum number of ACL entries per group. On the wire, a rule has one entry per (source port
/// range, destination port range) pair.
pub const MAX_ENTRIES: usize = 512;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `MAX_ENTRIES`")]
pub const MOST_ENTRIES: usize = MAX_ENTRIES;

/// Sentinel networks (IPv4 and IPv6) that stand for "any pod in the group".
///
/// A member-to-member rule uses one as both source and destination, and members substitute the
/// addresses of the group's pods. A member that lacks those addresses takes the sentinel literally.
/// Its rule then matches nothing, because no packet is sent to the unspecified address.
pub const MEMBERS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 128),
];

/// Sentinel address that signals members to accept plaintext while encryption is being turned on or
/// off.
///
/// The signal is encoded as an ordinary `Deny` rule from this address to itself, which no real
/// packet matches. Members that do not recognize the sentinel keep dropping plaintext.
pub const ACCEPT_UNENCRYPTED: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(0, 0, 0, 1)), 32);

/// The policy of a group: the traffic to protect, and the settings for key generation and
/// distribution.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GroupPolicy {
    /// Name of the group: a DNS-1035 label of at most 49 characters.
    pub name: String,
    /// Group ID, from 0 to 2147483647. Sent in the group identification payload (IDg) as a 4-byte
    /// ID_KEY_ID.
    pub group_id: u32,
    /// Whether members both encrypt and decrypt, or only decrypt.
    #[serde(default)]
    pub direction: Direction,
    /// Number of high-order IV bits that hold the Sender-ID (RFC 6054): 8, 12, 16, 24 or 32.
    #[serde(default = "default_sender_id_bits")]
    pub sender_id_bits: u8,
    /// Number of future TEKs that each member holds in addition to the current TEK: 0 to 3.
    #[serde(default = "default_prestaged_keys")]
    pub prestaged_keys: u8,
    /// Activation time delay (GWP_ATD), in milliseconds. After receiving a rekey, senders wait this
    /// long before using the new keys.
    #[serde(default = "default_activation_delay_ms")]
    pub activation_delay_ms: u32,
    /// Deactivation time delay (GWP_DTD), in milliseconds. After receiving a rekey, members keep
    /// the old keys for this long.
    #[serde(default = "default_deactivation_delay_ms")]
    pub deactivation_delay_ms: u32,
    /// Identities and addresses that are allowed to register.
    #[serde(default)]
    pub authorization: Authorization,
    /// Registration algorithms and limits.
    #[serde(default)]
    pub registration: RegistrationPolicy,
    /// Rekey timing, signing and delivery.
    #[serde(default)]
    pub rekey: RekeyPolicy,
    /// The group's security associations. Precedence is set by their `order` field, not by list
    /// position.
    pub security_associations: Vec<SecurityAssociationPolicy>,
}

/// Whether a group's members encrypt outbound traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum Direction {
    /// Members send and receive encrypted traffic.
    #[default]
    Both,
    /// Members accept encrypted traffic but send plaintext. Used while rolling out a group.
    ReceiveOnly,
}

/// Access control for registration, applied after authentication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Authorization {
    /// Allowed identity patterns. If empty, every authenticated identity is allowed.
    pub identities: Vec<IdentityPattern>,
    /// Networks from which members may register. If empty, any address is allowed.
    #[cfg_attr(feature = "resources", schemars(with = "Vec<String>"))]
    pub addresses: Vec<IpNet>,
}

impl GroupPolicy {
    /// Returns this policy for a group that admits no member yet. Members keep retrying.
    ///
    /// Create a group with it if its evictions must be restored first, and then apply `self`.
    #[must_use]
    pub fn closed(&self) -> Self {
        let mut closed = self.clone();
        closed.authorization.addresses = vec![NO_ADDRESS];
        closed
    }

    /// Returns whether this policy comes from [`Self::closed`].
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.authorization.addresses == [NO_ADDRESS]
    }
}

/// A network from which no member can register, so that earlier releases admit none either.
const NO_ADDRESS: IpNet =
    IpNet::V4(ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::UNSPECIFIED, 32));

/// Settings for rekey timing, signing and delivery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RekeyPolicy {
    /// Unicast to each member, or multicast to a group address.
    pub transport: RekeyTransport,
    /// Lifetime of the KEK (Rekey SA), in seconds.
    pub kek_lifetime_seconds: u32,
    /// How many seconds before a key expires the key server sends its replacement. Applies to the
    /// KEK, and also to TEKs unless members received the next TEK in advance.
    pub lead_time_seconds: u32,
    /// Number of retransmissions of a rekey: 0 to 10.
    pub retransmit_attempts: u8,
    /// Interval between retransmissions of a multicast rekey, in milliseconds.
    pub retransmit_period_ms: u32,
    /// Number of members per batch of a unicast rekey.
    pub batch_size: u32,
    /// Time to wait for a member's acknowledgement before retransmitting the rekey, in
    /// milliseconds.
    pub acknowledgement_timeout_ms: u32,
    /// Number of consecutive unacknowledged rekeys after which a member must register again: 1 to
    /// 10.
    pub eviction_threshold: u8,
    /// Algorithm that signs rekeys.
    pub signature: SignatureAlgorithm,
}

impl Default for RekeyPolicy {
    fn default() -> Self {
        Self {
            transport: RekeyTransport::Unicast,
            kek_lifetime_seconds: 86_400,
            lead_time_seconds: 120,
            retransmit_attempts: 2,
            retransmit_period_ms: 10_000,
            batch_size: 30,
            acknowledgement_timeout_ms: 10_000,
            eviction_threshold: 3,
            signature: SignatureAlgorithm::RsaPss3072,
        }
    }
}

/// Transport for delivering rekeys to members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum RekeyTransport {
    /// Rekeys are sent to each member's registered address and acknowledged.
    Unicast,
    /// Rekeys are sent to a multicast address and retransmitted.
    Multicast {
        /// The multicast group address.
        address: IpAddr,
        /// UDP port.
        port: u16,
        /// IP time to live or hop limit.
        hop_limit: u8,
        /// Egress interface for multicast rekeys. Defaults to the interface that owns the key
        /// server's source address.
        #[serde(default)]
        interface: Option<String>,
    },
}

/// Algorithm that signs rekeys.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum SignatureAlgorithm {
    /// RSASSA-PSS with SHA-256 and a key of 3072 bits.
    #[default]
    RsaPss3072,
    /// Ed25519 (RFC 8420).
    Ed25519,
}

/// One security association of a group: rules, algorithm, lifetime, anti-replay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SecurityAssociationPolicy {
    /// Name of the security association, unique in the group.
    pub name: String,
    /// Precedence from 1 to 10000, unique in the group. Lower values are evaluated first.
    pub order: u16,
    /// ESP algorithm.
    #[serde(default)]
    pub encryption: EspEncryption,
    /// Lifetime of a TEK, in milliseconds.
    #[serde(default = "default_lifetime_ms")]
    pub lifetime_ms: u64,
    /// Traffic volume limit of a TEK, in kilobytes; 0 for no limit.
    #[serde(default)]
    pub lifetime_kilobytes: u64,
    /// Anti-replay mode.
    #[serde(default)]
    pub anti_replay: AntiReplay,
    /// ESP encapsulation.
    #[serde(default)]
    pub encapsulation: Encapsulation,
    /// Ordered traffic rules. The first match wins.
    pub rules: Vec<Rule>,
}

/// ESP algorithm of a security association.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum EspEncryption {
    /// AES-256-GCM with a 16-byte tag.
    #[default]
    Aes256Gcm,
    /// AES-128-GCM with a 16-byte tag.
    Aes128Gcm,
    /// ChaCha20-Poly1305 (RFC 7634).
    ChaCha20Poly1305,
    /// AES-256-CBC with HMAC-SHA-256. Only GDOI-only groups can use the CBC ciphers.
    Aes256CbcSha256,
    /// AES-128-CBC with HMAC-SHA-256.
    Aes128CbcSha256,
    /// AES-256-CBC with HMAC-SHA-1.
    Aes256CbcSha1,
    /// AES-128-CBC with HMAC-SHA-1.
    Aes128CbcSha1,
    /// AES-256-GCM with keys that each pair of members derives from the traffic key.
    Aes256GcmPairs,
}

/// Anti-replay mode of a security association.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum AntiReplay {
    /// No replay protection.
    Disabled,
    /// Time-based anti-replay. Each packet carries a timestamp from the group clock (pseudotime). A
    /// per-sender sliding bitmap detects duplicates within the time window.
    TimeBased {
        /// Size of the anti-replay window, in milliseconds. A packet's timestamp can differ from
        /// the receiver's pseudotime by at most this much.
        window_ms: u32,
    },
    /// A sliding sequence number window per sender.
    #[default]
    Counter,
}

/// Encapsulation of ESP packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum Encapsulation {
    /// UDP-encapsulated ESP on port 4500 (RFC 3948).
    #[default]
    Udp,
    /// Native ESP (IP protocol 50).
    Raw,
}

/// One rule of a security association.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Rule {
    /// Name of the rule, unique in the security association.
    pub name: String,
    /// Whether matching traffic is encrypted or left unencrypted.
    pub action: Action,
    /// IP protocol number; absent for any.
    #[serde(default)]
    pub protocol: Option<u8>,
    /// Source network.
    #[cfg_attr(feature = "resources", schemars(with = "String"))]
    pub source: IpNet,
    /// Destination network, of the same address family.
    #[cfg_attr(feature = "resources", schemars(with = "String"))]
    pub destination: IpNet,
    /// Inclusive source port ranges; empty matches any port. Valid only with TCP or UDP.
    #[serde(default)]
    pub source_ports: Vec<(u16, u16)>,
    /// Inclusive destination port ranges; empty matches any port. Valid only with TCP or UDP.
    #[serde(default)]
    pub destination_ports: Vec<(u16, u16)>,
}

constructors! {
    GroupPolicy(
        name: impl Into<String>, group_id: u32,
        security_associations: Vec<SecurityAssociationPolicy>,
    ) {
        direction, sender_id_bits: default_sender_id_bits(),
        prestaged_keys: default_prestaged_keys(),
        activation_delay_ms: default_activation_delay_ms(),
        deactivation_delay_ms: default_deactivation_delay_ms(), authorization, registration, rekey,
    }
    SecurityAssociationPolicy(name: impl Into<String>, order: u16, rules: Vec<Rule>) {
        encryption, lifetime_ms: default_lifetime_ms(), lifetime_kilobytes, anti_replay,
        encapsulation,
    }
    Rule(name: impl Into<String>, action: Action, source: IpNet, destination: IpNet) {
        protocol, source_ports, destination_ports,
    }
}

/// Action applied to traffic that matches a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum Action {
    /// Encrypt the traffic.
    Permit,
    /// Leave the traffic unencrypted.
    Deny,
}

impl GroupPolicy {
    /// Returns the security associations that use pair keys.
    pub fn pair_associations(&self) -> impl Iterator<Item = &SecurityAssociationPolicy> {
        self.security_associations
            .iter()
            .filter(|it| it.encryption == EspEncryption::Aes256GcmPairs)
    }

    /// Iterates over the rules of all security associations, in list order.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.security_associations.iter().flat_map(|it| &it.rules)
    }
}

impl Rule {
    /// Returns whether the rule matches traffic between the pods of the group. See [`MEMBERS`].
    pub fn is_between_members(&self) -> bool {
        self.source == self.destination && MEMBERS.contains(&self.source)
    }

    /// Returns whether the rule matches traffic from `source` to `destination`. Assumes that both
    /// addresses are pods in the group.
    pub fn matches_pods(&self, source: IpAddr, destination: IpAddr) -> bool {
        if self.is_between_members() {
            self.source.addr().is_ipv4() == source.is_ipv4() && !destination.is_multicast()
        } else {
            self.source.contains(&source) && self.destination.contains(&destination)
        }
    }

    /// Returns the number of ACL entries for this rule. Each combination of source and destination
    /// port range is one entry.
    pub fn entries(&self) -> usize {
        self.source_ports.len().max(1) * self.destination_ports.len().max(1)
    }
}

impl EspEncryption {
    /// Returns the length of one SA's keying material in bytes.
    ///
    /// For AEAD ciphers, the material is the key plus a 4-byte salt (RFC 9838 §3.4). For CBC, it is
    /// the encryption key followed by the HMAC key.
    pub const fn keying_material_bytes(self) -> usize {
        match self {
            Self::Aes256Gcm | Self::Aes256GcmPairs | Self::ChaCha20Poly1305 => 36,
            Self::Aes128Gcm => 20,
            Self::Aes256CbcSha256 => 32 + 32,
            Self::Aes128CbcSha256 => 16 + 32,
            Self::Aes256CbcSha1 => 32 + 20,
            Self::Aes128CbcSha1 => 16 + 20,
        }
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `keying_material_bytes`")]
    pub const fn keying_material_octets(self) -> usize {
        self.keying_material_bytes()
    }

    /// Returns whether the algorithm is AES-CBC with an HMAC. CBC uses random IVs, so senders need
    /// no Sender-IDs (per-sender IV prefixes) to keep their IVs unique.
    pub const fn is_cbc(self) -> bool {
        match self {
            Self::Aes256Gcm | Self::Aes256GcmPairs | Self::Aes128Gcm | Self::ChaCha20Poly1305 => {
                false
            }
            Self::Aes256CbcSha256
            | Self::Aes128CbcSha256
            | Self::Aes256CbcSha1
            | Self::Aes128CbcSha1 => true,
        }
    }
}

const fn default_sender_id_bits() -> u8 {
    24
}

const fn default_prestaged_keys() -> u8 {
    1
}

const fn default_activation_delay_ms() -> u32 {
    5_000
}

const fn default_deactivation_delay_ms() -> u32 {
    15_000
}

const fn default_lifetime_ms() -> u64 {
    3_600_000
}
