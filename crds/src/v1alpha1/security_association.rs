//! SecurityAssociation: which traffic of a group is encrypted, and how.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::condition::{conditions, never_observed, observed_generation};
use super::field::{
    Cidr, GroupRef, IMMUTABLE, LABEL, PortRange, default_is_empty_object, only_when,
    only_with_ports,
};
pub use crate::policy::Action;

/// Which traffic of a group is encrypted, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "getvpn.dev",
    version = "v1alpha1",
    kind = "SecurityAssociation",
    plural = "securityassociations",
    shortname = "gvsa",
    category = "getvpn",
    namespaced,
    cel,
    status = "SecurityAssociationStatus",
    derive = "PartialEq",
    doc = "A SecurityAssociation says which traffic of a GetVpnGroup is encrypted, and how. The rules of all SecurityAssociations of a group, by their order, are the policy that every member enforces.",
    selectable = ".spec.groupRef.name",
    // C48
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$')")
        .message("name must be no more than 63 characters, start with a letter and contain only lower-case letters, digits and '-'")
        .field_path(".metadata.name"),
    printcolumn(name = "Group", type_ = "string", json_path = ".spec.groupRef.name", description = "Group it belongs to"),
    printcolumn(name = "Order", type_ = "integer", json_path = ".spec.order", description = "Place among the group's SecurityAssociations"),
    printcolumn(name = "Accepted", type_ = "string", json_path = ".status.conditions[?(@.type=='Accepted')].status", description = "Whether the group took it into its policy"),
    printcolumn(name = "Permits", type_ = "integer", json_path = ".status.permitRules", description = "Rules that encrypt"),
    printcolumn(name = "SAs", type_ = "integer", json_path = ".status.securityAssociations", description = "Security associations every member holds for it"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp", description = "Time since the object was created"),
    printcolumn(name = "Encryption", type_ = "string", json_path = ".spec.transform.encryption", description = "Cipher", priority = 1),
    printcolumn(name = "Replay", type_ = "string", json_path = ".spec.antiReplay.mode", description = "How replayed packets are found", priority = 1),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Accepted')].reason", description = "Why it was accepted or not", priority = 1),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = super::field::local_group_ref())]
pub struct SecurityAssociationSpec {
    /// The group that these rules belong to. It cannot be changed.
    #[x_kube(validation = IMMUTABLE)]
    pub group_ref: GroupRef,
    /// Position of these rules among the group's other SecurityAssociations: lower numbers are evaluated first. No two
    /// SecurityAssociations of a group may have the same number.
    #[schemars(range(min = 1, max = 10000))]
    pub order: i32,
    /// How traffic is encrypted.
    #[serde(default)]
    pub transform: Transform,
    /// Seconds a key encrypts traffic before the next one takes over; absent for the group's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 120, max = 86400))]
    pub lifetime_seconds: Option<i32>,
    /// Kilobytes one member may encrypt under a key; absent for the group's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 2560, max = 4294967295i64))]
    pub lifetime_kilobytes: Option<i64>,
    /// How replayed packets are detected.
    #[serde(default)]
    pub anti_replay: AntiReplay,
    /// The rules, evaluated from first to last; the first match decides. A packet that matches no rule of the group is not
    /// encrypted.
    #[schemars(length(min = 1, max = 64))]
    #[x_kube(
        merge_strategy = ListMerge::Atomic,
        // C18
        validation = ("self.exists(rule, rule.action == 'Permit')", "must contain at least one rule with `action` 'Permit'"),
        // C19
        validation = ("self.all(rule, self.exists_one(other, other.name == rule.name))", "rule names must be unique"),
    )]
    pub rules: Vec<TrafficRule>,
}

/// How traffic is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Transform {
    /// Cipher: `AES256GCM`, `AES128GCM` or `ChaCha20Poly1305`. AES-CBC with an HMAC, such as `AES256CBC-SHA256`, is only for
    /// groups of routers, whose `registration.gdoi.mode` is 'Only'.
    #[serde(default)]
    #[schemars(schema_with = "encryption")]
    pub encryption: Encryption,
    /// Form on the wire. `UDP`: ESP in UDP port 4500, which passes address translation and is spread over receive
    /// queues. `ESP`: IP protocol 50 itself.
    #[serde(default)]
    pub encapsulation: Encapsulation,
}

