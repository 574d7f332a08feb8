//! Validation errors for rejected custom resources.

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The reason for rejecting an object, as reported in its `Accepted` or `PolicyAccepted` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RejectionReason {
    /// The group shares key servers but has authorization disabled.
    AuthorizationRequired,
    /// Another group on the same key servers has the same `groupID`.
    GroupIdConflict,
    /// The referenced group does not exist.
    GroupNotFound,
    /// The referenced group exists but is incompatible with the referencing object.
    InvalidReference,
    /// A field has an invalid value that the admission rules did not catch.
    InvalidValue,
    /// The TEK lifetime conflicts with the group's rekey delays or KEK lifetime.
    LifetimeConflict,
    /// Accepting the object would exceed a limit of the group.
    LimitExceeded,
    /// The group has no accepted SecurityAssociation.
    NoSecurityAssociations,
    /// The group is in another namespace and does not allow the object's namespace.
    NotAllowed,
    /// Another SecurityAssociation of the group has the same `order`.
    OrderConflict,
    /// Earlier Deny rules shadow every Permit rule of the SecurityAssociation.
    Shadowed,
}

impl RejectionReason {
    /// Returns the string for the condition's `reason` field.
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

/// The validation error of one rejected object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind} `{name}`: {field}: {message}")]
pub struct Rejection {
    pub kind: &'static str,
    pub name: String,
    /// Path of the invalid field.
    pub field: String,
    /// The reason reported in the object's condition.
    pub reason: RejectionReason,
    /// A description of the problem and its remedy.
    pub message: String,
}

impl Rejection {
    /// Formats the rejection as `field: message`, without the object's kind and name.
    pub fn format_field_and_message(&self) -> String {
        format!("{}: {}", self.field, self.message)
    }

    /// Returns whether the object references a missing or unusable group, which only a user can
    /// fix.
    pub(crate) fn is_invalid_reference(&self) -> bool {
        matches!(self.reason, RejectionReason::GroupNotFound | RejectionReason::InvalidReference)
    }
}

/// A custom resource that validation can reject.
pub(crate) trait Rejectable {
    /// Returns the resource's kind and metadata.
    fn kind_and_metadata(&self) -> (&'static str, &ObjectMeta);

    fn reject(
        &self,
        field: &str,
        reason: RejectionReason,
        message: impl Into<String>,
    ) -> Rejection {
        let (kind, metadata) = self.kind_and_metadata();
        Rejection {
            kind,
            name: metadata.name.clone().unwrap_or_default(),
            field: field.to_owned(),
            reason,
            message: message.into(),
        }
    }
}

impl Rejectable for GetVpnGroup {
    fn kind_and_metadata(&self) -> (&'static str, &ObjectMeta) {
        ("GetVpnGroup", &self.metadata)
    }
}

impl Rejectable for SecurityAssociation {
    fn kind_and_metadata(&self) -> (&'static str, &ObjectMeta) {
        ("SecurityAssociation", &self.metadata)
    }
}

impl Rejectable for GroupMember {
    fn kind_and_metadata(&self) -> (&'static str, &ObjectMeta) {
        ("GroupMember", &self.metadata)
    }
}
