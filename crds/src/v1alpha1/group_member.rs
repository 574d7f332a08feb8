//! GroupMember: how a set of pods takes part in a group.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::condition::{conditions, date_time, never_observed, observed_generation};
use super::exposure::{ExposureStatus, Outsiders};
use super::field::{
    Cidr, GroupRef, IMMUTABLE, INTERFACES, LABEL, LogLevel, NO_DUPLICATES, Ordinal, PortRange,
    Resources, StringMap, default_is_empty_object, int, only_when, only_with_ports, string_map,
};
use super::migration::MigrationStatus;
use super::pod_flow::PodFlow;
use super::security_association::Protocol;
pub use crate::member_config::{FailureMode, LocalBypass, MemberDirection, NatTraversal};

/// How a set of pods takes part in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "getvpn.dev",
    version = "v1alpha1",
    kind = "GroupMember",
    plural = "groupmembers",
    shortname = "gvm",
    category = "getvpn",
    namespaced,
    cel,
    status = "GroupMemberStatus",
    derive = "PartialEq",
    doc = "A GroupMember says how a set of pods takes part in a GetVpnGroup: on which interfaces, what stays unencrypted, and what happens while there are no keys.",
    selectable = ".spec.groupRef.name",
    // C49; the name is also the name of a label
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$')")
        .message("name must be no more than 63 characters, start with a letter and contain only lower-case letters, digits and '-'")
        .field_path(".metadata.name"),
    printcolumn(name = "Group", type_ = "string", json_path = ".spec.groupRef.name", description = "Group the pods belong to"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status", description = "Whether every pod is in order"),
    printcolumn(name = "Registered", type_ = "string", json_path = ".status.pods.summary", description = "Pods registered, of those injected"),
    printcolumn(name = "Direction", type_ = "string", json_path = ".spec.direction", description = "Whether the pods send encrypted traffic"),
    printcolumn(name = "Failure-Mode", type_ = "string", json_path = ".spec.failureMode", description = "What happens to traffic without keys"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp", description = "Time since the object was created"),
    printcolumn(name = "Outdated", type_ = "integer", json_path = ".status.pods.outdated", description = "Pods with an older sidecar", priority = 1),
    printcolumn(name = "Interfaces", type_ = "string", json_path = ".spec.interfaces", description = "Protected interfaces", priority = 1),
    printcolumn(name = "Local-Interface", type_ = "string", json_path = ".spec.localInterface", description = "Interface whose address the member registers from", priority = 1),
    printcolumn(name = "Bypass", type_ = "string", json_path = ".spec.bypass[*].name", description = "Flows the member keeps unencrypted", priority = 1),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason", description = "Why it is ready or not", priority = 1),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // C22
    validation = Rule::new("size(self.interfaces) <= 1 || has(self.localInterface)")
        .message("`localInterface` must be set when more than one interface is listed").field_path(".localInterface"),
    validation = Rule::new("!has(self.localInterface) || self.localInterface in self.interfaces")
        .message("`localInterface` must be one of `interfaces`").field_path(".localInterface"),
    // C23
    validation = only_when("failClosed", "failureMode", "FailClosed"),
)]
pub struct GroupMemberSpec {
    /// The group to take part in. It cannot be changed. A pod may take part in several groups through several GroupMembers.
    #[x_kube(validation = IMMUTABLE)]
    pub group_ref: GroupRef,
    /// Pods this applies to, by labels; absent for pods that name this object in their annotation `getvpn.dev/group-members`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_selector: Option<PodSelector>,
    /// Network interfaces whose traffic is protected.
    #[serde(default = "default_interfaces")]
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 15)))]
    // C55
    #[x_kube(merge_strategy = ListMerge::Set, validation = INTERFACES)]
    pub interfaces: Vec<String>,
    /// Interface whose address the member registers from; by default the routes decide. Required when more than one
    /// interface is listed. The routes still decide how packets leave, and the network must deliver the answers to this
    /// address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 15))]
    pub local_interface: Option<String>,
    /// Flows that this member leaves unencrypted although the group encrypts them. The other members must do the same. They
    /// are evaluated before the group's rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = UNIQUE_FLOW_NAMES)]
    pub bypass: Vec<Flow>,
    /// Like `bypass`, for flows to and from pods that are not members of the group, such as an ingress controller. Labels
    /// select these pods, and the operator fills in their addresses. They are evaluated after `bypass`. Not for gateways and
    /// VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = UNIQUE_FLOW_NAMES)]
    pub bypass_pods: Vec<PodFlow>,
    /// What happens to traffic the group encrypts while there are no keys. `FailClosed`: it is dropped. `FailOpen`: before
    /// the first registration it is sent unencrypted.
    #[serde(default)]
    pub failure_mode: FailureMode,
    /// What may go unencrypted before the first registration. May be set only when `failureMode` is 'FailClosed'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fail_closed: Option<FailClosed>,
    /// Order in which this member tries the key servers, by ordinal; absent for the group's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    // C24
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = NO_DUPLICATES)]
    pub key_server_order: Vec<Ordinal>,
    /// `Inherit`: as the group says. `Bidirectional`: send and accept encrypted traffic. `InboundOnly`: accept encrypted
    /// traffic, send unencrypted. `InboundOptional`: send encrypted, also accept unencrypted traffic. If the group has
    /// `migration` and a rule between members, pods get there step by step.
    #[serde(default)]
    pub direction: MemberDirection,
    /// Whether pods accept connections from addresses that are not members. `Allow`: yes, unencrypted. `Deny`: only those that
    /// the presets, `bypass`, `bypassPods` or a `Deny` rule allow; this needs a rule between members. Connections that the pods
    /// open are not limited.
    #[serde(default)]
    pub outsiders: Outsiders,
    /// Whether registration switches to UDP port 4500, which address translation requires. `Auto`: if address translation is
    /// detected, and always through the key servers' Service. `Required`: always. `Disabled`: never. A change takes effect
    /// with the next registration.
    #[serde(default)]
    pub nat_traversal: NatTraversal,
    /// Whether the member applies the NetworkPolicies that select its pod to what it encrypts and decrypts. `Ignore`: no; the
    /// network sees only that members exchange ESP. `Enforce`: yes, connection by connection, whether or not the network
    /// enforces them as well. Not for gateways and VMs.
    #[serde(default)]
    pub network_policies: NetworkPolicyMode,
    /// Where the member of a pod runs. `Sidecar`: in a container of the pod. `Node`: outside of it, by an agent on its node,
    /// so that the pod needs no privilege and its namespace may enforce Pod Security `restricted`. The chart installs the
    /// agents with `nodeAgent.enabled`. A change takes effect for new pods.
    #[serde(default)]
    pub placement: MemberPlacement,
    /// The sidecar container.
    #[serde(default)]
    pub sidecar: Sidecar,
}

