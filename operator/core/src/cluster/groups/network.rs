//! Finds how a group works together with the policies that the network enforces.

use crds::v1alpha1::{Action, GetVpnGroup, IpBlockMatching, TrafficRule};

use super::{list_hosts, list_pods};
use crate::cluster::index::View;
use crate::link;
use crate::migration::announcements::{AnnouncementInputs, Member, current_step};
use crate::resources::group_sharing::GroupKey;
use crate::resources::rule_expansion::multicast_destination;
use crate::workload::Identity;

/// Returns the group's `status.ipBlocks`, or `None` until the operator has scanned the cluster.
pub fn default_ip_blocks(view: &View<'_>, group: &GetVpnGroup) -> Option<IpBlockMatching> {
    let status = group.status.as_ref();
    if let Some(recorded) = status.and_then(|status| status.ip_blocks) {
        return Some(recorded);
    }
    let found = view.plugin_policies()?;
    // An upgrade must not change the result of the operators that took Tetragon for Cilium.
    let is_cilium = match status.is_some_and(|status| status.observed_generation >= 0) {
        true => found.serves_cilium_group(),
        false => found.serves_cilium_endpoints(),
    };
    Some(match is_cilium {
        true => IpBlockMatching::ExceptPods,
        false => IpBlockMatching::AllAddresses,
    })
}

/// Returns whether the group encrypts unicast with peers that it knows only by their address.
pub fn has_address_rules(view: &View<'_>, group: &GetVpnGroup) -> bool {
    let key = GroupKey::from_group(group);
    let associations = view.settings(key.namespace).resources().associations.iter();
    let own = associations.filter(|association| association.spec.group_ref.name == key.name);
    let is_by_address = |rule: &TrafficRule| {
        rule.action == Action::Permit
            && rule.between.is_none()
            && multicast_destination(rule).is_none()
    };
    group.spec.external_key_servers.is_some()
        || (own.flat_map(|association| &association.spec.rules)).any(is_by_address)
}

/// Returns `None` if the group has nothing to do with announcements.
pub(super) fn observe_announcements<'a>(
    view: &View<'a>,
    group: &'a GetVpnGroup,
) -> Option<AnnouncementInputs<'a>> {
    if group.spec.flow_announcements.is_none() && current_step(group).is_none() {
        return None;
    }
    let key = GroupKey::from_group(group);
    let pods = list_pods(view, key).into_iter();
    let running = pods.filter(|pod| !pod.is_finished && !pod.addresses.is_empty());
    let describe = |member: &Identity| {
        let joined = member.group_members(&view.settings(&member.namespace).catalog().members);
        Member {
            name: format!("{}/{}", member.namespace, member.name),
            step: view.report(&member.uid).map(|report| report.announcements),
            has_other_groups: (joined.iter()).any(|other| GroupKey::from_member(other) != key),
        }
    };
    let mut members = Vec::from_iter(running.chain(list_hosts(view, key)).map(describe));
    // A linked site counts as its two members that are furthest apart.
    for link in link::list_active(group) {
        let state = view
            .contact(link)
            .and_then(|contact| contact.state.as_ref());
        let steps = [
            state.map(|state| state.progress.min_announcements),
            state.map(|state| state.progress.max_announcements),
        ];
        members.extend(steps.map(|step| Member {
            name: format!("site {}", link.link.name),
            step,
            has_other_groups: false,
        }));
    }
    Some(AnnouncementInputs {
        group,
        members,
        has_address_rules: has_address_rules(view, group),
    })
}
