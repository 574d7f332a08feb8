//! The SecurityAssociation resource: traffic rules and ESP settings for a group.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::common_fields::{
    Cidr, DNS_LABEL_RULE, GroupRef, IMMUTABLE_RULE, PortRange, allow_field_only_for_tcp_or_udp,
    allow_field_only_if, default_is_empty_object,
};
use super::condition::{
    conditions_schema, default_observed_generation, observed_generation_schema,
};
pub use crate::policy::Action;

/// Traffic rules that select the group traffic to encrypt, and the ESP settings for that traffic.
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
    doc = "A SecurityAssociation specifies which traffic of a GetVpnGroup is encrypted, and how. The rules of all SecurityAssociations of a group, sorted by `order`, form the policy that every member enforces.",
    selectable = ".spec.groupRef.name",
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$')")
        .message("name must be no more than 63 characters, start with a letter and contain only lower-case letters, digits and '-'")
        .field_path(".metadata.name"),
    printcolumn(name = "Group", type_ = "string", json_path = ".spec.groupRef.name", description = "Group the rules belong to"),
    printcolumn(name = "Order", type_ = "integer", json_path = ".spec.order", description = "Evaluation order among the group's SecurityAssociations"),
    printcolumn(name = "Accepted", type_ = "string", json_path = ".status.conditions[?(@.type=='Accepted')].status", description = "Whether the rules are part of the group's policy"),
    printcolumn(name = "Permits", type_ = "integer", json_path = ".status.permitRules", description = "Number of Permit rules"),
    printcolumn(name = "SAs", type_ = "integer", json_path = ".status.securityAssociations", description = "Security associations each member holds for these rules"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp", description = "Time since the object was created"),
    printcolumn(name = "Encryption", type_ = "string", json_path = ".spec.transform.encryption", description = "Cipher", priority = 1),
    printcolumn(name = "Replay", type_ = "string", json_path = ".spec.antiReplay.mode", description = "Anti-replay mode", priority = 1),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Accepted')].reason", description = "Reason of the Accepted condition", priority = 1),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = super::common_fields::forbid_cross_namespace_group_ref())]
#[x_kube(validation = Rule::new("!has(self.transform.keying) || self.transform.keying != 'Pairs' || self.rules.all(rule, rule.action != 'Permit' || has(rule.between))")
    .message("`keying` 'Pairs' needs `between: Members` in every Permit rule; move rules for networks and multicast to another SecurityAssociation")
    .field_path(".rules"))]
pub struct SecurityAssociationSpec {
    /// The group that these rules belong to. It cannot be changed.
    #[x_kube(validation = IMMUTABLE_RULE)]
    pub group_ref: GroupRef,
    /// Evaluation order of this SecurityAssociation. Lower numbers are evaluated first. Must be
    /// unique within the group.
    #[schemars(range(min = 1, max = 10000))]
    pub order: i32,
    /// ESP cipher and encapsulation.
    #[serde(default)]
    pub transform: Transform,
    /// Lifetime of a traffic key in seconds. Defaults to the group's value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 120, max = 86400))]
    pub lifetime_seconds: Option<i32>,
    /// Volume-based lifetime of a traffic key, in kilobytes encrypted per member. Defaults to the
    /// group's value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 2560, max = 4294967295i64))]
    pub lifetime_kilobytes: Option<i64>,
    /// Anti-replay settings.
    #[serde(default)]
    pub anti_replay: AntiReplay,
    /// Traffic rules, evaluated in order; the first match wins. A packet that matches no rule of
    /// the group is not encrypted.
    #[schemars(length(min = 1, max = 64))]
    #[x_kube(
        merge_strategy = ListMerge::Atomic,
        validation = ("self.exists(rule, rule.action == 'Permit')", "must contain at least one rule with `action` 'Permit'"),
        validation = ("self.all(rule, self.exists_one(other, other.name == rule.name))", "rule names must be unique"),
    )]
    pub rules: Vec<TrafficRule>,
}

/// ESP cipher and encapsulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.keying) || self.keying != 'Pairs' || self.encryption == 'AES256GCM'")
    .message("must be 'AES256GCM' if `keying` is 'Pairs'")
    .field_path(".encryption"))]