default_is_empty_object!(Transform, AntiReplay, SecurityAssociationStatus);

/// Cipher of encrypted traffic. Each also authenticates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encryption {
    /// AES in Galois/Counter Mode with a 256-bit key.
    #[default]
    #[serde(rename = "AES256GCM")]
    Aes256Gcm,
    /// AES in Galois/Counter Mode with a 128-bit key.
    #[serde(rename = "AES128GCM")]
    Aes128Gcm,
    /// ChaCha20 with Poly1305, for processors without AES instructions.
    ChaCha20Poly1305,
    /// AES-256-CBC with HMAC-SHA-256. This and the following are for groups of routers only.
    #[serde(rename = "AES256CBC-SHA256")]
    Aes256CbcSha256,
    /// AES-128-CBC with HMAC-SHA-256.
    #[serde(rename = "AES128CBC-SHA256")]
    Aes128CbcSha256,
    /// AES-256-CBC with HMAC-SHA-1.
    #[serde(rename = "AES256CBC-SHA1")]
    Aes256CbcSha1,
    /// AES-128-CBC with HMAC-SHA-1.
    #[serde(rename = "AES128CBC-SHA1")]
    Aes128CbcSha1,
}

/// Schema of `transform.encryption` (C20).
///
/// The names of CBC ciphers without an HMAC are in the schema's list although [`Encryption`] has no such value: they are what people
/// bring along from older configurations, and a rule can then tell them what to write instead, where the bare list
/// would only say that the value is not supported. CBC is refused because it needs a separate integrity algorithm,
/// and its unpredictable initialisation vectors do not fit counters that many senders share.
fn encryption(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "enum": [
            "AES256GCM", "AES128GCM", "ChaCha20Poly1305",
            "AES256CBC-SHA256", "AES128CBC-SHA256", "AES256CBC-SHA1", "AES128CBC-SHA1",
            "AES256CBC", "AES192CBC", "AES128CBC",
        ],
        "x-kubernetes-validations": [{
            "rule": "!self.endsWith('CBC')",
            "message": "may not be a CBC cipher; must be 'AES256GCM', 'AES128GCM' or 'ChaCha20Poly1305', which encrypt and authenticate, or in a group of routers only a name with its HMAC, such as 'AES256CBC-SHA256'",
        }],
    })
}

/// Form of encrypted packets on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Encapsulation {
    /// ESP in UDP port 4500.
    #[default]
    #[serde(rename = "UDP")]
    Udp,
    /// ESP as IP protocol 50.
    #[serde(rename = "ESP")]
    Esp,
}

/// How replayed packets are detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // C21
    validation = only_when("windowSeconds", "mode", "TimeBased"),
    validation = only_when("windowMilliseconds", "mode", "TimeBased"),
    // C41
    validation = Rule::new("!has(self.windowSeconds) || !has(self.windowMilliseconds)")
        .message("only one of `windowSeconds` and `windowMilliseconds` may be set").field_path(".windowMilliseconds"),
)]
pub struct AntiReplay {
    /// `TimeBased`: every packet carries the group's time, and one that is older than the window is dropped; duplicates
    /// inside the window are found by the sender's counter. `Counter`: only the sender's counter is checked. `Disabled`:
    /// replays are not detected. With `Counter`, a restarted member accepts each recorded packet of a valid key once more.
    #[serde(default)]
    pub mode: AntiReplayMode,
    /// Oldest accepted packet in seconds, with 'TimeBased'; 5 when no window is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100))]
    pub window_seconds: Option<i32>,
    /// Oldest accepted packet in milliseconds, with 'TimeBased', for windows that are not whole seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 100, max = 100000))]
    pub window_milliseconds: Option<i32>,
}

/// How replayed packets are found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AntiReplayMode {
    /// By the group's time, and by counter inside the window.
    #[default]
    TimeBased,
    /// By the sender's counter.
    Counter,
    /// Not at all.
    Disabled,
}

