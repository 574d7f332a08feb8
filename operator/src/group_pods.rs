//! Finds the pods of a group in all of its namespaces.

use std::sync::Arc;

use crds::node_member::PodName;
use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::objects::versions::{self, ReportedVersion};
use operator_core::pods::injection::injecting_operator_version;
use operator_core::resources::group_member::pods::{
    group_members_for_pod, is_finished_or_terminating, uses_node_agent,
};
use operator_core::resources::group_sharing::GroupKey;

use crate::cache::sharing::group_namespaces;
use crate::context::Context;

/// Returns the group's pods. Includes pods that joined earlier but no longer match their
/// GroupMember's selector.
pub(crate) fn list_group_pods(context: &Context, group: &GetVpnGroup) -> Vec<Arc<Pod>> {
    let cache = &context.cache;
    let belongs_to_group =
        |member: &&GroupMember| GroupKey::from_member(member) == GroupKey::from_group(group);
    let mut found = Vec::new();
    for namespace in group_namespaces(cache, group) {
        let validated = context.validations.for_namespace(cache, &namespace);
        let members = &validated.borrow_dependent().catalog.members;
        let pods = cache.pods.in_namespace(&namespace).into_iter();
        found.extend(pods.filter(|pod| {
            group_members_for_pod(pod, members)
                .iter()
                .any(belongs_to_group)
        }));
    }
    found
}

/// Returns an error message if any pod's getvpn version is too old for `between: Members` rules.
/// The message lists the outdated pods.
pub(crate) fn describe_outdated_pods(context: &Context, group: &GetVpnGroup) -> Option<String> {
    let version = |pod: &Arc<Pod>| {
        let (namespace, name, uid) = (pod.namespace()?, pod.name_any(), pod.uid()?);
        let display_name = format!("{namespace}/{name}");
        let reported = context.reports.get(&PodName {
            namespace,
            name,
            uid,
        });
        let injected =
            || injecting_operator_version(&pod.metadata).filter(|_| !uses_node_agent(pod));
        Some((
            display_name,
            reported.map(|it| it.version).or_else(injected)?,
        ))
    };
    let pods = list_group_pods(context, group);
    let pod_versions: Vec<_> = pods
        .iter()
        .filter(|pod| !is_finished_or_terminating(pod))
        .filter_map(version)
        .collect();
    versions::describe_members_too_old_for_rule(
        pod_versions
            .iter()
            .map(|(name, version)| ReportedVersion { name, version }),
    )
}
