//! Events that the operator writes about users' objects.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// Why an Event is written about a user's object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The operator cannot do what a group asks for.
    GroupStalled,
    /// A migration holds or was rolled back.
    MigrationFailed,
    /// Pods that a GroupMember chooses have no sidecar.
    NotInjected,
    /// The policy is refused.
    PolicyRejected,
    /// There is a primary key server for the first time.
    PrimaryElected,
    /// Another key server is primary.
    PrimaryMoved,
    /// Fewer than a majority of the key servers work together.
    QuorumLost,
    /// A majority does again.
    QuorumRestored,
    /// The operator was told to leave the group alone.
    ReconciliationPaused,
    /// It looks after it again.
    ReconciliationResumed,
    /// Not every member acknowledged a rekey.
    RekeyIncomplete,
    /// Keys were not changed in time.
    RekeyOverdue,
    /// Somebody asked for a rekey, and it was made.
    RekeyRequestHandled,
    /// Members were sent new keys.
    RekeySent,
    /// A SecurityAssociation or GroupMember is refused.
    ResourceRefused,
    /// The key that should sign rekeys is not there.
    SigningKeyNotReady,
    /// Another key signs rekeys.
    SigningKeyRotated,
    /// Pods that a GroupMember chooses send unencrypted, since no rule has their addresses.
    TrafficInClear,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub reason: Reason,
    /// What the operator was doing, in one word.
    pub action: &'static str,
    pub note: String,
}

impl Notice {
    pub(crate) fn new(reason: Reason, action: &'static str, note: String) -> Self {
        Self {
            reason,
            action,
            note,
        }
    }

    /// What a condition says.
    pub(crate) fn of(reason: Reason, action: &'static str, condition: &Condition) -> Self {
        let note = format!("{}: {}", condition.reason, condition.message);
        Self::new(reason, action, note)
    }
}
