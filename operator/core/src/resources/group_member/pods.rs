//! Derives the state of member pods from their Pod objects.

use std::net::IpAddr;

use crds::node_member::{ANNOTATION, READINESS_GATE, WAIT_CONTAINER};
use crds::pod::CONTAINER;
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::objects::labels;
use crate::resources::pod_selection::{PodLabels, SelectorIndex, is_gateway, is_replaced};

/// Returns whether a sidecar or the node agent runs a member for the pod.
pub fn runs_member(pod: &Pod) -> bool {
    (uses_node_agent(pod) || has_sidecar(pod)) && !uses_host_network(pod)
}

/// Returns whether the pod has opted out and still has its member. A sidecar cannot leave.
pub fn is_leaving(pod: &Pod) -> bool {
    uses_node_agent(pod) && labels::has_opted_out(&pod.metadata)
}

/// Returns whether the pod was created for a node agent, instead of joining later.
pub fn has_readiness_gate(pod: &Pod) -> bool {
    let mut gates = pod.spec.iter().flat_map(|spec| &spec.readiness_gates).flatten();
    gates.any(|gate| gate.condition_type == READINESS_GATE)
}

pub fn uses_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|it| it.host_network == Some(true))
}

/// Returns the GroupMembers that `pod` was injected for, and those that select it now. The result
/// is empty if the pod runs no member.
pub fn group_members_for_pod<'a>(pod: &Pod, members: &SelectorIndex<'a>) -> Vec<&'a GroupMember> {
    if !runs_member(pod) {
        return Vec::new();
    }
    group_members_for_labels(PodLabels::from_metadata(&pod.metadata), members)
}

pub(crate) fn group_members_for_labels<'a>(
    pod: PodLabels<'_>,
    members: &SelectorIndex<'a>,
) -> Vec<&'a GroupMember> {
    let mut matched = members.members_for_pod(pod).unwrap_or_default();
    let injected_for = pod.injected_member_names().into_iter();
    let injected_for = injected_for.filter_map(|name| members.get(&name));
    let injected_for: Vec<_> = injected_for
        .filter(|member| !is_gateway(member) && !is_replaced(member, &matched))
        .collect();
    matched.extend(injected_for);
    matched.sort_by_key(|member| member.metadata.name.as_deref());
    matched.dedup_by_key(|member| member.metadata.name.as_deref());
    matched
}

/// Returns whether all GroupMembers of a member pod have been deleted. Such a pod stays in the
/// group until the pod restarts.
pub fn is_orphaned(pod: &Pod, members: &SelectorIndex<'_>) -> bool {
    runs_member(pod)
        && !is_finished_or_terminating(pod)
        && group_members_for_pod(pod, members).is_empty()
}

/// Returns whether the pod uses the node agent instead of a sidecar.
pub fn uses_node_agent(pod: &Pod) -> bool {
    labels::annotation(&pod.metadata, ANNOTATION).is_some()
}

/// Returns whether the pod ran before its node agent gave it a member. It has no init container that
/// waits for the member, so only the CNI plugin holds it back after a reboot.
pub fn is_adopted(pod: &Pod) -> bool {
    uses_node_agent(pod) && all_containers(pod).all(|container| container.name != WAIT_CONTAINER)
}

/// Returns whether the pod's member is a sidecar, which only a restart removes.
pub fn runs_sidecar_member(pod: &Pod) -> bool {
    runs_member(pod) && !uses_node_agent(pod)
}

/// Returns whether the pod has a sidecar with the `NET_ADMIN` capability, which encryption
/// requires.
pub fn has_sidecar(pod: &Pod) -> bool {
    let sidecars = all_containers(pod).filter(|container| container.name == CONTAINER);
    let added =
        sidecars.filter_map(|it| it.security_context.as_ref()?.capabilities.as_ref()?.add.as_ref());
    added.flatten().any(|capability| capability == "NET_ADMIN")
}

