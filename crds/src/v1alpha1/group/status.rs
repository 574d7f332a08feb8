//! What is known about a group; written by the operator only.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::super::condition::{conditions, date_time, never_observed, observed_generation};
use super::super::field::{Ordinal, StringMap, default_is_empty_object, string_map};
use super::super::migration::MigrationStatus;

/// State of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct GetVpnGroupStatus {
    /// `metadata.generation` this status was computed for; -1 before the first time.
    #[serde(default = "never_observed")]
    #[schemars(schema_with = "observed_generation")]
    pub observed_generation: i64,
    /// Ready, KeyServersAvailable, PolicyAccepted, SigningKeyReady, KeysCurrent; and while they hold: Reconciling, Stalled, Paused, MembersAhead, PodsLeftBehind, SecurityReduced. With `migration`: Migrated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions")]
    pub conditions: Vec<Condition>,
    /// The key servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_servers: Option<KeyServersStatus>,
    /// Numbers of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<MembersStatus>,
    /// Numbers given to senders so that no two of them ever use the same counter under one key.
    #[serde(default, rename = "senderIDs", skip_serializing_if = "Option::is_none")]
    pub sender_ids: Option<SenderIdsStatus>,
    /// The policy made from the group's SecurityAssociations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyStatus>,
    /// The step of the rules with networks, if the group has `migration`. All members take it together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// State of the keys, without key material.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeysStatus>,
    /// The key that signs rekeys, without key material.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signing_key: Option<SigningKeyStatus>,
    /// Which pods the group's GroupMembers choose, by one of the labels that each asks for, such as `app=web`, or by nothing for all
    /// pods. The API server refuses such a pod when it has no sidecar.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "by_label")]
    pub pod_selectors: BTreeMap<String, Vec<MemberSelector>>,
    /// Namespaces that take part: the group's own, and the allowed ones that have a GroupMember for it. Absent if the group
    /// never had `allowedNamespaces`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1000), inner(length(max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub namespaces: Option<Vec<String>>,
    /// Evicted members. The operator evicts them again when the key servers have lost their state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evicted: Option<EvictedStatus>,
    /// Value of the annotation `getvpn.dev/rekey-requested-at` that was acted on last; a longer one is cut.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub last_handled_rekey_request: Option<String>,
}

/// GroupMembers under one of their labels.
fn by_label(generator: &mut SchemaGenerator) -> Schema {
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

/// Which pods a GroupMember chooses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberSelector {
    /// Name of the GroupMember.
    #[schemars(length(max = 253))]
    pub group_member: String,
    /// The labels that its pods have; all pods without any.
    #[serde(default, skip_serializing_if = "StringMap::is_empty")]
    #[schemars(schema_with = "string_map::<64>")]
    pub match_labels: StringMap,
}

/// Who was evicted from a group, and may not register until they are admitted again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EvictedStatus {
    /// Name of the state of the key servers that holds them, as in `keyServers.formation`.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub formation: String,
    /// Epoch of the group's keys when the list was read. After a restore from snapshots, it differs or `keyGeneration` is lower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub epoch: Option<i64>,
    /// Generation of the group's keys when the list was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub key_generation: Option<i64>,
    /// Their identities, such as `FQDN:web-0.shop.member.getvpn`; the subject of a certificate in DER.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(max = 1024)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub identities: Vec<String>,
}

/// State of the key servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyServersStatus {
    /// Key servers that exist.
    #[serde(default)]
    #[schemars(range(min = 0, max = 8))]
    pub replicas: i32,
    /// Key servers that are ready.
    #[serde(default)]
    #[schemars(range(min = 0, max = 8))]
    pub ready: i32,
    /// Ready and requested key servers, such as `3/3`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    pub summary: String,
    /// Label selector of the key servers' pods.
    #[serde(default)]
    #[schemars(length(max = 512))]
    pub selector: String,
    /// Name of the key server that creates the keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub primary: Option<String>,
    /// Raft term of the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub term: Option<i64>,
    /// Name of the state that the key servers share. It changes when all of them have lost their volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub formation: Option<String>,
    /// How often all of them lost their volumes and started over. Members then get new keys and drop the old ones.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    #[schemars(range(min = 0, max = 2147483647))]
    pub formations_lost: i32,
    /// Each key server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["ordinal".into()]))]
    pub peers: Vec<KeyServerPeer>,
}

/// State of one key server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyServerPeer {
    /// The number at the end of its pod's name.
    pub ordinal: Ordinal,
    /// `Primary`, `Secondary` (votes), or `Learner` (does not vote).
    pub role: KeyServerRole,
    /// `Up`, `Down` or `Unknown`.
    pub state: KeyServerState,
    /// Address of its pod now; members are told when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 45))]
    pub address: Option<String>,
    /// Version of its program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub version: Option<String>,
    /// Members that registered with it.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub registered: i32,
}

/// Part a key server plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyServerRole {
    /// Makes the keys.
    Primary,
    /// Votes and can become primary.
    Secondary,
    /// Serves registrations, does not vote.
    Learner,
}

/// Whether a key server answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyServerState {
    /// It answers.
    Up,
    /// It does not.
    Down,
    /// Nobody could ask.
    Unknown,
}

/// Numbers of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MembersStatus {
    /// Members that hold the current keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub registered: i32,
    /// Members that should be registered.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub expected: i32,
    /// Members that run an older version.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub outdated: i32,
    /// Members that block traffic because they have no keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub fail_closed_active: i32,
    /// Registered of expected, such as `12/12`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    pub summary: String,
}

/// Use of the sender numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SenderIdsStatus {
    /// Numbers assigned in this epoch.
    #[serde(default)]
    #[schemars(range(min = 0, max = 4294967296i64))]
    pub used: i64,
    /// Available numbers.
    #[serde(default)]
    #[schemars(range(min = 0, max = 4294967296i64))]
    pub capacity: i64,
}

/// The policy in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyStatus {
    /// Rules that encrypt, reverse rules included.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub permit_rules: i32,
    /// Security associations every member holds.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub security_associations: i32,
    /// Short name of this version of the policy; equal policies have equal names.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub revision: String,
    /// Rules that were added automatically, such as the one that leaves rekeys unencrypted.
    #[serde(default)]
    #[schemars(range(min = 0, max = 1000))]
    pub implicit_rules: i32,
}

/// The keys in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeysStatus {
    /// Number of the current generation of keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub epoch: i64,
    /// When keys were last sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time")]
    pub last_rekey_time: Option<Time>,
    /// When keys will be sent next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time")]
    pub next_rekey_time: Option<Time>,
    /// Members that acknowledged the last rekey, such as `12/12`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub last_rekey_acknowledged: Option<String>,
}

/// The public side of the signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SigningKeyStatus {
    /// SHA-256 of the public key.
    #[schemars(length(max = 128))]
    pub fingerprint: String,
    /// Size of the key.
    #[schemars(range(min = 0, max = 4096))]
    pub bits: i32,
    /// When the key was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time")]
    pub created_time: Option<Time>,
}
