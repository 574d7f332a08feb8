//! The configuration of a group member: the file that `gm-sidecar --config` reads, and what the operator sends to a pod.
//!
//! What is as by default is not written where members of an earlier release do not know the field, for they refuse it.

mod check;
mod flow;
pub mod network_policies;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use self::network_policies::NetworkPolicies;
use crate::identity::CertificateFiles;
use crate::is_default;
use crate::services::Services;
pub use check::{Complaint, check_interface, check_name};
pub use flow::{FlowEntry, Ports, Protocol};

/// Everything a member is told by its administrator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MemberConfig {
    /// Name of this member: 1–63 letters, digits, `-` or `_`. The kernel objects carry it.
    pub name: String,
    /// Protected network interfaces, 1–8.
    pub interfaces: Vec<String>,
    /// The one of `interfaces` whose address the member registers from; the routes choose when it is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_interface: Option<String>,
    /// Name of the TUN device to create.
    #[serde(default = "default_tun_device")]
    pub tun_device: String,
    /// Path of the control socket; `/run/getvpn/<name>.sock` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_socket: Option<PathBuf>,
    /// HTTP endpoint for probes and Prometheus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsConfig>,
    /// How this member names itself to key servers; not for GDOI with a pre-shared key.
    pub identity: IdentityConfig,
    /// Largest encrypted packet in octets; 0 learns it from the protected interfaces.
    #[serde(default)]
    pub mtu_bytes: u16,
    /// Queues of the packet path: 1, 2, 4, 8 or 16, each with a thread for each direction and a Sender-ID of its own. For
    /// a gateway half the number of its processors; one is right for a pod.
    #[serde(default = "one_queue", skip_serializing_if = "is_one_queue")]
    pub packet_queues: u8,
    /// What happens to traffic before the first registration.
    #[serde(default)]
    pub failure_mode: FailureMode,
    /// Flows that go unencrypted before the first registration, as this member sends them.
    #[serde(default)]
    pub allow_clear: Vec<FlowEntry>,
    /// Whether the groups' `bypass` flows also go unencrypted before the first registration.
    #[serde(default)]
    pub local_bypass: LocalBypass,
    /// The member's UDP ports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ike: IkeConfig,
    /// Numbers of the kernel objects this member makes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network: NetworkConfig,
    /// Services that are translated before encryption.
    #[serde(default, skip_serializing_if = "Services::is_empty")]
    pub services: Services,
    /// What NetworkPolicies allow inside of encrypted packets; absent when they are not enforced there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policies: Option<NetworkPolicies>,
    /// The groups to join, in order of precedence.
    pub groups: Vec<GroupConfig>,
}

/// Where probes and metrics are served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MetricsConfig {
    /// Address and port.
    pub listen: SocketAddr,
}

/// An IKE identity (RFC 7296 §3.5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IdentityConfig {
    /// Kind of name.
    #[serde(rename = "type")]
    pub kind: IdentityKind,
    /// The name; for a key server, a leading `*.` stands for one or more labels.
    pub value: String,
}

/// Kind of an identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdentityKind {
    /// Fully qualified domain name.
    #[serde(rename = "FQDN")]
    Fqdn,
    /// Opaque octets, written as text.
    #[serde(rename = "KeyID")]
    KeyId,
    /// Distinguished name of the certificate's subject, as RFC 4514 writes it.
    DistinguishedName,
}

/// What happens to traffic before the first registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum FailureMode {
    /// Everything but `allowClear` is dropped.
    #[default]
    FailClosed,
    /// Everything goes unencrypted.
    FailOpen,
}

impl FailureMode {
    /// The word for it, in documents and in a pod's environment.
    pub const fn word(self) -> &'static str {
        match self {
            Self::FailClosed => "FailClosed",
            Self::FailOpen => "FailOpen",
        }
    }
}

/// Whether bypass flows are open before registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum LocalBypass {
    /// They are.
    #[default]
    Include,
    /// They are dropped like everything else.
    Exclude,
}

/// The member's UDP ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct IkeConfig {
    /// Source port of registration, and where unicast rekeys arrive; 0 lets the kernel choose.
    pub port: u16,
}

impl Default for IkeConfig {
    fn default() -> Self {
        Self { port: 848 }
    }
}

