//! The configuration of a group member, read from `gm-sidecar --config` or sent to a pod by the
//! operator.
//!
//! Newer fields are not serialized when they have their default value, because older members reject
//! unknown fields.

mod check;
mod flow;
pub mod network_policies;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use self::network_policies::NetworkPolicies;
use crate::identity::CertificateFiles;
use crate::is_default;
use crate::link::Scope;
use crate::services::Services;
pub use check::{InvalidField, check_interface, check_name};
pub use flow::{FlowEntry, Ports, Protocol};

/// Complete configuration of a group member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MemberConfig {
    /// Name of this member: 1–63 letters, digits, `-` or `_`. The member also uses it to name the
    /// objects that it creates in the kernel.
    pub name: String,
    /// Protected network interfaces, 1–8.
    pub interfaces: Vec<String>,
    /// Interface that provides the source address for registration. Must be listed in `interfaces`.
    /// If absent, the routing table selects the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_interface: Option<String>,
    /// Name of the TUN device to create.
    #[serde(default = "default_tun_device")]
    pub tun_device: String,
    /// Path of the control socket; `/run/getvpn/<name>.sock` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_socket: Option<PathBuf>,
    /// HTTP endpoint for health probes and Prometheus metrics; defaults to `127.0.0.1:9446` if that
    /// port is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsConfig>,
    /// IKE identity that this member presents to key servers. Not used for GDOI with a pre-shared
    /// key.
    pub identity: IdentityConfig,
    /// Maximum size of an encrypted packet in bytes; 0 uses the MTU of the protected interfaces.
    #[serde(default)]
    pub mtu_bytes: u16,
    /// Number of packet processing queues: 1, 2, 4, 8 or 16. Use 1 for a pod, and half the number
    /// of CPUs for a gateway. Each queue has an inbound thread, an outbound thread and its own
    /// Sender-ID (IV prefix).
    #[serde(default = "default_packet_queues", skip_serializing_if = "is_default_packet_queues")]
    pub packet_queues: u8,
    /// Handling of traffic before the first registration.
    #[serde(default)]
    pub failure_mode: FailureMode,
    /// Flows that are allowed in plaintext until the member first registers with a key server. In
    /// each flow, `source` is the local side.
    #[serde(default)]
    pub allow_clear: Vec<FlowEntry>,
    /// Predefined exceptions for a gateway or VM. `RoutingProtocols`: its own BGP, OSPF, RIP, BFD
    /// and VRRP packets with neighbours in the subnets of `interfaces` are never blocked or
    /// encrypted. `NetworkTime`: its own NTP and NTS requests pass until it first registers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub presets: Vec<HostPreset>,
    /// Whether the flows in `groups[].bypass`, which are never encrypted, can pass before the
    /// member first registers with a key server.
    #[serde(default)]
    pub local_bypass: LocalBypass,
    /// The member's UDP ports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ike: IkeConfig,
    /// The fwmark, routing table ID and `ip rule` priority that this member uses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network: NetworkConfig,
    /// Kubernetes Services that the member DNATs before encryption.
    #[serde(default, skip_serializing_if = "Services::is_empty")]
    #[cfg_attr(feature = "resources", schemars(with = "serde_json::Value"))]
    pub services: Services,
    /// NetworkPolicy rules that the member enforces on traffic inside ESP. Absent if enforcement is
    /// disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "resources", schemars(with = "Option<serde_json::Value>"))]
    pub network_policies: Option<NetworkPolicies>,
    /// The groups to join, in order of precedence.
    pub groups: Vec<GroupConfig>,
}

/// A predefined exception for traffic that a gateway or VM needs in order to register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum HostPreset {
    /// BGP, OSPF, RIP, BFD and VRRP with neighbours on a protected link.
    RoutingProtocols,
    /// NTP and NTS, until the first registration.
    NetworkTime,
}

/// HTTP endpoint for health probes and metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MetricsConfig {
    /// Listen address and port.
    pub listen: SocketAddr,
}

/// An IKE identity (RFC 7296 §3.5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IdentityConfig {
    /// Identity type.
    #[serde(rename = "type")]
    pub kind: IdentityKind,
    /// Identity value. In a key server identity, a leading `*.` matches one or more DNS labels.
    pub value: String,
}

/// Kind of an identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum IdentityKind {
    /// Fully qualified domain name.
    #[serde(rename = "FQDN")]
    Fqdn,
    /// Opaque bytes, written as text.
    #[serde(rename = "KeyID")]
    KeyId,
    /// Distinguished name of the certificate's subject, in RFC 4514 format.
    DistinguishedName,
}