pub struct Transform {
    /// Cipher: `AES256GCM`, `AES128GCM` or `ChaCha20Poly1305`. AES-CBC with an HMAC, such as
    /// `AES256CBC-SHA256`, is available for routers. CBC requires the group's
    /// `registration.gdoi.mode` to be 'Only'.
    #[serde(default)]
    #[schemars(schema_with = "encryption_schema")]
    pub encryption: Encryption,
    /// ESP encapsulation. `UDP`: UDP-encapsulated ESP on port 4500. It traverses NATs and lets
    /// receivers spread packets across queues. `ESP`: native ESP (IP protocol 50).
    #[serde(default)]
    pub encapsulation: Encapsulation,
    /// `Group`, the default: all members share the keys. `Pairs`: each pair of members derives its
    /// own, so a member can read and send only its own traffic. `Pairs` needs `AES256GCM`, and
    /// `between: Members` in every Permit rule.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub keying: Keying,
}

/// Which members share a key.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Keying {
    /// All members of the group.
    #[default]
    Group,
    /// Only the two that exchange a packet.
    Pairs,
}

default_is_empty_object!(Transform, AntiReplay, SecurityAssociationStatus);

/// ESP cipher. Every option also provides integrity protection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encryption {
    /// AES in Galois/Counter Mode with a 256-bit key.
    #[default]
    #[serde(rename = "AES256GCM")]
    Aes256Gcm,
    /// AES in Galois/Counter Mode with a 128-bit key.
    #[serde(rename = "AES128GCM")]
    Aes128Gcm,
    /// ChaCha20 with Poly1305, for CPUs without AES instructions.
    ChaCha20Poly1305,
    /// AES-256-CBC with HMAC-SHA-256. All CBC variants require a GDOI-only group.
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

/// Returns the schema of `transform.encryption`.
///
/// CBC without an HMAC is not supported. It provides no integrity, and its random IVs cannot carry
/// a per-sender counter. Users still copy names such as `AES256CBC` from legacy configurations. The
/// schema therefore lists them, unlike [`Encryption`], so that a CEL rule can reject them and
/// suggest a replacement.
fn encryption_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "enum": [
            "AES256GCM", "AES128GCM", "ChaCha20Poly1305",
            "AES256CBC-SHA256", "AES128CBC-SHA256", "AES256CBC-SHA1", "AES128CBC-SHA1",
            "AES256CBC", "AES192CBC", "AES128CBC",
        ],
        "x-kubernetes-validations": [{
            "rule": "!self.endsWith('CBC')",
            "message": "may not be a CBC cipher; must be 'AES256GCM', 'AES128GCM' or 'ChaCha20Poly1305', which are AEAD ciphers; GDOI-only groups may use CBC with an explicit HMAC, such as 'AES256CBC-SHA256'",
        }],
    })
}

/// Encapsulation of ESP packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Encapsulation {
    /// UDP-encapsulated ESP on port 4500.
    #[default]
    #[serde(rename = "UDP")]
    Udp,
    /// Native ESP (IP protocol 50).
    #[serde(rename = "ESP")]
    Esp,
}

/// Anti-replay settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = allow_field_only_if("windowSeconds", "mode", "TimeBased"),
    validation = allow_field_only_if("windowMilliseconds", "mode", "TimeBased"),
    validation = Rule::new("!has(self.windowSeconds) || !has(self.windowMilliseconds)")
        .message("only one of `windowSeconds` and `windowMilliseconds` may be set").field_path(".windowMilliseconds"),
)]
pub struct AntiReplay {
    /// Anti-replay mode. `TimeBased`: packets carry a timestamp from the group's shared clock
    /// (pseudotime) and a per-sender counter. Receivers drop duplicates and packets older than the
    /// time window. `Counter`: receivers check only the counter. They forget the counters when they
    /// restart, so an attacker can then replay each old packet once while its key is valid.
    /// `Disabled`: replays are not detected.
    #[serde(default)]
    pub mode: AntiReplayMode,
    /// Maximum age of an accepted packet in seconds, for mode 'TimeBased'. Defaults to 5, unless
    /// `windowMilliseconds` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100))]
    pub window_seconds: Option<i32>,
    /// Maximum age of an accepted packet in milliseconds, for mode 'TimeBased'. Use it for a window
    /// that is not a whole number of seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 100, max = 100000))]
    pub window_milliseconds: Option<i32>,
}

/// Method of detecting replayed packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AntiReplayMode {
    /// Drops packets whose timestamp (pseudotime) is outside the time window. A per-sender packet
    /// counter detects duplicates inside the window.
    #[default]
    TimeBased,
    /// Detects replays with a per-sender packet counter only.
    Counter,
    /// Does not detect replays.
    Disabled,
}