impl GroupMember {
    /// Returns `status.migration`.
    pub fn migration(&self) -> Option<&MigrationStatus> {
        self.status.as_ref()?.migration.as_ref()
    }
}

/// Where the member of a pod runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MemberPlacement {
    /// In a container of the pod.
    #[default]
    Sidecar,
    /// Outside of it, by the agent of its node.
    Node,
}

/// What a member does with NetworkPolicies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum NetworkPolicyMode {
    /// Nothing.
    #[default]
    Ignore,
    /// It applies them inside of encrypted packets.
    Enforce,
}

/// The rule for lists of flows (C43).
const UNIQUE_FLOW_NAMES: (&str, &str) = (
    "self.all(flow, self.exists_one(other, other.name == flow.name))",
    "flow names must be unique",
);

fn default_interfaces() -> Vec<String> {
    vec!["eth0".to_owned()]
}

default_is_empty_object!(
    PodSelector,
    FailClosed,
    Sidecar,
    GroupMemberStatus,
    PodsStatus
);

/// Chooses pods by their labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodSelector {
    /// Labels a pod must have, all of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "string_map::<16>")]
    pub match_labels: StringMap,
}

/// A flow that stays unencrypted. What is left out fits everything. Packets of the way back fit as well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // C44, as C16
    validation = Rule::new("!has(self.source) || !has(self.destination) || !isCIDR(self.source) || !isCIDR(self.destination) || cidr(self.source).ip().family() == cidr(self.destination).ip().family()")
        .message("`source` and `destination` must be of the same IP family").field_path(".destination"),
    // C45, as C17
    validation = only_with_ports("sourcePorts"),
    validation = only_with_ports("destinationPorts"),
    // C46, as C34
    validation = Rule::new("!has(self.protocolNumber) || self.protocol == 'Any'")
        .message("`protocolNumber` may be set only when `protocol` is 'Any'").field_path(".protocolNumber"),
)]
pub struct Flow {
    /// Name of the flow, unique in its list.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = LABEL)]
    pub name: String,
    /// Only `Deny`: a member's list can only leave flows unencrypted. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "flow_action")]
    pub action: Option<FlowAction>,
    /// Protocol of the packets.
    #[serde(default)]
    pub protocol: Protocol,
    /// Number of the protocol, for protocols without a name here. May be set only when `protocol` is 'Any'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 255))]
    pub protocol_number: Option<i32>,
    /// Source of the packets; any by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Cidr>,
    /// Destination of the packets; any by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<Cidr>,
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
}

/// What a flow of a member's list does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FlowAction {
    /// It goes unencrypted.
    #[default]
    Deny,
}

/// Schema of `action` of a flow (C52).
///
/// `Permit` is in the schema's list although [`FlowAction`] has no such value: it is what people bring along from older
/// access lists. No key server would make keys for it, so its packets could only be dropped.
fn flow_action(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "enum": ["Deny", "Permit"],
        "x-kubernetes-validations": [{
            "rule": "self != 'Permit'",
            "message": "may not be 'Permit': a member's list only leaves flows unencrypted, and no key server makes keys for it; write a rule with `action` 'Permit' in a SecurityAssociation",
        }],
    })
}