/// Handling of traffic before the first registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum FailureMode {
    /// All traffic except `allowClear` flows is dropped.
    #[default]
    FailClosed,
    /// All traffic passes unencrypted.
    FailOpen,
}

impl FailureMode {
    /// Returns the name of the failure mode, as written in manifests and environment variables.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FailClosed => "FailClosed",
            Self::FailOpen => "FailOpen",
        }
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `as_str`")]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }
}

/// Whether flows that are exempt from encryption (`bypass`) are allowed before the first
/// registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum LocalBypass {
    /// Flows listed in `bypass` are allowed before the first registration.
    #[default]
    Include,
    /// Flows listed in `bypass` are dropped until the first registration, like all other traffic.
    Exclude,
}

/// The member's UDP ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IkeConfig {
    /// Local port for registrations and unicast rekeys; 0 lets the kernel choose.
    pub port: u16,
}

impl Default for IkeConfig {
    fn default() -> Self {
        Self { port: 848 }
    }
}

/// The fwmark, routing table ID and `ip rule` priority that a member uses. Change these values if
/// they conflict with other software.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NetworkConfig {
    /// The fwmark that the member sets on its own sockets. Packets with this fwmark skip the
    /// member's firewall rules and routes. The member also uses the next three values. If this
    /// field is set, it compares and sets all 32 bits of a mark; otherwise only those in `0xfff`.
    pub mark: u32,
    /// First ID, N, of the consecutive routing tables that the member uses. Table N routes packets
    /// into the TUN device. Table N+1 routes forwarded packets after encryption. Tables N+2 and
    /// above match destination networks, which would otherwise need many `ip rule` entries.
    pub routing_table: u32,
    /// Priority of the member's first `ip rule`. Additional rules count up from this value.
    pub rule_preference: u32,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        // Use a fwmark that avoids the bits taken by Kubernetes (0x4000, 0x8000), Cilium (0x0f00)
        // and Calico (upper 16 bits).
        Self { mark: 0x47, routing_table: 7848, rule_preference: 7000 }
    }
}

/// A member's configuration for one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GroupConfig {
    /// The group identification number.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// Key management protocol of the key servers. The member never falls back to the other
    /// protocol.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: KeyProtocol,
    /// IPv4 address that identifies the group (GDOI only). Set it if the key servers identify
    /// groups by address instead of by number. `groupID` is then used only locally.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_address: Option<Ipv4Addr>,
    /// 1–8 key servers as `address:port`, in order of preference.
    ///
    /// Use port 4500 if several key servers share an address, such as a Service IP. Otherwise, NAT
    /// traversal can switch to port 4500 during a registration, and the remaining messages can
    /// reach a different server.
    #[serde(default, deserialize_with = "deserialize_key_servers")]
    pub key_servers: Vec<SocketAddr>,
    /// DNS names of key servers, as `name:port`. Any addresses in `keyServers` take precedence. The
    /// member resolves the names every ten seconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_server_names: Vec<String>,
    /// The member's IKE identity in this group. Defaults to the top-level `identity`. If the group
    /// uses GDOI with a pre-shared key, the default is the member's IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<IdentityConfig>,
    /// Identities that the member accepts from key servers. With G-IKEv2, a leading `*.` in an FQDN
    /// matches any subdomain. GDOI supports no wildcards, but always accepts a key server's IP
    /// address as its identity.
    #[serde(default)]
    pub key_server_identities: Vec<IdentityConfig>,
    /// Credentials for mutual authentication with the key servers.
    pub authentication: AuthenticationConfig,
    /// 1–8 IKE proposals, in order of preference. A proposal consists of a cipher, a PRF and a key
    /// exchange, for example `AES256GCM-SHA384-X25519MLKEM768`.
    ///
    /// The group's key servers enforce the same list. If this field is absent, the member offers
    /// the default proposals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proposals: Option<Vec<String>>,
    /// NAT traversal mode, which controls when registration switches to UDP port 4500.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nat_traversal: NatTraversal,
    /// Flows that are never encrypted, regardless of the group's rules. In each flow, `source` is
    /// the member's side.
    #[serde(default)]
    pub bypass: Vec<FlowEntry>,
    /// Whether this member encrypts outbound packets, and whether it accepts inbound plaintext.
    /// Overrides the `direction` in the group's policy.
    #[serde(default)]
    pub direction: MemberDirection,
    /// Addresses of the other members, for emulating multicast over unicast. This member sends a
    /// copy of each multicast packet to every listed address. It also accepts such copies from
    /// these addresses. If absent, native multicast is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multicast_receivers: Option<Vec<IpAddr>>,
    /// Whether the group's roster takes the place of `multicastReceivers`. The operator sets this
    /// for pods.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replicates_to_roster: bool,
    /// Addresses of all key servers of the group. The member uses source-specific multicast and
    /// accepts multicast rekeys only from these addresses. An empty list allows any source.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rekey_sources: Vec<IpAddr>,
    /// Makes the group a link to another cluster. Its keys protect only the traffic between these
    /// networks, whatever its rules say, and the member works without them. The operator sets this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
}

