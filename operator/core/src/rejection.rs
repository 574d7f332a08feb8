//! Objects that were not accepted, and why.

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Why an object was not accepted: the reasons of its `Accepted` or `PolicyAccepted` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// A group that shares key servers must say who may join.
    AuthorizationRequired,
    /// Another group on the same key servers has the same `groupID`.
    GroupIdConflict,
    /// The group named by a reference does not exist.
    GroupNotFound,
    /// The group named by a reference cannot be used this way.
    InvalidReference,
    /// A value slipped past the admission rules.
    InvalidValue,
    /// The lifetime of a key does not fit the delays or the key encryption key of the group.
    LifetimeConflict,
    /// Accepting the object would exceed a limit of the group.
    LimitExceeded,
    /// No SecurityAssociation names the group.
    NoSecurityAssociations,
    /// The group is in another namespace, and does not allow this one.
    NotAllowed,
    /// Another object of the group has the same `order`.
    OrderConflict,
    /// A Deny in front hides every Permit of the object.
    Shadowed,
}

impl Reason {
    /// The word in the condition.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AuthorizationRequired => "AuthorizationRequired",
            Self::GroupIdConflict => "GroupIDConflict",
            Self::GroupNotFound => "GroupNotFound",
            Self::InvalidReference => "InvalidReference",
            Self::InvalidValue => "InvalidValue",
            Self::LifetimeConflict => "LifetimeConflict",
            Self::LimitExceeded => "LimitExceeded",
            Self::NoSecurityAssociations => "NoSecurityAssociations",
            Self::NotAllowed => "NotAllowed",
            Self::OrderConflict => "OrderConflict",
            Self::Shadowed => "Shadowed",
        }
    }
}

/// One object that was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind} `{name}`: {field}: {message}")]
pub struct Rejection {
    pub kind: &'static str,
    pub name: String,
    /// The field at fault.
    pub field: String,
    /// The reason of its condition.
    pub reason: Reason,
    /// What is wrong, and what to do.
    pub message: String,
}

impl Rejection {
    /// The field and what is wrong with it, for a reader who knows the object.
    pub fn fault(&self) -> String {
        format!("{}: {}", self.field, self.message)
    }

    /// Whether it names something that is missing or cannot be used: that never changes by itself.
    pub(crate) fn is_of_reference(&self) -> bool {
        matches!(
            self.reason,
            Reason::GroupNotFound | Reason::InvalidReference
        )
    }
}

/// A resource that can be refused.
pub(crate) trait Refuse {
    /// Its kind and its metadata.
    fn identity(&self) -> (&'static str, &ObjectMeta);

    fn refuse(&self, field: &str, reason: Reason, message: impl Into<String>) -> Rejection {
        let (kind, metadata) = self.identity();
        Rejection {
            kind,
            name: metadata.name.clone().unwrap_or_default(),
            field: field.to_owned(),
            reason,
            message: message.into(),
        }
    }
}

impl Refuse for GetVpnGroup {
    fn identity(&self) -> (&'static str, &ObjectMeta) {
        ("GetVpnGroup", &self.metadata)
    }
}

impl Refuse for SecurityAssociation {
    fn identity(&self) -> (&'static str, &ObjectMeta) {
        ("SecurityAssociation", &self.metadata)
    }
}

impl Refuse for GroupMember {
    fn identity(&self) -> (&'static str, &ObjectMeta) {
        ("GroupMember", &self.metadata)
    }
}
