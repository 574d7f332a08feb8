//! Status of a GetVpnGroup, written only by the operator.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::super::common_fields::{Ordinal, StringMap, default_is_empty_object, string_map_schema};
use super::super::condition::{
    conditions_schema, date_time_schema, default_observed_generation, observed_generation_schema,
};
use super::super::enforcement::{Enforcement, Interruption};
use super::super::link::LinkStatus;
use super::super::migration::MigrationStatus;
use super::network::IpBlockMatching;
use crate::announcements::AnnouncementStep;

/// State of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct GetVpnGroupStatus {
    /// The `metadata.generation` this status was computed for; -1 before the first reconciliation.
    #[serde(default = "default_observed_generation")]
    #[schemars(schema_with = "observed_generation_schema")]
    pub observed_generation: i64,
    /// Conditions of the group. Always present: Ready, KeyServersAvailable, PolicyAccepted,
    /// SigningKeyReady, KeysCurrent. Present only while true: Reconciling, Stalled, Paused,
    /// MembersAhead, PodsLeftBehind, SecurityReduced, PlaintextSent, PlaintextDropped, Degraded.
    /// Present only if `spec.migration` is set: Migrated. Present only with flow announcements:
    /// FlowsChecked. Present only with links: Linked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions_schema")]
    pub conditions: Vec<Condition>,
    /// What is wrong, with remedies. Absent with an earlier operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<crate::v1alpha1::Health>,
    /// Status of the key servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_servers: Option<KeyServersStatus>,
    /// Member counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<MembersStatus>,
    /// Usage of Sender-IDs, which ensure that no two senders use the same IV with the same key.
    #[serde(default, rename = "senderIDs", skip_serializing_if = "Option::is_none")]
    pub sender_ids: Option<SenderIdsStatus>,
    /// Summary of the policy built from the group's SecurityAssociations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyStatus>,
    /// Progress of the step-by-step rollout of encryption for rules that match by CIDR. For these
    /// rules, all members take each step together. Present only if `spec.migration` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// Progress of `spec.flowAnnouncements`: `Listening`, `Announcing`, `Checking`, and `Enforced`
    /// when all members check. Only then is it safe to let the network pass ESP between members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_announcements: Option<AnnouncementStep>,
    /// The last `spec.flowAnnouncements.allowedProtocols`, for as long as members may check flows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(max = 6)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub allowed_protocols: Vec<String>,
    /// The default of `spec.ipBlocks`. The operator detects it once, and never changes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_blocks: Option<IpBlockMatching>,
    /// The IP families whose pod networks are known. `outgoingPlaintext: AllowPublic` allows public
    /// addresses only in these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 2))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub known_pod_families: Vec<crate::v1alpha1::IpFamily>,
    /// The state of each link to another cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 14))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub links: Vec<LinkStatus>,
    /// State of the keys, without key material.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeysStatus>,
    /// The key that signs rekeys, without key material.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signing_key: Option<SigningKeyStatus>,
    /// Pod selectors of the group's GroupMembers. An admission policy reads this field and rejects
    /// pods that match a selector but have no sidecar. Each selector is indexed by one of its
    /// labels, such as `app=web`. Selectors that match all pods are indexed by the empty string.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "pod_selectors_schema")]
    pub pod_selectors: BTreeMap<String, Vec<MemberSelector>>,
    /// Namespaces that take part in the group. The group's own namespace is always listed. Another
    /// namespace is listed if it is allowed and has a GroupMember for this group. Absent if
    /// `allowedNamespaces` was never set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1000), inner(length(max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub namespaces: Option<Vec<String>>,
    /// The other namespaces that have completed a migration to encryption. `spec.optOut` applies to
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 5000), inner(length(max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub encrypted_namespaces: Vec<String>,
    /// The namespaces that the chart's `protect` values cover, but that the operator leaves alone
    /// until they are excepted or labelled. The condition Degraded and `health` report them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub skipped_namespaces: Vec<super::SkippedNamespace>,
    /// The namespaces that enforce encryption, and since when.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub enforcement: Vec<Enforcement>,
    /// The latest times in which a namespace stopped enforcing encryption, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub interruptions: Vec<Interruption>,
    /// The GroupMembers through which running pods joined the group. Traffic to these pods stays
    /// encrypted if their GroupMember is deleted or their namespace is no longer allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 5000))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub admissions: Option<Vec<Admission>>,
    /// What the operator does if the group is deleted while pods use it. Without this field, an
    /// admission policy refuses such a deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_deletion: Option<crate::v1alpha1::OnGroupDeletion>,
    /// Backup of the list of evicted members, which are banned from registering again. The operator
    /// restores the bans if the key servers lose their state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evicted: Option<EvictedStatus>,
    /// The last `getvpn.dev/rekey-requested-at` annotation value that the operator acted on. Long
    /// values are truncated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub last_handled_rekey_request: Option<String>,
}

/// Returns the schema of `podSelectors`, a map from a label to a list of selectors.
fn pod_selectors_schema(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 5000,
        "additionalProperties": {
            "type": "array",
            "maxItems": 5000,
            "x-kubernetes-list-type": "atomic",
            "items": generator.subschema_for::<MemberSelector>(),
        },
    })
}