/// The protocol that a member uses to obtain a group's keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum KeyProtocol {
    /// G-IKEv2 (RFC 9838).
    #[default]
    #[serde(rename = "G-IKEv2")]
    GIkev2,
    /// GDOI (RFC 6407), which most routers use.
    #[serde(rename = "GDOI")]
    Gdoi,
}

impl KeyProtocol {
    /// Returns the name used in manifests, status and logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::GIkev2 => "G-IKEv2",
            Self::Gdoi => "GDOI",
        }
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `as_str`")]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }
}

/// NAT traversal mode, which controls when registration switches to UDP port 4500.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum NatTraversal {
    /// Switch to port 4500 when a NAT is detected.
    #[default]
    Auto,
    /// Always switch to port 4500.
    Required,
    /// Never switch to port 4500.
    Disabled,
}

/// A member's encryption direction. It controls whether the member encrypts outbound packets and
/// whether it accepts inbound plaintext.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum MemberDirection {
    /// Uses the SA direction from the group's policy.
    #[default]
    Inherit,
    /// Encrypts outbound packets. Accepts only encrypted inbound packets.
    Bidirectional,
    /// Does not encrypt outbound packets. Accepts both encrypted and unencrypted inbound packets.
    InboundOnly,
    /// Encrypts outbound packets. Accepts both encrypted and unencrypted inbound packets.
    InboundOptional,
}

/// Credentials for authenticating to the key servers. Exactly one field must be set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AuthenticationConfig {
    /// File with the pre-shared key as at least 32 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_shared_key_file: Option<PathBuf>,
    /// Certificate files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateFiles>,
}

constructors! {
    MemberConfig(
        name: impl Into<String>, interfaces: Vec<String>, identity: IdentityConfig,
        groups: Vec<GroupConfig>,
    ) {
        local_interface, tun_device: default_tun_device(), control_socket, metrics, mtu_bytes,
        packet_queues: default_packet_queues(), failure_mode, allow_clear, presets, local_bypass,
        ike, network, services, network_policies,
    }
    MetricsConfig(listen: SocketAddr) {}
    IdentityConfig(kind: IdentityKind, value: impl Into<String>) {}
    GroupConfig(group_id: u32, authentication: AuthenticationConfig) {
        protocol, group_address, key_servers, key_server_names, identity, key_server_identities,
        proposals, nat_traversal, bypass, direction, multicast_receivers, replicates_to_roster,
        rekey_sources, scope,
    }
    AuthenticationConfig() { pre_shared_key_file, certificate }
}

impl AuthenticationConfig {
    /// Creates a configuration that authenticates with the pre-shared key in `file`.
    pub fn pre_shared_key(file: impl Into<PathBuf>) -> Self {
        Self { pre_shared_key_file: Some(file.into()), certificate: None }
    }

    /// Creates a configuration that authenticates with the certificate in `files`.
    #[must_use]
    pub fn certificate(files: CertificateFiles) -> Self {
        Self { pre_shared_key_file: None, certificate: Some(files) }
    }
}

fn default_packet_queues() -> u8 {
    1
}

fn is_default_packet_queues(queues: &u8) -> bool {
    *queues == default_packet_queues()
}

/// Returns the default name of the TUN device.
#[must_use]
pub fn default_tun_device() -> String {
    "getvpn0".to_owned()
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `InvalidField`")]
pub type Complaint = InvalidField;

fn deserialize_key_servers<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<SocketAddr>, D::Error> {
    let parse = |text: String| {
        text.parse().map_err(|_| serde::de::Error::custom(format!(
        "invalid socket address `{}`: expected ADDRESS:PORT; put DNS names into `keyServerNames`",
        text.escape_debug()
    )))
    };
    Vec::deserialize(deserializer)?.into_iter().map(parse).collect()
}