/// One rule: which packets, and what becomes of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // C16; an end that is no CIDR at all has its own message already
    validation = Rule::new("!has(self.source) || !has(self.destination) || !isCIDR(self.source) || !isCIDR(self.destination) || cidr(self.source).ip().family() == cidr(self.destination).ip().family()")
        .message("`source` and `destination` must be of the same IP family").field_path(".destination"),
    // C17
    validation = only_with_ports("sourcePorts"),
    validation = only_with_ports("destinationPorts"),
    // C34
    validation = Rule::new("!has(self.protocolNumber) || self.protocol == 'Any'")
        .message("`protocolNumber` may be set only when `protocol` is 'Any'").field_path(".protocolNumber"),
    // C42
    validation = Rule::new("!has(self.source) || !isCIDR(self.source) || !(self.protocol in ['ICMP', 'ICMPv6']) || (cidr(self.source).ip().family() == 6) == (self.protocol == 'ICMPv6')")
        .message("`protocol` must be 'ICMP' for IPv4 and 'ICMPv6' for IPv6").field_path(".protocol"),
    // C67
    validation = Rule::new("has(self.between) != has(self.source) && has(self.between) != has(self.destination)")
        .message("either `source` and `destination`, or `between` must be set"),
    validation = Rule::new("!has(self.between) || self.action == 'Permit'")
        .message("must be 'Permit' when `between` is set; to leave ports unencrypted, put a Deny rule from '0.0.0.0/0' to '0.0.0.0/0' in front").field_path(".action"),
)]
pub struct TrafficRule {
    /// Name of the rule, unique in this object. It appears in messages and counters.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = LABEL)]
    pub name: String,
    /// `Permit`: matching packets are encrypted. `Deny`: they are not.
    pub action: Action,
    /// Protocol of the packets.
    #[serde(default)]
    pub protocol: Protocol,
    /// Number of the protocol, for protocols without a name here. May be set only when `protocol` is 'Any'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 255))]
    pub protocol_number: Option<i32>,
    /// `Members`: the rule matches unicast packets between two pods of the group, of both IP versions. It takes the place of
    /// `source` and `destination`. Gateways and VMs ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub between: Option<Between>,
    /// Source of the packets. Required unless `between` is set.
    #[serde(default, skip_serializing_if = "Cidr::is_empty")]
    pub source: Cidr,
    /// Destination of the packets. May be a multicast prefix. Required unless `between` is set.
    #[serde(default, skip_serializing_if = "Cidr::is_empty")]
    pub destination: Cidr,
    /// Source ports; any by default. Only for TCP and UDP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub source_ports: Vec<PortRange>,
    /// Destination ports; any by default. Only for TCP and UDP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub destination_ports: Vec<PortRange>,
    /// `Auto`: if source and destination differ, a rule for the return direction is added. `Disabled`: it is not.
    #[serde(default)]
    pub mirror: Mirror,
}

/// The ends of a rule that names no networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Between {
    /// Any two pods of the group.
    Members,
}

/// Protocol of a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Protocol {
    /// Any protocol.
    #[default]
    Any,
    /// TCP (6).
    #[serde(rename = "TCP")]
    Tcp,
    /// UDP (17).
    #[serde(rename = "UDP")]
    Udp,
    /// ICMP (1).
    #[serde(rename = "ICMP")]
    Icmp,
    /// ICMPv6 (58).
    #[serde(rename = "ICMPv6")]
    IcmpV6,
    /// OSPF (89).
    #[serde(rename = "OSPF")]
    Ospf,
    /// GRE (47).
    #[serde(rename = "GRE")]
    Gre,
    /// ESP (50).
    #[serde(rename = "ESP")]
    Esp,
}

/// Whether the rule for the way back is added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Mirror {
    /// When the two ends differ.
    #[default]
    Auto,
    /// Never.
    Disabled,
}

/// State of a SecurityAssociation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecurityAssociationStatus {
    /// `metadata.generation` this status was computed for; -1 before the first time.
    #[serde(default = "never_observed")]
    #[schemars(schema_with = "observed_generation")]
    pub observed_generation: i64,
    /// Ready and Accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions")]
    pub conditions: Vec<Condition>,
    /// Rules that encrypt, reverse rules included.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub permit_rules: i32,
    /// Security associations every member holds for it, in both directions.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub security_associations: i32,
    /// The group whose policy includes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_by: Option<AcceptedBy>,
}

/// The group that took a SecurityAssociation into its policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct AcceptedBy {
    /// Name of the group.
    #[schemars(length(max = 253))]
    pub group: String,
    /// The policy it is part of.
    #[schemars(length(max = 64))]
    pub policy_revision: String,
}
