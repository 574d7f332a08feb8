//! Finds the pods of a group in all of its namespaces.

use std::sync::Arc;

use crds::node_member::PodName;
use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::group_member::pods::{concerned, has_member_on_node, is_going};
use operator_core::injection::injected_version;
use operator_core::sharing::GroupKey;
use operator_core::versions::{self, Told};

use crate::context::Context;
use crate::sharing::namespaces;

/// Returns the pods that a GroupMember of `group` selects or once selected.
pub(crate) fn all(context: &Context, group: &GetVpnGroup) -> Vec<Arc<Pod>> {
    let stores = &context.stores;
    let of_group = |member: &&GroupMember| GroupKey::of_member(member) == GroupKey::of(group);
    let mut found = Vec::new();
    for namespace in namespaces(stores, group) {
        let judged = context.judgements.within(stores, &namespace);
        let members = &judged.borrow_dependent().catalog.members;
        let pods = stores.pods.within(&namespace).into_iter();
        found.extend(pods.filter(|pod| concerned(pod, members).iter().any(of_group)));
    }
    found
}

/// Returns an error message naming the group's pods whose members are too old to support
/// `between: Members` rules, or `None` if there are no such pods.
pub(crate) fn without_roster(context: &Context, group: &GetVpnGroup) -> Option<String> {
    let version = |pod: &Arc<Pod>| {
        let (namespace, name, uid) = (pod.namespace()?, pod.name_any(), pod.uid()?);
        let shown = format!("{namespace}/{name}");
        let reported = context.reports.get(&PodName {
            namespace,
            name,
            uid,
        });
        let injected = || injected_version(&pod.metadata).filter(|_| !has_member_on_node(pod));
        Some((shown, reported.map(|it| it.version).or_else(injected)?))
    };
    let pods = all(context, group);
    let known: Vec<_> = pods
        .iter()
        .filter(|pod| !is_going(pod))
        .filter_map(version)
        .collect();
    versions::without_roster(known.iter().map(|(name, version)| Told { name, version }))
}
