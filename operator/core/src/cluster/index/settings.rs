//! The getvpn resources that apply to one namespace, and their validation.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::policy::GroupPolicy;
use crds::v1alpha1::{Admission, GetVpnGroup, GroupMember, SecurityAssociation};
use self_cell::self_cell;

use crate::pods::admissions::NamespaceAdmissions;
use crate::pods::injection::ResourceIndex;
use crate::resources::namespace::{self, ValidationReport};
use crate::resources::policy::{self, BuildError};

/// The GetVpnGroups, SecurityAssociations and GroupMembers of one namespace. Objects that are being
/// deleted are excluded, unless they wait for their pods. Of their status, the index keeps only what
/// `super::normalize` lists.
#[derive(Clone, Debug, Default)]
pub struct NamespaceResources {
    pub groups: Vec<Arc<GetVpnGroup>>,
    pub associations: Vec<Arc<SecurityAssociation>>,
    pub members: Vec<Arc<GroupMember>>,
    /// Groups in other namespaces that this namespace's GroupMembers reference. A group is listed
    /// only if its `allowedNamespaces` includes this namespace.
    pub shared_groups: Vec<Arc<GetVpnGroup>>,
    /// The SecurityAssociations of the referenced groups in other namespaces.
    pub shared_associations: Vec<Arc<SecurityAssociation>>,
    /// What the groups of all namespaces have recorded about this one.
    pub admissions: Vec<(Arc<GetVpnGroup>, Admission)>,
}

impl NamespaceResources {
    /// Compares by pointer, because the index replaces an object only if it differs.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        fn are_same<K>(left: &[Arc<K>], right: &[Arc<K>]) -> bool {
            left.iter().map(Arc::as_ptr).eq(right.iter().map(Arc::as_ptr))
        }
        fn records(
            all: &NamespaceResources,
        ) -> impl Iterator<Item = (*const GetVpnGroup, &Admission)> {
            all.admissions.iter().map(|(group, entry)| (Arc::as_ptr(group), entry))
        }
        are_same(&self.groups, &other.groups)
            && are_same(&self.associations, &other.associations)
            && are_same(&self.members, &other.members)
            && are_same(&self.shared_groups, &other.shared_groups)
            && are_same(&self.shared_associations, &other.shared_associations)
            && records(self).eq(records(other))
    }
}

/// The results of validating the resources in a namespace.
pub struct ValidationResults<'a> {
    /// The accepted and rejected resources.
    pub validation: ValidationReport<'a>,
    /// An index of all resources, for looking up those that apply to a pod.
    pub catalog: ResourceIndex<'a>,
    /// The policy of each valid group, keyed by group name.
    pub policies: BTreeMap<&'a str, Result<GroupPolicy, BuildError>>,
}

self_cell! {
    /// A namespace's resources and their validation results.
    pub struct ValidatedNamespace {
        owner: NamespaceResources,
        #[covariant]
        dependent: ValidationResults,
    }
}

impl ValidatedNamespace {
    /// Validates the resources of a namespace and builds their policies.
    pub fn from_resources(resources: NamespaceResources) -> Self {
        Self::new(resources, |resources| {
            let validation = namespace::validate_with_shared_groups(
                &resources.groups,
                &resources.associations,
                &resources.members,
                &resources.shared_groups,
            );
            let policies = validation.groups.iter().filter_map(|validated| {
                let name = validated.group.metadata.name.as_deref()?;
                Some((name, policy::build_with_group_isolation(validated.outcome.as_ref().ok()?)))
            });
            ValidationResults {
                policies: policies.collect(),
                catalog: ResourceIndex::new(
                    &resources.groups,
                    &resources.associations,
                    &resources.members,
                )
                .with_groups(&resources.shared_groups, &resources.shared_associations),
                validation,
            }
        })
    }

    pub fn resources(&self) -> &NamespaceResources {
        self.borrow_owner()
    }

    pub fn catalog(&self) -> &ResourceIndex<'_> {
        &self.borrow_dependent().catalog
    }

    /// Returns the policy of a valid group in this namespace.
    pub fn policy(&self, group: &str) -> Option<&GroupPolicy> {
        self.borrow_dependent().policies.get(group)?.as_ref().ok()
    }

    pub fn admissions<'a>(&'a self, namespace: &'a str) -> NamespaceAdmissions<'a> {
        let recorded = self.resources().admissions.iter();
        NamespaceAdmissions::new(
            namespace,
            self.catalog(),
            recorded.map(|(group, entry)| (&**group, entry)),
        )
    }
}
