//! Determines which GroupMembers apply to a running pod. A GroupMember may start to select a pod
//! that is already running.

use crds::pod::{CONTAINER, PRE_SHARED_KEY_DIRECTORY};
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Pod;

use super::ResourceIndex;
use crate::resources::group::creation_order_key;
use crate::resources::group_member::pods::all_containers;
use crate::resources::pod_selection::{group_member_name, injected_member_names};

/// The GroupMembers that select a running pod. Those in `members` take effect, and those in
/// `skipped` do not.
#[derive(Clone, Debug, PartialEq)]
pub struct PodMemberships<'a> {
    pub members: Vec<&'a GroupMember>,
    /// The GroupMembers that were skipped because the pod cannot join their groups, oldest first.
    pub skipped: Vec<&'a GroupMember>,
}

/// Decides which GroupMembers apply to a running pod. `selecting` lists those that select the pod.
///
/// The GroupMembers that the pod was injected with always apply, so a misconfigured new one cannot
/// break the pod's existing groups. The others are tried oldest first. Each is skipped if the pod
/// cannot join its group.
pub fn resolve_memberships<'a>(
    pod: &Pod,
    selecting: &[&'a GroupMember],
    catalog: &ResourceIndex<'_>,
) -> PodMemberships<'a> {
    let injected = injected_member_names(&pod.metadata);
    let (mut members, mut later): (Vec<&GroupMember>, Vec<&GroupMember>) =
        selecting.iter().partition(|member| injected.contains(&group_member_name(member)));
    later.sort_by_cached_key(|member| creation_order_key(&member.metadata));
    let mut skipped = Vec::new();
    for member in later {
        let can_join = catalog.find_referenced_group(member).is_some_and(|group| {
            // Skip this group if the pod already joined another group with the same `groupID`. The
            // sidecar could not tell the two apart.
            let mut joined_groups =
                members.iter().filter_map(|other| catalog.find_referenced_group(other));
            !joined_groups.any(|other| other.spec.group_id == group.spec.group_id)
                && can_authenticate(pod, group)
        });
        if can_join {
            members.push(member);
        } else {
            skipped.push(member);
        }
    }
    members.sort_by_key(|member| group_member_name(member));
    PodMemberships { members, skipped }
}

/// Returns whether the pod can obtain credentials for `group`. Certificates are issued at runtime,
/// but a pre-shared key Secret can be mounted only at pod creation.
fn can_authenticate(pod: &Pod, group: &GetVpnGroup) -> bool {
    if group.spec.authentication.mode == AuthenticationMode::Certificate {
        return true;
    }
    let name = group.metadata.name.as_deref().unwrap_or_default();
    let mount_path = format!("{PRE_SHARED_KEY_DIRECTORY}/{name}");
    all_containers(pod)
        .filter(|container| container.name == CONTAINER)
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .any(|mount| mount.mount_path == mount_path)
}