/// Numbers of the kernel objects this member makes; change them when they collide with others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NetworkConfig {
    /// Socket mark that exempts our own packets from firewall rules and from the group's routes.
    pub mark: u32,
    /// Number of the routing table that leads into the TUN device. The next one is for encrypted packets in transit, those
    /// after it for lists of networks.
    pub routing_table: u32,
    /// Preference of our first routing rule; the rest follow it.
    pub rule_preference: u32,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        // The mark stays clear of the bits Kubernetes (0x4000, 0x8000), Cilium (0x0f00) and
        // Calico (upper half) give a meaning to.
        Self {
            mark: 0x47,
            routing_table: 7848,
            rule_preference: 7000,
        }
    }
}

/// One group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GroupConfig {
    /// The group identification number.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// What the key servers speak. The member never tries the other protocol.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: KeyProtocol,
    /// With GDOI: the address that names the group, where its key servers know it by no number. `groupID` then names it
    /// on this member only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_address: Option<Ipv4Addr>,
    /// Key servers as `address:port`, the preferred one first, 1–8. An address that several key servers share, such as that
    /// of a Service, is named with port 4500: then a whole registration stays with one of them.
    pub key_servers: Vec<SocketAddr>,
    /// How this member names itself to these key servers, if not by its `identity` in all groups; with GDOI and a pre-shared
    /// key, if not by its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<IdentityConfig>,
    /// Who may be a key server of this group; a leading `*.` of an FQDN matches any host below. With GDOI a key server may
    /// always name itself by its address, and names are exact.
    #[serde(default)]
    pub key_server_identities: Vec<IdentityConfig>,
    /// How member and key server prove who they are.
    pub authentication: AuthenticationConfig,
    /// What may protect a registration, the preferred one first, 1–8: cipher, pseudorandom function and key exchange, as
    /// in `AES256GCM-SHA384-X25519MLKEM768`. The group's own list, which its key servers hold members to.
    /// Without it that of every group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proposals: Option<Vec<String>>,
    /// When a registration goes over to UDP port 4500.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nat_traversal: NatTraversal,
    /// Flows that always go unencrypted, as this member sends them; they come before the group's list.
    #[serde(default)]
    pub bypass: Vec<FlowEntry>,
    /// Overrides the group's direction.
    #[serde(default)]
    pub direction: MemberDirection,
    /// Where the network carries no multicast: addresses of the group's other members. A copy of every multicast packet
    /// of the group goes to each, and copies of theirs are accepted. Absent: multicast goes as multicast.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multicast_receivers: Option<Vec<IpAddr>>,
    /// Addresses of all key servers of the group: multicast rekeys are asked for and taken from these sources only. Empty:
    /// from every source.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rekey_sources: Vec<IpAddr>,
}

/// The protocol by which a member gets the keys of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum KeyProtocol {
    /// RFC 9838.
    #[default]
    #[serde(rename = "G-IKEv2")]
    GIkev2,
    /// RFC 6407, which most routers speak.
    #[serde(rename = "GDOI")]
    Gdoi,
}

impl KeyProtocol {
    /// The word for it, in documents, status and logs.
    pub const fn word(self) -> &'static str {
        match self {
            Self::GIkev2 => "G-IKEv2",
            Self::Gdoi => "GDOI",
        }
    }
}

/// When a registration goes over to UDP port 4500.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum NatTraversal {
    /// When there is a translator on the way.
    #[default]
    Auto,
    /// Always.
    Required,
    /// Never.
    Disabled,
}

/// Which way a group's SAs are used by this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum MemberDirection {
    /// As the group says.
    #[default]
    Inherit,
    /// Encrypts, and accepts only encrypted packets.
    Bidirectional,
    /// Sends unencrypted, accepts encrypted and unencrypted packets.
    InboundOnly,
    /// Encrypts, accepts encrypted and unencrypted packets.
    InboundOptional,
}

/// Credentials towards the key servers: exactly one of the two.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AuthenticationConfig {
    /// File with the pre-shared key as hexadecimal digits, at least 32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_shared_key_file: Option<PathBuf>,
    /// Certificate files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateFiles>,
}

impl AuthenticationConfig {
    /// By the pre-shared key in this file.
    pub fn pre_shared_key(file: impl Into<PathBuf>) -> Self {
        Self {
            pre_shared_key_file: Some(file.into()),
            certificate: None,
        }
    }

    /// By the certificate in these files.
    #[must_use]
    pub fn certificate(files: CertificateFiles) -> Self {
        Self {
            pre_shared_key_file: None,
            certificate: Some(files),
        }
    }
}

fn one_queue() -> u8 {
    1
}

fn is_one_queue(queues: &u8) -> bool {
    *queues == one_queue()
}

/// Name of the TUN device where none is named.
#[must_use]
pub fn default_tun_device() -> String {
    "getvpn0".to_owned()
}
