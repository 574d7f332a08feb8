//! Caches the validation results and policies of each namespace, so that they are computed once per
//! change.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use crds::policy::GroupPolicy;
use crds::v1alpha1::GetVpnGroup;
use operator_core::migration::{PublishedProgress, published_progress};
use operator_core::pods::injection::ResourceIndex;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::namespace::{self, ValidationReport};
use operator_core::resources::pod_selection::is_gateway;
use operator_core::resources::policy::{self, BuildError};
use runtime::lock;
use self_cell::self_cell;

use crate::cache::cluster_cache::ClusterCache;
use crate::cache::fetch::NamespaceResources;
use crate::cache::sharing;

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
    /// A cached copy of a namespace's resources and their validation results.
    ///
    /// The resources' `status` may be stale. A status update refreshes this copy only if it changes
    /// a field listed in [`ValidationDependencies`].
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
                Some((
                    name,
                    policy::build_with_group_isolation(validated.outcome.as_ref().ok()?),
                ))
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
}

/// The latest validation results of each namespace. Clones share the cache.
#[derive(Clone, Default)]
pub struct ValidationCache(Arc<Mutex<HashMap<String, CacheSlot>>>);

/// The cache entry of one namespace. Each has its own lock, so validating one namespace does not
/// block lookups of other namespaces.
type CacheSlot = Arc<Mutex<Option<CacheEntry>>>;

struct CacheEntry {
    revisions: [u64; 3],
    extra_key: ValidationDependencies,
    validated: Arc<ValidatedNamespace>,
}

/// The status fields and cross-namespace groups that affect validation. A cached validation result
/// is discarded when any of them changes.
#[derive(PartialEq, Eq)]
struct ValidationDependencies {
    /// Total number of times that this namespace's key servers lost their data and had to form a
    /// new Raft cluster.
    state_losses: i64,
    /// Number of GroupMembers that represent gateways.
    gateways: usize,
    /// Each GroupMember's progress in migrating between plaintext and encryption, by name.
    steps: BTreeMap<Option<String>, PublishedProgress>,
    /// The referenced groups from other namespaces, as `(NAMESPACE/NAME, revision)`. The revision
    /// increases whenever a GetVpnGroup or SecurityAssociation changes in that namespace.
    shared: Vec<(String, u64)>,
}

impl ValidationDependencies {
    fn for_namespace(cache: &ClusterCache, namespace: &str) -> Self {
        let lost = |group: &Arc<GetVpnGroup>| {
            let key_servers = group.status.as_ref()?.key_servers.as_ref()?;
            Some(i64::from(key_servers.formations_lost))
        };
        let groups = cache.groups.in_namespace(namespace);
        let members = cache.members.in_namespace(namespace);
        let revisions = |group: Arc<GetVpnGroup>| {
            let key = GroupKey::from_group(&group);
            let revisions = cache.groups.namespace_change_count(key.namespace);
            (
                key.to_string(),
                revisions + cache.associations.namespace_change_count(key.namespace),
            )
        };
        let shared = sharing::resolve_cross_namespace_groups(cache, namespace, &members);
        Self {
            shared: shared.into_iter().map(revisions).collect(),
            steps: members
                .iter()
                .filter_map(|it| Some((it.metadata.name.clone(), published_progress(it)?)))
                .collect(),
            state_losses: groups.iter().filter_map(lost).sum(),
            gateways: members.iter().filter(|member| is_gateway(member)).count(),
        }
    }
}

impl ValidationCache {
    /// Returns the validated resources of `namespace`, validating them again if they changed in the
    /// watch cache.
    pub fn for_namespace(&self, cache: &ClusterCache, namespace: &str) -> Arc<ValidatedNamespace> {
        let slot = Arc::clone(lock(&self.0).entry(namespace.to_owned()).or_default());
        let mut cached = lock(&slot);
        let revisions = [
            cache.groups.namespace_change_count(namespace),
            cache.associations.namespace_change_count(namespace),
            cache.members.namespace_change_count(namespace),
        ];
        let extra_key = ValidationDependencies::for_namespace(cache, namespace);
        if let Some(cached) = &*cached
            && cached.revisions == revisions
            && cached.extra_key == extra_key
        {
            return cached.validated.clone();
        }
        let objects = NamespaceResources::from_cache(cache, namespace);
        if objects.is_empty() {
            // Do not cache empty namespaces. Clients can name any namespace, so the map would grow
            // without bound.
            lock(&self.0).remove(namespace);
        }
        let validated = Arc::new(ValidatedNamespace::from_resources(objects));
        *cached = Some(CacheEntry {
            revisions,
            extra_key,
            validated: validated.clone(),
        });
        validated
    }
}
