//! Settings and status for migrating live traffic to encryption, one step at a time.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::common_fields::{default_i32, default_is_empty_object};
use super::condition::date_time_schema;
pub use crate::feed::MigrationStep;

/// Settings for a gradual migration between plaintext and encryption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// Rollout order for pod-to-pod encryption (rules with `between: Members`). Each wave is a
    /// batch of namespaces. A wave starts when all earlier waves are complete. Unlisted namespaces
    /// form the last wave.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub waves: Vec<Wave>,
    /// Seconds to watch for failures after members start encrypting (the soak time). Only after
    /// this time does the operator tell members to drop unencrypted packets.
    #[serde(default = "default_i32::<30>")]
    #[schemars(range(min = 1, max = 3600))]
    pub hold_seconds: i32,
    /// Action to take if members fail during the soak time (`holdSeconds`). `RollBack`: members go
    /// back to sending plaintext until you retry. `Hold`: members stay at their current step until
    /// the failure clears.
    #[serde(default)]
    pub on_failure: OnFailure,
    /// Action to take if a migration step would break an open connection to a Service. A node
    /// cannot DNAT encrypted packets, so the migration moves each connection's DNAT into the client
    /// pod. Where that is not possible, `Wait` waits until the connection closes, and `Reset`
    /// proceeds and breaks it.
    #[serde(default)]
    pub open_connections: OpenConnections,
    /// Whether the migration is running or paused. `Automatic`: the operator advances as soon as it
    /// can. `Paused`: the operator does not advance, but can still roll back.
    #[serde(default)]
    pub mode: MigrationMode,
}

default_is_empty_object!(Migration);

impl Migration {
    /// Returns the 1-based position of the rollout batch (wave) that contains `namespace`. Unlisted
    /// namespaces come last.
    pub fn wave(&self, namespace: &str) -> usize {
        let lacks = |wave: &&Wave| wave.namespaces.iter().all(|it| it != namespace);
        self.waves.iter().take_while(lacks).count() + 1
    }
}

/// A batch of namespaces that start encrypting together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
pub struct Wave {
    /// Names of the namespaces in this batch.
    #[schemars(length(min = 1, max = 1000), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub namespaces: Vec<String>,
}

/// Action to take when a migration step fails.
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

/// Whether a migration is running or paused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MigrationMode {
    /// The migration advances automatically.
    #[default]
    Automatic,
    /// The migration does not advance, but can still roll back.
    Paused,
}

/// The progress of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// The current migration step. `InboundOnly`: members send plaintext. `InboundOptional`:
    /// members encrypt but still accept unencrypted packets. `Bidirectional`: members drop
    /// unencrypted packets. `Strict`: members also reject connections from non-members.
    pub step: MigrationStep,
    /// The step at which the migration began. A rollback never goes back beyond this step. Absent
    /// once the migration is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<MigrationStep>,
    /// Start time of the current step.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
    /// Description of what must happen before the next migration step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub waiting_for: Option<String>,
    /// Present if the migration waits for a decision: `Paused`, `RehearsalPassed` or
    /// `RehearsalFailed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_reason: Option<WaitingReason>,
    /// The failure that is blocking the migration or that caused a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub failure: Option<String>,
    /// Hash of the `getvpn.dev/retry-requested-at` annotation, recorded when the migration was
    /// rolled back. Users request a retry by changing the annotation, which the operator detects by
    /// comparing it with this hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub last_handled_retry: Option<String>,
    /// Other namespaces with which a GroupMember's traffic stays at an earlier step, because the
    /// next one would drop packets. The migration is not complete while there are any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub held_back: Vec<HeldBackNamespace>,
    /// Pods that were not reliably ready before they began to encrypt. Their readiness cannot fail
    /// the migration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 200), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub unstable_pods: Vec<String>,
}

/// Why a migration waits for the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum WaitingReason {
    /// The group's `migration.mode` is `Paused`.
    Paused,
    /// A rehearsal has found no problem.
    RehearsalPassed,
    /// A rehearsal has found that something would break.
    RehearsalFailed,
}

/// The progress of the traffic with one other namespace. It advances by itself once the cause is
/// gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct HeldBackNamespace {
    /// Name of the other namespace.
    #[schemars(length(max = 63))]
    pub namespace: String,
    /// The step that applies between the two namespaces.
    pub step: MigrationStep,
    /// Time at which the step began, or the cause appeared or disappeared.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
    /// What prevents the next step. Absent once nothing does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 2048))]
    pub cause: Option<String>,
}

constructors! {
    Wave(namespaces: Vec<String>) {}
    MigrationStatus(step: MigrationStep, since_time: Time) {
        from, waiting_for, waiting_reason, failure, last_handled_retry, held_back, unstable_pods,
    }
    HeldBackNamespace(namespace: impl Into<String>, step: MigrationStep, since_time: Time) { cause }
}
