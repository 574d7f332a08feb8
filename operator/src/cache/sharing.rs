//! Determines from the watch cache which namespaces participate in which groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use kube::ResourceExt;
use operator_core::objects::labels::{Labels, NAMESPACE_NAME_LABEL};
use operator_core::resources::group_sharing::{self, GroupKey};

use crate::cache::cluster_cache::ClusterCache;

/// Returns the labels of a namespace. If `watchNamespaces` is set, the operator cannot read
/// Namespace objects and returns only `kubernetes.io/metadata.name`.
pub(crate) fn namespace_labels(cache: &ClusterCache, name: &str) -> Labels {
    let namespaces = cache.namespaces.as_ref();
    match namespaces.and_then(|all| all.get_cluster_scoped(name)) {
        Some(namespace) => namespace.labels().clone(),
        None => Labels::from([(NAMESPACE_NAME_LABEL.to_owned(), name.to_owned())]),
    }
}

/// Returns the group unless it is being deleted.
pub(crate) fn find_group(cache: &ClusterCache, key: GroupKey<'_>) -> Option<Arc<GetVpnGroup>> {
    let group = cache.groups.get(key.namespace, key.name);
    group.filter(|group| group.metadata.deletion_timestamp.is_none())
}

/// Returns the groups in other namespaces that the given GroupMembers reference. Omits groups that
/// do not allow members from `namespace`.
pub(crate) fn resolve_cross_namespace_groups(
    cache: &ClusterCache,
    namespace: &str,
    members: &[Arc<GroupMember>],
) -> Vec<Arc<GetVpnGroup>> {
    let cross_namespace = members
        .iter()
        .filter(|it| group_sharing::is_cross_namespace(it));
    let keys: BTreeSet<_> = cross_namespace
        .map(|it| GroupKey::from_member(it))
        .collect();
    keys.into_iter()
        .filter(|key| cache.is_namespace_synced(key.namespace))
        .filter_map(|key| find_group(cache, key))
        .filter(|group| allows_namespace(cache, group, namespace))
        .collect()
}

pub(crate) fn allows_namespace(cache: &ClusterCache, group: &GetVpnGroup, namespace: &str) -> bool {
    group_sharing::allows_namespace(group, namespace, &namespace_labels(cache, namespace))
}

/// Returns all GroupMembers whose `groupRef` satisfies the predicate. Does not check the group's
/// `allowedNamespaces`.
pub(crate) fn find_members_by_group_ref(
    cache: &ClusterCache,
    matches_group: impl Fn(GroupKey<'_>) -> bool,
) -> Vec<Arc<GroupMember>> {
    let mut members = cache.members.all();
    members.retain(|member| matches_group(GroupKey::from_member(member)));
    members
}

/// Returns the GroupMembers that reference `group`, excluding those in disallowed namespaces.
pub(crate) fn members_in_allowed_namespaces(
    cache: &ClusterCache,
    group: &GetVpnGroup,
) -> Vec<Arc<GroupMember>> {
    let mut members = find_members_by_group_ref(cache, |key| key == GroupKey::from_group(group));
    members.retain(|it| {
        allows_namespace(
            cache,
            group,
            it.metadata.namespace.as_deref().unwrap_or_default(),
        )
    });
    members
}

/// Returns the group's own namespace, plus every namespace in `allowedNamespaces` that has a
/// GroupMember for the group.
pub(crate) fn group_namespaces(cache: &ClusterCache, group: &GetVpnGroup) -> BTreeSet<String> {
    let key = GroupKey::from_group(group);
    let mut namespaces = BTreeSet::new();
    if group.spec.allowed_namespaces.is_some() {
        namespaces.extend(
            members_in_allowed_namespaces(cache, group)
                .iter()
                .filter_map(|it| it.namespace()),
        );
    }
    namespaces.insert(key.namespace.to_owned());
    namespaces
}

/// Returns the namespaces that may join the group, or `None` if there is no restriction.
pub(crate) fn authorized_namespaces(
    cache: &ClusterCache,
    group: &GetVpnGroup,
) -> Option<BTreeSet<String>> {
    if !group_sharing::was_ever_shared_across_namespaces(group) {
        return None;
    }
    let names: BTreeSet<String> = match &cache.namespaces {
        Some(all) => all.all().iter().map(|it| it.name_any()).collect(),
        None => cache
            .members
            .watched_namespaces()
            .map(str::to_owned)
            .collect(),
    };
    let labels = names.iter().map(|name| namespace_labels(cache, name));
    let labels: Vec<Labels> = labels.collect();
    group_sharing::authorized_namespaces(group, names.iter().map(String::as_str).zip(&labels))
}

/// Returns the group's GroupMembers that have `spec.host`.
pub(crate) fn list_hosts(cache: &ClusterCache, group: &GetVpnGroup) -> Vec<Arc<GroupMember>> {
    let key = GroupKey::from_group(group);
    let mut members = cache.members.in_namespace(key.namespace);
    members.retain(|it| it.spec.host.is_some() && GroupKey::from_member(it) == key);
    members
}