default_is_empty_object!(
    GetVpnGroupStatus,
    KeyServersStatus,
    MembersStatus,
    SenderIdsStatus,
    PolicyStatus,
    KeysStatus
);

/// The pod selector of a GroupMember.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberSelector {
    /// Name of the GroupMember.
    #[schemars(length(max = 253))]
    pub group_member: String,
    /// Labels that a pod must have. If empty, all pods match.
    #[serde(default, skip_serializing_if = "StringMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<64>")]
    pub match_labels: StringMap,
}

/// The identities evicted from a group. They cannot register until they are readmitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EvictedStatus {
    /// ID of the Raft cluster from which the operator copied the evicted identities. The key
    /// servers' current cluster ID is in `status.keyServers.formation`.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub formation: String,
    /// Value of `status.keys.epoch` when the operator copied the evicted identities from the key
    /// servers. The epoch counts forced re-registrations. If the key servers later report another
    /// epoch, they may have been restored from a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub epoch: Option<i64>,
    /// Key generation number when the operator copied the evicted identities from the key servers.
    /// Every key change increments the number. If the key servers later report a lower one, they
    /// may have been restored from a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub key_generation: Option<i64>,
    /// The evicted identities, such as `FQDN:web-0.shop.member.getvpn`. Certificate subjects are in
    /// DER.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(max = 1024)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub identities: Vec<String>,
}

/// State of the key servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyServersStatus {
    /// Number of key servers that exist.
    #[serde(default)]
    #[schemars(range(min = 0, max = 8))]
    pub replicas: i32,
    /// Number of key servers that are ready.
    #[serde(default)]
    #[schemars(range(min = 0, max = 8))]
    pub ready: i32,
    /// Key server counts in the form ready/desired, such as `3/3`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    pub summary: String,
    /// Label selector of the key servers' pods.
    #[serde(default)]
    #[schemars(length(max = 512))]
    pub selector: String,
    /// Name of the primary key server, which generates the keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub primary: Option<String>,
    /// Raft term of the primary key server (Raft leader).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub term: Option<i64>,
    /// ID of the key servers' Raft cluster. It changes if all key servers lose their volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub formation: Option<String>,
    /// Number of times that the Raft cluster was recreated because all key servers lost their
    /// volumes. Each time, members replace all of their keys.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    #[schemars(range(min = 0, max = 2147483647))]
    pub formations_lost: i32,
    /// Status of each key server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["ordinal".into()]))]
    pub peers: Vec<KeyServerPeer>,
}