/// What may go unencrypted before the first registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct FailClosed {
    /// Flows that may go unencrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = UNIQUE_FLOW_NAMES)]
    pub allow_clear: Vec<Flow>,
    /// Flows that a pod needs in order to start. `KubeletProbes`: probes from the node. `ClusterDNS`: name resolution.
    /// `KubernetesAPI`: the API server. `RegistrationTransit`: registrations of others with the same key servers, which a
    /// gateway forwards.
    #[serde(default = "default_presets")]
    #[schemars(length(max = 4))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub presets: Vec<Preset>,
    /// Whether the flows in `bypass` may go unencrypted as well: `Include` or `Exclude`.
    #[serde(default)]
    pub local_bypass: LocalBypass,
}

fn default_presets() -> Vec<Preset> {
    Preset::ALL.to_vec()
}

/// Flows that a pod needs to start.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Preset {
    /// Probes from the pod's node.
    KubeletProbes,
    /// Name resolution by the cluster's DNS.
    #[serde(rename = "ClusterDNS")]
    ClusterDns,
    /// The Kubernetes API server.
    #[serde(rename = "KubernetesAPI")]
    KubernetesApi,
    /// Registrations of other members, forwarded by this one.
    RegistrationTransit,
}

impl Preset {
    /// All of them.
    pub const ALL: [Self; 4] = [
        Self::KubeletProbes,
        Self::ClusterDns,
        Self::KubernetesApi,
        Self::RegistrationTransit,
    ];
}

/// The sidecar container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // C47
    validation = Rule::new("self.mtuBytes == 0 || self.mtuBytes >= 1280")
        .message("`mtuBytes` must be 0 or greater than or equal to 1280").field_path(".mtuBytes"),
)]
pub struct Sidecar {
    /// How much is logged: `Error`, `Warn`, `Info`, `Debug` or `Trace`.
    #[serde(default)]
    pub log_level: LogLevel,
    /// MTU of the network interface in bytes, which encrypted packets fit; 0 learns it from the interface.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9000))]
    pub mtu_bytes: i32,
    /// Queues of packets: 1, 2, 4, 8 or 16, each with a thread for each direction. More of them help members that talk to many
    /// others on machines with more than two processors; half the number of processors is best. Takes effect when the
    /// member starts.
    #[serde(default = "int::<1>")]
    #[schemars(range(min = 1, max = 16))]
    // C61
    #[x_kube(validation = ("self in [1, 2, 4, 8, 16]", "must be 1, 2, 4, 8 or 16"))]
    pub packet_queues: i32,
    /// Resource requests and limits; by default it requests 50m of `cpu` and 32Mi of `memory`. Request more for members with
    /// much traffic: packets that wait too long for the processor are dropped.
    #[serde(default, skip_serializing_if = "Resources::is_empty")]
    pub resources: Resources,
}

/// State of a GroupMember.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupMemberStatus {
    /// `metadata.generation` this status was computed for; -1 before the first time.
    #[serde(default = "never_observed")]
    #[schemars(schema_with = "observed_generation")]
    pub observed_generation: i64,
    /// Ready, InjectionAllowed, Registered, PolicyInSync and VersionCurrent; and while they hold: SidecarTooOld,
    /// MulticastUnavailable, TrafficInClear, NoMatchingPods, Gateway. With `migration` in the group: Migrated, Paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions")]
    pub conditions: Vec<Condition>,
    /// The pods: which, where, and how many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pods: Option<PodsStatus>,
    /// Some of the pods that are not in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 10))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["podName".into()]))]
    pub unhealthy: Vec<UnhealthyPod>,
    /// The step of the pods under a rule between members, if the group has `migration`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// The flows that are not encrypted, if the group has a rule between members. `kubectl getvpn exposure` shows them by name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exposure: Option<ExposureStatus>,
}

/// The pods of a GroupMember.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodsStatus {
    /// `spec.podSelector` as kubectl writes it, such as `app=phone`; empty for all pods. Absent when pods name the
    /// GroupMember themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub selector: Option<String>,
    /// Addresses of the pods that take part now, in the order of their names; of more than 64 pods the first 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 45)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub addresses: Vec<String>,
    /// Pods with a sidecar.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub injected: i32,
    /// Pods that hold the current keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub registered: i32,
    /// Pods with an older sidecar.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub outdated: i32,
    /// Pods that block traffic because they have no keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub fail_closed_active: i32,
    /// Registered of injected, such as `11/12`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    pub summary: String,
}

/// A pod that is not in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnhealthyPod {
    /// Name of the pod.
    #[schemars(length(max = 253))]
    pub pod_name: String,
    /// Why, in one CamelCase word.
    #[schemars(length(max = 1024))]
    pub reason: String,
    /// Since when.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time")]
    pub since_time: Option<Time>,
}
