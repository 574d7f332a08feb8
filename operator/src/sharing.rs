//! Determines from the watch cache which namespaces participate in which groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use kube::ResourceExt;
use operator_core::labels::Labels;
use operator_core::sharing::{self, GroupKey};

use crate::cluster_cache::Stores;

/// The label that Kubernetes sets to the name of each namespace.
const NAME: &str = "kubernetes.io/metadata.name";

/// Returns the labels of a namespace. With `watchNamespaces`, only its name is known.
pub(crate) fn namespace_labels(stores: &Stores, name: &str) -> Labels {
    let namespaces = stores.namespaces.as_ref();
    match namespaces.and_then(|all| all.get_global(name)) {
        Some(namespace) => namespace.labels().clone(),
        None => Labels::from([(NAME.to_owned(), name.to_owned())]),
    }
}

/// Returns the group unless it is being deleted.
pub(crate) fn group(stores: &Stores, key: GroupKey<'_>) -> Option<Arc<GetVpnGroup>> {
    let group = stores.groups.get(key.namespace, key.name);
    group.filter(|group| group.metadata.deletion_timestamp.is_none())
}

/// Returns the groups in other namespaces that `members` reference and that allow `namespace`.
pub(crate) fn groups_for(
    stores: &Stores,
    namespace: &str,
    members: &[Arc<GroupMember>],
) -> Vec<Arc<GetVpnGroup>> {
    let foreign = members.iter().filter(|it| sharing::is_foreign(it));
    let keys: BTreeSet<_> = foreign.map(|it| GroupKey::of_member(it)).collect();
    keys.into_iter()
        .filter(|key| stores.knows(key.namespace))
        .filter_map(|key| group(stores, key))
        .filter(|group| allows(stores, group, namespace))
        .collect()
}

fn allows(stores: &Stores, group: &GetVpnGroup, namespace: &str) -> bool {
    sharing::allows(group, namespace, &namespace_labels(stores, namespace))
}

/// Returns all GroupMembers whose group satisfies `matches_group`, whether or not the group allows
/// their namespace.
pub(crate) fn members_of(
    stores: &Stores,
    wanted: impl Fn(GroupKey<'_>) -> bool,
) -> Vec<Arc<GroupMember>> {
    let mut members = stores.members.all();
    members.retain(|member| wanted(GroupKey::of_member(member)));
    members
}

/// Returns the GroupMembers that reference `group` from a namespace that it allows.
pub(crate) fn allowed_members(stores: &Stores, group: &GetVpnGroup) -> Vec<Arc<GroupMember>> {
    let mut members = members_of(stores, |key| key == GroupKey::of(group));
    members.retain(|it| {
        allows(
            stores,
            group,
            it.metadata.namespace.as_deref().unwrap_or_default(),
        )
    });
    members
}

/// Returns the group's own namespace, plus each allowed namespace with a GroupMember that
/// references the group.
pub(crate) fn namespaces(stores: &Stores, group: &GetVpnGroup) -> BTreeSet<String> {
    let key = GroupKey::of(group);
    let mut namespaces = BTreeSet::new();
    if group.spec.allowed_namespaces.is_some() {
        namespaces.extend(
            allowed_members(stores, group)
                .iter()
                .filter_map(|it| it.namespace()),
        );
    }
    namespaces.insert(key.namespace.to_owned());
    namespaces
}

/// Returns the namespaces whose members the key servers admit; `None` if they admit all.
pub(crate) fn admitted_namespaces(
    stores: &Stores,
    group: &GetVpnGroup,
) -> Option<BTreeSet<String>> {
    if !sharing::was_shared(group) {
        return None;
    }
    let names: BTreeSet<String> = match &stores.namespaces {
        Some(all) => all.all().iter().map(|it| it.name_any()).collect(),
        None => stores.members.namespaces().map(str::to_owned).collect(),
    };
    let labels = names.iter().map(|name| namespace_labels(stores, name));
    let labels: Vec<Labels> = labels.collect();
    sharing::admitted_namespaces(group, names.iter().map(String::as_str).zip(&labels))
}
