//! The GroupMember resource, which makes a set of pods members of a group.

mod status;

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::common_fields::{
    Cidr, DNS_LABEL_RULE, GroupRef, IMMUTABLE_RULE, INTERFACE_NAMES_RULE, LogLevel,
    NO_DUPLICATES_RULE, Ordinal, PortRange, Resources, StringMap, allow_field_only_for_tcp_or_udp,
    allow_field_only_if, default_i32, default_is_empty_object, string_map_schema,
};
use super::exposure::{OutgoingPlaintext, Outsiders};
use super::host::Host;
use super::leaving::{LeavingPhase, OnDeletion};
use super::link::BlockedFlows;
use super::migration::MigrationStatus;
use super::pod_flow::PodFlow;
use super::security_association::Protocol;
use crate::member_config::HostPreset;
pub use crate::member_config::{FailureMode, LocalBypass, MemberDirection, NatTraversal};
pub use status::*;

/// Desired group membership of a set of pods.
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
    doc = "A GroupMember makes a set of pods members of a GetVpnGroup. It specifies the protected interfaces, the flows that stay unencrypted, and the handling of traffic while there are no keys.",
    selectable = ".spec.groupRef.name",
    // Limit the name to 63 characters, because it is also used in a label key.
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$')")
        .message("name must be no more than 63 characters, start with a letter and contain only lower-case letters, digits and '-'")
        .field_path(".metadata.name"),
    printcolumn(name = "Group", type_ = "string", json_path = ".spec.groupRef.name", description = "Group the pods belong to"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status", description = "Whether every pod is healthy"),
    printcolumn(name = "Registered", type_ = "string", json_path = ".status.pods.summary", description = "Registered and injected pods"),
    printcolumn(name = "Direction", type_ = "string", json_path = ".spec.direction", description = "Whether the pods send encrypted traffic"),
    printcolumn(name = "Failure-Mode", type_ = "string", json_path = ".spec.failureMode", description = "Handling of traffic while there are no keys"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp", description = "Time since the object was created"),
    printcolumn(name = "Outdated", type_ = "integer", json_path = ".status.pods.outdated", description = "Pods with an older sidecar", priority = 1),
    printcolumn(name = "Interfaces", type_ = "string", json_path = ".spec.interfaces", description = "Protected interfaces", priority = 1),
    printcolumn(name = "Local-Interface", type_ = "string", json_path = ".spec.localInterface", description = "Interface whose address the member registers from", priority = 1),
    printcolumn(name = "Bypass", type_ = "string", json_path = ".spec.bypass[*].name", description = "Flows the member keeps unencrypted", priority = 1),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason", description = "Reason of the Ready condition", priority = 1),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("size(self.interfaces) <= 1 || has(self.localInterface)")
        .message("`localInterface` must be set when more than one interface is listed").field_path(".localInterface"),
    validation = Rule::new("!has(self.localInterface) || self.localInterface in self.interfaces")
        .message("`localInterface` must be one of `interfaces`").field_path(".localInterface"),
    validation = allow_field_only_if("failClosed", "failureMode", "FailClosed"),
    validation = Rule::new("!has(self.host) || !(has(self.podSelector) || has(self.bypassPods))")
        .message("may not be set with `podSelector` or `bypassPods`").field_path(".host"),
    validation = Rule::new("!has(self.outgoingPlaintext) || self.outgoingPlaintext == 'Allow' || (!has(self.host) && self.failureMode == 'FailClosed')")
        .message("must be 'Allow' with `host`, or when `failureMode` is 'FailOpen'").field_path(".outgoingPlaintext"),
    validation = Rule::new("has(self.host) == has(oldSelf.host)")
        .message("may not be added to or removed from an existing GroupMember; delete it first").field_path(".host"),
)]
pub struct GroupMemberSpec {
    /// The group to join. It cannot be changed. A pod may join several groups through several
    /// GroupMembers.
    #[x_kube(validation = IMMUTABLE_RULE)]
    pub group_ref: GroupRef,
    /// Selects the member pods by label. If absent, pods opt in by listing this GroupMember in
    /// their `getvpn.dev/group-members` annotation.
    // Server-side apply cannot empty a granular map, so `{}` could not follow a narrower selector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    pub pod_selector: Option<PodSelector>,
    /// Makes a gateway or VM a member, instead of pods. `kubectl getvpn member add` sets this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Host>,
    /// Network interfaces whose traffic is protected. With `host`, the default stands for the
    /// interfaces that had the host's addresses when it joined.
    #[serde(default = "default_interfaces")]
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 15)))]
    #[x_kube(merge_strategy = ListMerge::Set, validation = INTERFACE_NAMES_RULE)]
    pub interfaces: Vec<String>,
    /// Interface that provides the source address for registration. Required if `interfaces` has
    /// more than one entry. By default, the routing table selects the source address. This field
    /// does not change the egress interface. The network must be able to route responses to the
    /// source address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 15))]
    pub local_interface: Option<String>,
    /// Flows that this member leaves unencrypted even though the group's rules encrypt them. The
    /// peer members must bypass the same flows. Bypass flows are evaluated before the group's
    /// rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = UNIQUE_FLOW_NAMES_RULE)]
    pub bypass: Vec<Flow>,
    /// Unencrypted flows to and from non-member pods, such as an ingress controller. You select the
    /// pods by label, and the operator resolves their addresses. These flows are evaluated after
    /// the `bypass` list. Not supported for gateways and VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = UNIQUE_FLOW_NAMES_RULE)]
    pub bypass_pods: Vec<PodFlow>,
    /// Handling of protected traffic while the member has no keys. `FailClosed`: the traffic is
    /// dropped. `FailOpen`: the traffic is sent unencrypted until the first registration.
    #[serde(default)]
    pub failure_mode: FailureMode,
    /// Traffic that is allowed unencrypted before the first registration. May be set only when
    /// `failureMode` is 'FailClosed'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fail_closed: Option<FailClosed>,
    /// Order in which this member tries the key servers, as a list of ordinals. Defaults to the
    /// group's order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = NO_DUPLICATES_RULE)]
    pub key_server_order: Vec<Ordinal>,
    /// Encryption direction of the pods. `Inherit`: use the group's direction. `Bidirectional`:
    /// send and accept encrypted traffic. `InboundOnly`: accept encrypted traffic, but send
    /// plaintext. `InboundOptional`: send encrypted traffic, but also accept plaintext. If the
    /// group sets `migration` and has a `between: Members` rule, the operator rolls out changes to
    /// this field in steps.
    #[serde(default)]
    pub direction: MemberDirection,
    /// If `Enabled`, a migration that has not begun to encrypt stays at `InboundOnly`, and the
    /// `Migrated` condition reports what encryption would break. Likewise, a stricter
    /// `outgoingPlaintext` is only rehearsed.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub rehearsal: Rehearsal,
    /// Whether pods accept inbound connections from non-members. `Allow`: pods accept them
    /// unencrypted. `Deny`: pods reject them, provided that the group has a `between: Members`
    /// rule. This field never restricts outbound connections, or traffic that is exempt from
    /// encryption (`failClosed.presets`, `bypass`, `bypassPods` or a rule with `action: Deny`).
    #[serde(default)]
    pub outsiders: Outsiders,
    /// What `outsiders: Deny` does during a migration about outsiders that still connect. `Wait`: it
    /// takes effect once none has for `migration.holdSeconds`. `Cut`: it takes effect regardless.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub active_outsiders: BlockedFlows,
    /// Where pods may open connections without encryption. `Allow`: to everything that is not a
    /// member. `Deny`: only under `failClosed.presets`, `bypass`, `bypassPods` or a rule with
    /// `action: Deny`; everything else is encrypted or dropped. `AllowPublic`: like `Deny`, but also
    /// to public addresses. Responses to allowed callers pass. The group needs a `between: Members`
    /// rule, and `migration` to rehearse a change. The condition PlaintextForbidden says when it is
    /// in effect. Not supported for gateways and VMs.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub outgoing_plaintext: OutgoingPlaintext,
    /// What a stricter `outgoingPlaintext` does about flows that it would drop. `Wait`: it takes
    /// effect once there has been none for five minutes. `Cut`: it takes effect regardless.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub active_plaintext: BlockedFlows,
    /// Whether registration switches to UDP port 4500 for NAT traversal. `Auto`: switch if a NAT is
    /// detected or the member connects through the key servers' Service. `Required`: always switch.
    /// `Disabled`: never switch. A change takes effect at the next registration.
    #[serde(default)]
    pub nat_traversal: NatTraversal,
    /// Whether the member enforces its pod's NetworkPolicies on encrypted traffic. `Ignore`: the
    /// member does not enforce them, and the cluster network sees only ESP. `Enforce`: the member
    /// enforces them per connection, whether or not the cluster network also does. Not supported
    /// for gateways and VMs.
    #[serde(default)]
    pub network_policies: NetworkPolicyMode,
    /// Location of a pod's member process. `Sidecar`: it runs as a container in the pod. `Node`:
    /// the node agent runs it, so the pod needs no privileges and can meet the `restricted` Pod
    /// Security Standard. Set the Helm value `nodeAgent.enabled` to install the node agents. A
    /// change applies only to new pods.
    #[serde(default)]
    pub placement: MemberPlacement,
    /// What deleting the GroupMember does to its pods. With 'KeepEncrypting', they keep their keys
    /// and their configuration. With 'Unprotect', the deletion waits until the operator has taken
    /// them out of the group, in steps and without loss. Their traffic is then unencrypted.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub on_deletion: OnDeletion,
    /// Settings of the sidecar container.
    #[serde(default)]
    pub sidecar: Sidecar,
}

