//! The steps in which the operator encrypts traffic that already flows.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time;
use super::field::{default_is_empty_object, int};

/// How the operator takes members from one step to the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// The order in which namespaces start to encrypt under a rule between members. A wave starts when the earlier ones are
    /// complete. Namespaces that are not listed form the last wave.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub waves: Vec<Wave>,
    /// Seconds for which the operator watches members before they start to drop unencrypted packets.
    #[serde(default = "int::<30>")]
    #[schemars(range(min = 1, max = 3600))]
    pub hold_seconds: i32,
    /// What happens if members fail during that time. `RollBack`: they send unencrypted again until you retry. `Hold`: they
    /// stay at their step until the failure is gone.
    #[serde(default)]
    pub on_failure: OnFailure,
    /// What happens if a member cannot take over an open connection to a Service. `Wait`: the step waits until the connection
    /// ends. `Reset`: the step goes ahead and breaks the connection.
    #[serde(default)]
    pub open_connections: OpenConnections,
    /// `Automatic`: the operator takes each step as soon as it can. `Paused`: it takes no step towards more encryption.
    #[serde(default)]
    pub mode: MigrationMode,
}

default_is_empty_object!(Migration);

impl Migration {
    /// Returns the number of a namespace's wave, starting at 1.
    pub fn wave(&self, namespace: &str) -> usize {
        let lacks = |wave: &&Wave| wave.namespaces.iter().all(|it| it != namespace);
        self.waves.iter().take_while(lacks).count() + 1
    }
}

/// Namespaces that migrate at the same time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
pub struct Wave {
    /// Names of namespaces.
    #[schemars(length(min = 1, max = 1000), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub namespaces: Vec<String>,
}

/// What a migration does after a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OnFailure {
    /// It goes back one step.
    #[default]
    RollBack,
    /// It stays at its step.
    Hold,
}

/// What a migration does with connections that a step would break.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OpenConnections {
    /// It waits until they end.
    #[default]
    Wait,
    /// It breaks them.
    Reset,
}

/// Whether a migration advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MigrationMode {
    /// It advances.
    #[default]
    Automatic,
    /// It only goes back.
    Paused,
}

/// A step of a migration. Two pods use the lower one of their steps with each other.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
pub enum MigrationStep {
    /// Members send unencrypted, and accept both.
    InboundOnly,
    /// Members encrypt, and accept both.
    InboundOptional,
    /// Members encrypt, and drop unencrypted packets from each other.
    #[default]
    Bidirectional,
    /// Members also refuse connections from outsiders.
    Strict,
}

/// The progress of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// The current step. `InboundOnly`: members send unencrypted. `InboundOptional`: they encrypt, and still accept unencrypted
    /// packets. `Bidirectional`: they drop those. `Strict`: they also refuse connections from outsiders.
    pub step: MigrationStep,
    /// The step at which the migration started, below which it never rolls back. Absent once it is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<MigrationStep>,
    /// When the current step started.
    #[schemars(schema_with = "date_time")]
    pub since_time: Time,
    /// What the migration waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub waiting_for: Option<String>,
    /// The failure that holds the migration, or that rolled it back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub failure: Option<String>,
    /// A hash of the annotation `getvpn.dev/retry-requested-at` at the time of a rollback. The migration starts again when the
    /// annotation changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub last_handled_retry: Option<String>,
}
