//! GroupMembers that began to choose a pod after it was made.

use crds::pod::{CONTAINER, PRE_SHARED_KEY_DIRECTORY};
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Pod;

use super::Catalog;
use crate::group::age;
use crate::group_member::pods::containers;
use crate::selection::{belongs, name};

/// By which GroupMembers a running pod takes part.
#[derive(Clone, Debug, PartialEq)]
pub struct Joined<'a> {
    pub members: Vec<&'a GroupMember>,
    /// The others, the oldest first.
    pub left_out: Vec<&'a GroupMember>,
}

/// Of the GroupMembers that choose `pod` now, those by which it takes part: the ones it was made with, and of the others all
/// that it can join as it is, the older before the newer. A mistake in one must not keep the pod from what it needs for its
/// other groups.
pub fn joined<'a>(pod: &Pod, chosen: &[&'a GroupMember], catalog: &Catalog<'_>) -> Joined<'a> {
    let (mut members, mut later): (Vec<&GroupMember>, Vec<&GroupMember>) = chosen
        .iter()
        .partition(|member| belongs(pod, &name(member)));
    later.sort_by_cached_key(|member| age(&member.metadata));
    let mut left_out = Vec::new();
    for member in later {
        let joins = catalog.group_of(member).is_some_and(|group| {
            // The sidecar tells groups apart by their numbers.
            let mut known = members.iter().filter_map(|other| catalog.group_of(other));
            !known.any(|other| other.spec.group_id == group.spec.group_id)
                && can_authenticate(pod, group)
        });
        if joins {
            members.push(member);
        } else {
            left_out.push(member);
        }
    }
    members.sort_by_key(|member| name(member));
    Joined { members, left_out }
}

/// Whether the pod has what it proves itself with to `group`. Certificates come to it; Secrets are mounted when it is made.
fn can_authenticate(pod: &Pod, group: &GetVpnGroup) -> bool {
    if group.spec.authentication.mode == AuthenticationMode::Certificate {
        return true;
    }
    let name = group.metadata.name.as_deref().unwrap_or_default();
    let place = format!("{PRE_SHARED_KEY_DIRECTORY}/{name}");
    containers(pod)
        .filter(|container| container.name == CONTAINER)
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .any(|mount| mount.mount_path == place)
}