impl GroupMember {
    /// Returns `status.migration`.
    pub fn migration(&self) -> Option<&MigrationStatus> {
        self.status.as_ref()?.migration.as_ref()
    }

    /// Returns `status.leaving`.
    pub fn leaving(&self) -> Option<LeavingPhase> {
        self.status.as_ref()?.leaving
    }
}

/// Location of a pod's member process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MemberPlacement {
    /// The member runs in a sidecar container.
    #[default]
    Sidecar,
    /// The node agent runs the member outside the pod.
    Node,
}

/// Whether a migration stops before it encrypts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Rehearsal {
    /// The migration continues once it has found no problem.
    #[default]
    Disabled,
    /// The migration stays at `InboundOnly`.
    Enabled,
}

/// Whether a member enforces NetworkPolicies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum NetworkPolicyMode {
    /// The member does not enforce NetworkPolicies.
    #[default]
    Ignore,
    /// The member enforces NetworkPolicies on the inner packets of encrypted traffic.
    Enforce,
}

/// CEL rule that requires unique names in a list of flows.
const UNIQUE_FLOW_NAMES_RULE: (&str, &str) = (
    "self.all(flow, self.exists_one(other, other.name == flow.name))",
    "flow names must be unique",
);

fn default_interfaces() -> Vec<String> {
    vec!["eth0".to_owned()]
}

