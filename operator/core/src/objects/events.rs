//! Kubernetes Events that the operator emits for user-created objects.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// The `reason` field of a Kubernetes Event that the operator emits for a user-created object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventReason {
    /// The operator cannot bring a group to its desired state.
    GroupStalled,
    /// The pods of a GroupMember begin to leave their group.
    EncryptionStopping,
    /// A migration was halted or rolled back after a failure.
    MigrationFailed,
    /// Pods selected by a GroupMember have no sidecar.
    NotInjected,
    /// The group policy was rejected.
    PolicyRejected,
    /// The group's first primary key server was elected.
    PrimaryElected,
    /// A different key server became the primary (Raft leader).
    PrimaryMoved,
    /// The key servers lost their Raft quorum.
    QuorumLost,
    /// The key servers regained their Raft quorum.
    QuorumRestored,
    /// A user paused reconciliation of the group.
    ReconciliationPaused,
    /// Reconciliation of the group has resumed.
    ReconciliationResumed,
    /// Not every member acknowledged a rekey.
    RekeyIncomplete,
    /// A scheduled rekey did not happen in time.
    RekeyOverdue,
    /// A manually requested rekey was performed.
    RekeyRequestHandled,
    /// Members were sent new keys.
    RekeySent,
    /// The operator rejected a SecurityAssociation or GroupMember.
    ResourceRefused,
    /// The rekey signing key is not available.
    SigningKeyNotReady,
    /// The rekey signing key was replaced.
    SigningKeyRotated,
    /// Pods selected by a GroupMember send unencrypted traffic because no rule covers their
    /// addresses.
    TrafficInClear,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingEvent {
    pub reason: EventReason,
    /// The Event's `action` field: one word for the operation that the operator was performing.
    pub action: &'static str,
    pub note: String,
}

impl PendingEvent {
    pub(crate) fn new(reason: EventReason, action: &'static str, note: String) -> Self {
        Self { reason, action, note }
    }

    /// Creates an event whose note is the reason and message of `condition`.
    pub(crate) fn from_condition(
        reason: EventReason,
        action: &'static str,
        condition: &Condition,
    ) -> Self {
        let note = format!("{}: {}", condition.reason, condition.message);
        Self::new(reason, action, note)
    }
}
