//! The part of a status that lists what is wrong.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time_schema;

/// What the operator has found wrong with a resource. `kubectl getvpn diagnose` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Health {
    /// The problems, the most urgent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub problems: Vec<Problem>,
    /// A working operator renews the list before this time. Afterwards, it says nothing.
    #[schemars(schema_with = "date_time_schema")]
    pub expire_time: Time,
}

impl Health {
    /// The maximum length of `problems`.
    pub const MAX_PROBLEMS: usize = 64;
    /// The maximum length of a problem's message, in characters.
    pub const MAX_MESSAGE_LEN: usize = 8192;
}

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Problem {
    /// `Error`: traffic is dropped or unencrypted, now or soon. `Warning`: something else needs
    /// attention. `Note`: advice, or something that may be intended or has ended.
    pub severity: Severity,
    /// The affected object, as `KIND/NAME`.
    #[schemars(length(max = 320))]
    pub object: String,
    /// A stable identifier of the cause.
    #[schemars(length(max = 1024))]
    pub reason: String,
    /// What is wrong.
    #[schemars(length(max = 8192))]
    pub message: String,
    /// What to do about it.
    #[schemars(length(max = 2048))]
    pub remedy: String,
    /// When it began, as far as is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Option<Time>,
    /// When traffic stops, unless the problem is solved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub deadline_time: Option<Time>,
}

impl Problem {
    /// Returns whether this is more than a note.
    pub fn needs_attention(&self) -> bool {
        self.severity != Severity::Note
    }
}

/// The urgency of a problem. The most urgent sorts first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[non_exhaustive]
pub enum Severity {
    /// Traffic is dropped or unencrypted, now or in the near future.
    Error,
    /// Less severe than an error.
    Warning,
    /// Advice, or something that may be intended or has ended. It does not affect exit codes.
    Note,
}

constructors! {
    Health(expire_time: Time) { problems }
    Problem(
        severity: Severity,
        object: impl Into<String>,
        reason: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) { since_time, deadline_time }
}
