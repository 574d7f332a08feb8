//! Settings and status of the stepwise migration of live traffic to encryption.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time;
use super::field::{default_is_empty_object, int};

/// Settings that control how the operator advances members through the migration steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// The order in which namespaces start encrypting under a member-to-member rule. Each wave
    /// starts when all earlier waves are complete. Unlisted namespaces form the last wave.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub waves: Vec<Wave>,
    /// Seconds for which the operator watches members before they start to drop unencrypted
    /// packets.
    #[serde(default = "int::<30>")]
    #[schemars(range(min = 1, max = 3600))]
    pub hold_seconds: i32,
    /// Action if members fail during the hold period. `RollBack`: members revert to sending
    /// unencrypted until you retry. `Hold`: members stay at their current step until the failure
    /// clears.
    #[serde(default)]
    pub on_failure: OnFailure,
    /// Action if a member cannot take over an open connection to a Service. `Wait`: the step waits
    /// until the connection closes. `Reset`: the step proceeds and breaks the connection.
    #[serde(default)]
    pub open_connections: OpenConnections,
    /// `Automatic`: the operator takes each step as soon as it can. `Paused`: it takes no step
    /// towards more encryption.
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

/// Action of a migration after a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OnFailure {
    /// The migration rolls back one step.
    #[default]
    RollBack,
    /// The migration stays at its current step.
    Hold,
}

/// Handling of open connections that a migration step would break.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OpenConnections {
    /// The migration waits until the connections close.
    #[default]
    Wait,
    /// The migration proceeds and breaks the connections.
    Reset,
}

/// Whether a migration advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MigrationMode {
    /// The migration advances automatically.
    #[default]
    Automatic,
    /// The migration does not advance, but can still roll back.
    Paused,
}

/// A step of a migration. Traffic between two pods follows the lower of their two steps.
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
    /// Members send unencrypted, and accept both encrypted and unencrypted packets.
    InboundOnly,
    /// Members encrypt, and accept both encrypted and unencrypted packets.
    InboundOptional,
    /// Members encrypt, and drop unencrypted packets from each other.
    #[default]
    Bidirectional,
    /// Like `Bidirectional`, but members also reject connections from outsiders.
    Strict,
}

/// The progress of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// The current step. `InboundOnly`: members send unencrypted. `InboundOptional`: members
    /// encrypt but still accept unencrypted packets. `Bidirectional`: members drop unencrypted
    /// packets. `Strict`: members also reject connections from outsiders.
    pub step: MigrationStep,
    /// The step at which the migration started, below which it never rolls back. Absent once it is
    /// complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<MigrationStep>,
    /// Start time of the current step.
    #[schemars(schema_with = "date_time")]
    pub since_time: Time,
    /// The condition that the migration is waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub waiting_for: Option<String>,
    /// The failure that is blocking the migration or that caused a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub failure: Option<String>,
    /// A hash of the annotation `getvpn.dev/retry-requested-at` at the time of a rollback. The
    /// migration starts again when the annotation changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub last_handled_retry: Option<String>,
}