/// A traffic rule: a packet selector and an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // Skip the IP family check if a CIDR is malformed. The CIDR's own CEL rule reports that error.
    validation = Rule::new("!has(self.source) || !has(self.destination) || !isCIDR(self.source) || !isCIDR(self.destination) || cidr(self.source).ip().family() == cidr(self.destination).ip().family()")
        .message("`source` and `destination` must be of the same IP family").field_path(".destination"),
    validation = allow_field_only_for_tcp_or_udp("sourcePorts"),
    validation = allow_field_only_for_tcp_or_udp("destinationPorts"),
    validation = Rule::new("!has(self.protocolNumber) || self.protocol == 'Any'")
        .message("`protocolNumber` may be set only when `protocol` is 'Any'").field_path(".protocolNumber"),
    validation = Rule::new("!has(self.source) || !isCIDR(self.source) || !(self.protocol in ['ICMP', 'ICMPv6']) || (cidr(self.source).ip().family() == 6) == (self.protocol == 'ICMPv6')")
        .message("`protocol` must be 'ICMP' for IPv4 and 'ICMPv6' for IPv6").field_path(".protocol"),
    validation = Rule::new("has(self.between) != has(self.source) && has(self.between) != has(self.destination)")
        .message("either `source` and `destination`, or `between` must be set"),
    validation = Rule::new("!has(self.between) || self.action == 'Permit'")
        .message("must be 'Permit' when `between` is set; to leave ports unencrypted, put a Deny rule from '0.0.0.0/0' to '0.0.0.0/0' in front").field_path(".action"),
)]
pub struct TrafficRule {
    /// Name of the rule, unique in this object. It appears in messages and counters.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = DNS_LABEL_RULE)]
    pub name: String,
    /// `Permit`: matching packets are encrypted. `Deny`: matching packets are left unencrypted.
    pub action: Action,
    /// Protocol of the packets.
    #[serde(default)]
    pub protocol: Protocol,
    /// IP protocol number, for protocols that `protocol` does not list. May be set only when
    /// `protocol` is 'Any'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 255))]
    pub protocol_number: Option<i32>,
    /// Selects traffic by group membership instead of by `source` and `destination`. The value
    /// `Members` matches IPv4 and IPv6 unicast between any two pods in the group. Gateways and VMs
    /// ignore rules that use this field.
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
    /// Whether to add a reverse rule for return traffic. `Auto`: add one if source and destination
    /// differ. `Disabled`: never add one.
    #[serde(default)]
    pub mirror: Mirror,
}

/// A traffic selector based on group membership instead of CIDRs.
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

/// Whether a reverse rule is added for return traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Mirror {
    /// A reverse rule is added if source and destination differ.
    #[default]
    Auto,
    /// No reverse rule is added.
    Disabled,
}

/// State of a SecurityAssociation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecurityAssociationStatus {
    /// The `metadata.generation` this status was computed for; -1 before the first reconciliation.
    #[serde(default = "default_observed_generation")]
    #[schemars(schema_with = "observed_generation_schema")]
    pub observed_generation: i64,
    /// The Ready and Accepted conditions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions_schema")]
    pub conditions: Vec<Condition>,
    /// Number of Permit rules, including the reverse rules that are generated for return traffic.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub permit_rules: i32,
    /// Number of IPsec SAs that each member installs for these rules. Counts both inbound and
    /// outbound SAs.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub security_associations: i32,
    /// The group whose policy includes this SecurityAssociation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_by: Option<AcceptedBy>,
}

/// The group whose policy includes a SecurityAssociation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct AcceptedBy {
    /// Name of the group.
    #[schemars(length(max = 253))]
    pub group: String,
    /// Revision of the policy that includes the SecurityAssociation.
    #[schemars(length(max = 64))]
    pub policy_revision: String,
}

constructors! {
    SecurityAssociationSpec(group_ref: GroupRef, order: i32, rules: Vec<TrafficRule>) {
        transform, lifetime_seconds, lifetime_kilobytes, anti_replay,
    }
    TrafficRule(name: impl Into<String>, action: Action) {
        protocol, protocol_number, between, source, destination, source_ports, destination_ports,
        mirror,
    }
    AcceptedBy(group: impl Into<String>, policy_revision: impl Into<String>) {}
}
