//! Says what filters the flows between members. A filter outlasts its field until another one works.

use crds::announcements::AnnouncementStep;
use crds::v1alpha1::{GetVpnGroup, GroupMember, NetworkPolicyMode};

pub fn current_step(group: &GetVpnGroup) -> Option<AnnouncementStep> {
    group.status.as_ref()?.flow_announcements
}

/// Returns whether a GroupMember's pods enforce NetworkPolicies. If announcements are to replace
/// that, they continue until those are in effect.
pub(crate) fn enforces_network_policies(member: &GroupMember, group: Option<&GetVpnGroup>) -> bool {
    let current = member.status.as_ref().and_then(|status| status.network_policies);
    let awaits_announcements = group.is_some_and(|group| {
        // A revert changes both resources, and the operator may see the group's change first.
        let is_under_way = current_step(group).is_some();
        (group.spec.flow_announcements.is_some() || is_under_way) && !enforces_announcements(group)
    });
    member.spec.network_policies == NetworkPolicyMode::Enforce
        || (current == Some(NetworkPolicyMode::Enforce) && awaits_announcements)
}

/// Returns whether the network's own policies decide about the flows between the group's members.
/// That outlasts `spec.flowAnnouncements` for as long as a policy relies on it.
pub fn enforces_announcements(group: &GetVpnGroup) -> bool {
    current_step(group) == Some(AnnouncementStep::Enforced)
}

/// Returns whether the group's members announce their flows, or are about to.
pub(crate) fn announces_flows(group: &GetVpnGroup) -> bool {
    group.spec.flow_announcements.is_some()
        || current_step(group) > Some(AnnouncementStep::Listening)
}