default_is_empty_object!(PodSelector, FailClosed, Sidecar);

/// A label selector for pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodSelector {
    /// Labels that a pod must have. All labels must match.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<16>")]
    pub match_labels: StringMap,
    /// Set-based requirements that a pod's labels must also meet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub match_expressions: Vec<super::LabelExpression>,
}

impl PodSelector {
    /// Returns whether the selector has no requirements, and therefore matches every pod.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.match_labels.is_empty() && self.match_expressions.is_empty()
    }

    /// Returns whether a pod with these labels meets all requirements.
    #[must_use]
    pub fn matches(&self, labels: &StringMap) -> bool {
        let mut required = self.match_labels.iter();
        required.all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|expression| expression.matches(labels))
    }
}

/// A flow that stays unencrypted. Omitted fields match anything. Return traffic also matches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.source) || !has(self.destination) || !isCIDR(self.source) || !isCIDR(self.destination) || cidr(self.source).ip().family() == cidr(self.destination).ip().family()")
        .message("`source` and `destination` must be of the same IP family").field_path(".destination"),
    validation = allow_field_only_for_tcp_or_udp("sourcePorts"),
    validation = allow_field_only_for_tcp_or_udp("destinationPorts"),
    validation = Rule::new("!has(self.protocolNumber) || self.protocol == 'Any'")
        .message("`protocolNumber` may be set only when `protocol` is 'Any'").field_path(".protocolNumber"),
)]
pub struct Flow {
    /// Name of the flow, unique in its list.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = DNS_LABEL_RULE)]
    pub name: String,
    /// Optional action. The only supported value is `Deny`. As in a crypto ACL, it means "do not
    /// encrypt", not "drop".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "flow_action_schema")]
    pub action: Option<FlowAction>,
    /// Protocol of the packets.
    #[serde(default)]
    pub protocol: Protocol,
    /// IP protocol number, for protocols that `protocol` does not list. May be set only when
    /// `protocol` is 'Any'.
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

/// Action of a flow in a GroupMember.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FlowAction {
    /// The flow is left unencrypted.
    #[default]
    Deny,
}

