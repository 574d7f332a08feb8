//! An enum of the three custom resource kinds, for code that handles them generically.

use std::fmt;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt;

use crate::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};

/// A getvpn custom resource kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// [`GetVpnGroup`].
    GetVpnGroup,
    /// [`SecurityAssociation`].
    SecurityAssociation,
    /// [`GroupMember`].
    GroupMember,
}

impl Kind {
    /// All kinds, in documentation order.
    pub const ALL: [Self; 3] = [Self::GetVpnGroup, Self::SecurityAssociation, Self::GroupMember];

    /// Returns the name used in a manifest's `kind` field.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::GetVpnGroup => "GetVpnGroup",
            Self::SecurityAssociation => "SecurityAssociation",
            Self::GroupMember => "GroupMember",
        }
    }

    /// Looks up a kind by name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the derived CRD, before post-processing.
    pub(crate) fn derived_crd(self) -> CustomResourceDefinition {
        match self {
            Self::GetVpnGroup => GetVpnGroup::crd(),
            Self::SecurityAssociation => SecurityAssociation::crd(),
            Self::GroupMember => GroupMember::crd(),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
