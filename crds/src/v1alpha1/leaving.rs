//! How the pods of a GroupMember leave their group.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What deleting a GroupMember does to its pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum OnDeletion {
    /// The pods keep encrypting until they stop.
    #[default]
    KeepEncrypting,
    /// The pods leave the group.
    Unprotect,
}

/// What the operator does with a deleted group that pods use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum OnGroupDeletion {
    /// It keeps the group running until its last pod has gone.
    WaitForPods,
}

/// How far the pods of a GroupMember have left their group.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[non_exhaustive]
pub enum LeavingPhase {
    /// The pods still encrypt.
    Waiting,
    /// The pods take the migration's steps in reverse.
    StoppingEncryption,
    /// New pods do not join, and the others lose their members.
    RemovingMembers,
    /// No pod is a member.
    Left,
}