/// Returns whether the pod's phase is `Succeeded` or `Failed`. A pod that is only being deleted may
/// still be running.
pub fn is_finished(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Returns whether a pod has finished or is being deleted.
pub fn is_finished_or_terminating(pod: &Pod) -> bool {
    is_finished(pod) || pod.metadata.deletion_timestamp.is_some()
}

/// Returns whether a pod has an address, and is neither terminating nor finished.
pub fn is_active_and_has_ip(pod: &Pod) -> bool {
    !is_finished_or_terminating(pod) && !pod_ip_addresses(pod).is_empty()
}

/// Returns the kind and the name of the workload that owns a pod.
pub fn owning_workload(pod: &Pod) -> Option<(&str, &str)> {
    let owners = pod.metadata.owner_references.as_ref()?;
    let owner = owners.iter().find(|it| it.controller == Some(true))?;
    // Derive the Deployment name from the ReplicaSet name, which is
    // `<deployment>-<pod-template-hash>`.
    let hash =
        labels::get(&pod.metadata, "pod-template-hash").filter(|_| owner.kind == "ReplicaSet");
    Some(match hash.and_then(|it| owner.name.strip_suffix(it)?.strip_suffix('-')) {
        Some(name) => ("Deployment", name),
        None => (&owner.kind, &owner.name),
    })
}

/// Returns the name under which a pod's traffic is summed.
pub fn workload_name(pod: &Pod) -> &str {
    match owning_workload(pod) {
        // A CronJob appends the minutes since 1970 to the names of its Jobs.
        Some(("Job", name)) => name
            .rsplit_once('-')
            .filter(|(_, it)| it.len() == 8 && it.parse::<u32>().is_ok())
            .map_or(name, |it| it.0),
        Some(("Node", _)) | None => pod.metadata.name.as_deref().unwrap_or_default(),
        Some((_, name)) => name,
    }
}

/// Returns whether the pod's `Ready` condition is true.
pub fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

/// Returns whether nothing but its member can keep the pod out of its Services. After the member has
/// recovered, the kubelet and the EndpointSlice controller still have to notice that.
pub fn is_unready_only_for_member(pod: &Pod) -> bool {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else {
        return false;
    };
    let containers = [&status.init_container_statuses, &status.container_statuses];
    let containers = containers.into_iter().flatten().flatten();
    let containers = containers.filter(|it| !it.ready).map(|it| &it.name);
    let gates = spec.readiness_gates.iter().flatten();
    let gates = gates.map(|it| &it.condition_type).filter(|gate| {
        let mut conditions = status.conditions.iter().flatten();
        !conditions.any(|it| it.type_ == **gate && it.status == "True")
    });
    let mut unready = containers.chain(gates);
    !is_finished_or_terminating(pod)
        && status.phase.as_deref() == Some("Running")
        && unready.all(|name| name == CONTAINER || name == READINESS_GATE)
}

/// Returns the pod's IP addresses, with the primary address first.
pub fn pod_ip_addresses(pod: &Pod) -> Vec<IpAddr> {
    let mut found: Vec<IpAddr> = Vec::new();
    if let Some(status) = &pod.status {
        let pod_ips = status.pod_ips.iter().flatten().map(|address| &address.ip);
        for address in status.pod_ip.iter().chain(pod_ips) {
            if let Ok(address) = address.parse()
                && !found.contains(&address)
            {
                found.push(address);
            }
        }
    }
    found
}

/// Returns the pod's init containers, followed by its regular containers.
pub fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|it| it.init_containers.iter().flatten().chain(&it.containers))
}

/// Returns whether the pod is no longer a member, because it has finished or has opted out while
/// running.
pub fn is_former_member(pod: &Pod) -> bool {
    (!runs_member(pod) && labels::has_opted_out(&pod.metadata)) || is_finished(pod)
}

/// Lists the pods that the named GroupMember selects among `pods`, which run no member. The names
/// are sorted.
///
/// Such pods send unencrypted traffic. They predate either the GroupMember or the namespace's
/// injection label.
pub fn uninjected_pod_names<'a>(
    pods: impl IntoIterator<Item = &'a ObjectMeta>,
    member: &str,
    members: &SelectorIndex<'_>,
) -> Vec<String> {
    let mut names: Vec<String> = pods
        .into_iter()
        .filter(|pod| pod.deletion_timestamp.is_none())
        .filter(|pod| member_selects_pod(member, members, pod))
        .filter_map(|pod| pod.name.clone())
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Returns whether the GroupMember named `member` selects `pod`.
fn member_selects_pod(member: &str, members: &SelectorIndex<'_>, pod: &ObjectMeta) -> bool {
    let matched = members.members_for_pod(PodLabels::from_metadata(pod)).unwrap_or_default();
    let mut names = matched.iter().map(|candidate| candidate.metadata.name.as_deref());
    names.any(|name| name == Some(member))
}