/// Returns the schema of a flow's `action`.
///
/// `Permit` (encrypt) is not supported. Key servers generate no keys for flows that a GroupMember
/// defines, so the packets would be dropped. Users still copy `Permit` from legacy ACLs. The schema
/// therefore lists it, unlike [`FlowAction`], so that a CEL rule can explain the error.
fn flow_action_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "enum": ["Deny", "Permit"],
        "x-kubernetes-validations": [{
            "rule": "self != 'Permit'",
            "message": "may not be 'Permit': a GroupMember can only exempt flows from encryption, because key servers generate no keys for them; write a rule with `action` 'Permit' in a SecurityAssociation",
        }],
    })
}

/// Traffic that is allowed unencrypted before the first registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct FailClosed {
    /// Flows that are allowed unencrypted before the first registration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = UNIQUE_FLOW_NAMES_RULE)]
    pub allow_clear: Vec<Flow>,
    /// Predefined exceptions for traffic that a member needs at startup. `KubeletProbes`: probes from
    /// the node. `ClusterDNS`: name resolution. `KubernetesAPI`: requests to the API server.
    /// `RegistrationTransit`: registrations that a gateway forwards for other members. The
    /// destination must be one of the gateway's key servers. Gateways and VMs can add two more.
    /// `RoutingProtocols`: BGP, OSPF, RIP, BFD and VRRP with neighbours on a protected link.
    /// `NetworkTime`: NTP and NTS, only until the first registration.
    #[serde(default = "default_presets")]
    #[schemars(length(max = 6))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub presets: Vec<Preset>,
    /// Whether the flows in `bypass` are also allowed before the first registration: `Include` or
    /// `Exclude`.
    #[serde(default)]
    pub local_bypass: LocalBypass,
}

fn default_presets() -> Vec<Preset> {
    Preset::ALL.to_vec()
}

/// A predefined exception for traffic that a pod needs at startup.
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
    /// Registration traffic that this member forwards on behalf of other members.
    RegistrationTransit,
    /// See [`HostPreset::RoutingProtocols`].
    RoutingProtocols,
    /// See [`HostPreset::NetworkTime`].
    NetworkTime,
}

impl Preset {
    /// Returns the preset that a gateway or VM expands by itself, because only it knows its links.
    pub const fn for_host(self) -> Option<HostPreset> {
        match self {
            Self::RoutingProtocols => Some(HostPreset::RoutingProtocols),
            Self::NetworkTime => Some(HostPreset::NetworkTime),
            _ => None,
        }
    }

    /// All presets that are on by default.
    pub const ALL: [Self; 4] =
        [Self::KubeletProbes, Self::ClusterDns, Self::KubernetesApi, Self::RegistrationTransit];
}

/// Settings of the sidecar container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.mtuBytes == 0 || self.mtuBytes >= 1280")
        .message("`mtuBytes` must be 0 or greater than or equal to 1280").field_path(".mtuBytes"),
)]
pub struct Sidecar {
    /// Log level of the member: `Error`, `Warn`, `Info`, `Debug` or `Trace`.
    #[serde(default)]
    pub log_level: LogLevel,
    /// Maximum size of an encrypted packet in bytes; 0 uses the MTU of the network interface.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9000))]
    pub mtu_bytes: i32,
    /// Number of packet queues: 1, 2, 4, 8 or 16. Each queue has an inbound and an outbound thread.
    /// More queues help if the member has many peers and more than two CPUs. Half the number of
    /// CPUs works best. A change takes effect when the member starts.
    #[serde(default = "default_i32::<1>")]
    #[schemars(range(min = 1, max = 16))]
    #[x_kube(validation = ("self in [1, 2, 4, 8, 16]", "must be 1, 2, 4, 8 or 16"))]
    pub packet_queues: i32,
    /// Resource requests and limits. The default requests are 50m of `cpu` and 32Mi of `memory`.
    /// Request more for members with heavy traffic, because packets that wait too long for the CPU
    /// are dropped.
    #[serde(default, skip_serializing_if = "Resources::is_empty")]
    pub resources: Resources,
}

constructors! {
    GroupMemberSpec(group_ref: GroupRef) {
        pod_selector, host, interfaces: default_interfaces(), local_interface, bypass, bypass_pods,
        failure_mode, fail_closed, key_server_order, direction, rehearsal, outsiders,
        active_outsiders, outgoing_plaintext, active_plaintext, nat_traversal, network_policies,
        placement, on_deletion, sidecar,
    }
    Flow(name: impl Into<String>) {
        action, protocol, protocol_number, source, destination, source_ports, destination_ports,
    }
}