/// State of one key server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyServerPeer {
    /// Ordinal of the key server: the number at the end of its pod's name.
    pub ordinal: Ordinal,
    /// Role of the key server: `Primary`, `Secondary` (Raft voter) or `Learner` (non-voter).
    pub role: KeyServerRole,
    /// Reachability of the key server: `Up`, `Down` or `Unknown`.
    pub state: KeyServerState,
    /// Current IP address of the key server's pod. Members are notified when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 45))]
    pub address: Option<String>,
    /// Software version of the key server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub version: Option<String>,
    /// Number of members that registered with this key server.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub registered: i32,
}

/// Role of a key server in the Raft cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyServerRole {
    /// The Raft leader, which generates the keys.
    Primary,
    /// A Raft voter that can become primary.
    Secondary,
    /// A non-voter that only serves registrations.
    Learner,
}

/// Reachability of a key server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyServerState {
    /// The key server responds.
    Up,
    /// The key server does not respond.
    Down,
    /// The key server's reachability could not be checked.
    Unknown,
}

/// Member counts of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MembersStatus {
    /// Number of members that hold the current keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub registered: i32,
    /// Number of members that should be registered.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub expected: i32,
    /// Number of members that run an outdated getvpn version.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub outdated: i32,
    /// Number of members that block traffic because they have no keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub fail_closed_active: i32,
    /// Member counts in the form registered/expected, such as `12/12`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    pub summary: String,
}

/// Usage of a group's Sender-IDs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SenderIdsStatus {
    /// Number of Sender-IDs (per-sender IV prefixes) assigned so far. The count restarts whenever
    /// all members are forced to re-register.
    #[serde(default)]
    #[schemars(range(min = 0, max = 4294967296i64))]
    pub used: i64,
    /// Size of the Sender-ID pool. When the pool is exhausted, all members must re-register.
    #[serde(default)]
    #[schemars(range(min = 0, max = 4294967296i64))]
    pub capacity: i64,
}

/// Summary of the active group policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyStatus {
    /// Number of Permit rules, including the reverse rules that are generated for return traffic.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub permit_rules: i32,
    /// Number of security associations installed on each member.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub security_associations: i32,
    /// Short identifier of the policy. Equal policies have equal revisions.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub revision: String,
    /// Number of automatically added rules, such as the rule that exempts rekeys from encryption.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub implicit_rules: i32,
    /// Names of the SecurityAssociations for which the key servers serve pair keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub pair_keys: Vec<String>,
}

/// Status of the group's active keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeysStatus {
    /// A counter that increases whenever all members are forced to re-register.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub epoch: i64,
    /// Time of the last rekey.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub last_rekey_time: Option<Time>,
    /// Time of the next scheduled rekey.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub next_rekey_time: Option<Time>,
    /// Time at which the members' last traffic keys expire if no rekey follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub expire_time: Option<Time>,
    /// Delivery status of the last rekey in the form acknowledgements/recipients, such as `12/12`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub last_rekey_acknowledged: Option<String>,
}

/// Public metadata of the signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SigningKeyStatus {
    /// SHA-256 of the public key.
    #[schemars(length(max = 128))]
    pub fingerprint: String,
    /// Size of the key in bits.
    #[schemars(range(min = 0, max = 4096))]
    pub bits: i32,
    /// Creation time of the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub created_time: Option<Time>,
}

constructors! {
    MemberSelector(group_member: impl Into<String>) { match_labels }
    KeyServerPeer(ordinal: Ordinal, role: KeyServerRole, state: KeyServerState) {
        address, version, registered,
    }
    SigningKeyStatus(fingerprint: impl Into<String>, bits: i32) { created_time }
}

/// A GroupMember through which running pods joined the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Admission {
    /// Namespace of the GroupMember.
    #[schemars(length(max = 63))]
    pub namespace: String,
    /// Name of the GroupMember.
    #[schemars(length(max = 253))]
    pub group_member: String,
    /// UIDs of the GroupMember's pods whose annotation `getvpn.dev/injected` does not name it,
    /// because it selected them later.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 5000), inner(length(max = 64)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub adopted_pods: Vec<String>,
    /// Time at which the GroupMember was found deleted or refused. Pods that were created later are
    /// not members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub withdrawn_time: Option<Time>,
}
