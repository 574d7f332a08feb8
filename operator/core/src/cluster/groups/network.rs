//! Finds how a group works together with the policies that the network enforces.

use crds::v1alpha1::{
    Action, GetVpnGroup, IpBlockMatching, IpFamily, NetworkPolicyMode, TrafficRule,
};
use ipnet::IpNet;
use kube::ResourceExt;

use super::{list_hosts, list_members, list_pods};
use crate::cluster::index::View;
use crate::cluster::services::networks_matched_by_rules;
use crate::link;
use crate::migration::announcements::{AnnouncementInputs, Member, current_step, is_enforced};
use crate::migration::plugin_policies::NamespacePods;
use crate::objects::list_utils::{join_truncated, sorted_unique};
use crate::pods::network_policies::transport::is_getvpn_policy;
use crate::pods::node_context::pod_networks;
use crate::resources::deletion::admits_pods;
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;
use crate::resources::pod_selection::is_gateway;
use crate::resources::rule_expansion::multicast_destination;
use crate::resources::strictness::{declared_networks, family_of, is_routed};
use crate::workload::Identity;

/// Returns the group's `status.ipBlocks`, or `None` until the operator has scanned the cluster.
pub fn default_ip_blocks(view: &View<'_>, group: &GetVpnGroup) -> Option<IpBlockMatching> {
    let status = group.status.as_ref();
    if let Some(recorded) = status.and_then(|status| status.ip_blocks) {
        return Some(recorded);
    }
    let found = view.plugin_policies()?;
    // An upgrade must not change the result of the operators that took Tetragon for Cilium.
    let is_cilium = if status.is_some_and(|status| status.observed_generation >= 0) {
        found.serves_cilium_group()
    } else {
        found.serves_cilium_endpoints()
    };
    Some(if is_cilium { IpBlockMatching::ExceptPods } else { IpBlockMatching::AllAddresses })
}

/// Returns the group's `status.knownPodFamilies`. A pod's roster may lack the next pod or node, so
/// a family counts only if every pod address is private or in a declared network.
pub(in crate::cluster) fn list_known_pod_families(
    view: &View<'_>,
    group: &GetVpnGroup,
) -> Vec<IpFamily> {
    let declared = declared_networks(group);
    let assigned: Vec<IpNet> = view.nodes().flat_map(pod_networks).collect();
    let pods = view.namespace_names().flat_map(|name| view.peek_pods(name));
    let pods = pods.filter(|pod| pod.holds_addresses());
    let addresses = pods.flat_map(|pod| pod.addresses.iter().copied().map(IpNet::from));
    let all = declared.iter().chain(&assigned);
    let mut families = sorted_unique(all.map(|network| family_of(network.addr())));
    for network in addresses.chain(assigned) {
        if is_routed(network.addr()) && !declared.iter().any(|outer| outer.contains(&network)) {
            families.retain(|family| *family != family_of(network.addr()));
        }
    }
    families
}

/// Returns whether the group encrypts unicast with peers that it knows only by their address.
fn has_address_rules(view: &View<'_>, group: &GetVpnGroup) -> bool {
    let key = GroupKey::from_group(group);
    let associations = view.settings(key.namespace).resources().associations.iter();
    let own = associations.filter(|association| association.spec.group_ref.name == key.name);
    let is_by_address = |rule: &TrafficRule| {
        rule.action == Action::Permit
            && rule.between.is_none()
            && multicast_destination(rule).is_none()
    };
    group.spec.external_key_servers.is_some()
        || own.flat_map(|association| &association.spec.rules).any(is_by_address)
}

/// Returns the networks in which the pods of `namespace` have peers that encrypt and are not pods.
pub(in crate::cluster) fn list_peer_networks(
    view: &View<'_>,
    group: &GetVpnGroup,
    namespace: &str,
) -> Vec<IpNet> {
    let mut networks = Vec::new();
    if has_address_rules(view, group) {
        networks = networks_matched_by_rules(view.settings(namespace));
    }
    let hosts = view.hosts(GroupKey::from_group(group).namespace);
    networks.extend(hosts.flat_map(|(member, _)| host::networks(member)));
    networks.extend(link::list_active(group).flat_map(|link| link::scope(link).remote));
    networks
}

/// Returns whether `network` overlaps with the pods' addresses, or with a range that they come from.
pub(in crate::cluster) fn may_have_pods(
    view: &View<'_>,
    group: &GetVpnGroup,
    network: &IpNet,
) -> bool {
    let mut known = declared_networks(group);
    known.extend(view.nodes().flat_map(pod_networks));
    let mut pods = view.namespace_names().flat_map(|name| view.peek_pods(name));
    crds::link::find_overlap(&known, &[*network]).is_some()
        || pods.any(|pod| {
            pod.holds_addresses() && pod.addresses.iter().any(|own| network.contains(own))
        })
}

/// Returns whether the namespace has a NetworkPolicy that getvpn has not generated.
pub(in crate::cluster) fn has_network_policies(view: &View<'_>, namespace: &str) -> bool {
    !view.network_policies(namespace).into_iter().all(is_getvpn_policy)
}

/// Says which of this cluster's policies rely on announcements that the group's spec no longer
/// asks for, and what would replace them.
pub(in crate::cluster) fn describe_reliance(
    view: &View<'_>,
    group: &GetVpnGroup,
) -> Option<String> {
    if group.spec.flow_announcements.is_some() || !is_enforced(group) {
        return None;
    }
    let key = GroupKey::from_group(group);
    let has_policies =
        |namespace: &str| !view.is_released(namespace) && has_network_policies(view, namespace);
    let mut members = list_members(view, key);
    members.retain(|member| !is_gateway(member) && admits_pods(member));
    let ignoring = members.iter().filter_map(|member| {
        let namespace = member.namespace()?;
        let is_ignoring = member.spec.network_policies != NetworkPolicyMode::Enforce;
        (is_ignoring && has_policies(&namespace))
            .then(|| format!("`{namespace}/{}`", member.name_any()))
    });
    if let Some(names) = join_truncated(ignoring) {
        return Some(format!(
            "nothing else applies the NetworkPolicies of these GroupMembers; set `networkPolicies: Enforce` in {names}"
        ));
    }

    let Some(policies) = view.plugin_policies() else {
        return Some("the operator has not read the network plugin's policies yet".to_owned());
    };
    let pods = list_pods(view, key);
    for namespace in sorted_unique(members.iter().filter_map(|member| member.namespace())) {
        let own = pods.iter().filter(|pod| pod.namespace == namespace);
        let selecting = policies.find_selecting(&NamespacePods {
            name: &namespace,
            labels: view.namespace_labels(&namespace),
            pods: own.map(|pod| &*pod.labels).collect(),
            peer_networks: list_peer_networks(view, group, &namespace),
            may_have_pods: &|network| may_have_pods(view, group, network),
            has_network_policies: has_network_policies(view, &namespace),
        });
        if let Some(bypass) = selecting.without_ignored(&group.spec).describe_bypass(false) {
            return Some(format!(
                "in namespace `{namespace}`, {bypass}; delete them, or list them in `ignorePluginPolicies`"
            ));
        }
    }

    let is_behind = |pod: &&&Identity| {
        let report = view.report(&pod.uid);
        !pod.is_finished
            && !pod.addresses.is_empty()
            && has_policies(&pod.namespace)
            && !report.is_some_and(|report| report.applies_network_policies)
    };
    let behind = pods.iter().filter(is_behind);
    let names = join_truncated(behind.map(|pod| format!("`{}/{}`", pod.namespace, pod.name)))?;
    Some(format!(
        "waiting for {names} to enforce NetworkPolicies; if that lasts, restart the pods that have an older sidecar"
    ))
}

/// Returns `None` if the group has nothing to do with announcements.
pub fn observe_announcements<'a>(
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
            has_other_groups: joined.iter().any(|other| GroupKey::from_member(other) != key),
        }
    };
    let mut members: Vec<_> = running.chain(list_hosts(view, key)).map(describe).collect();
    let mut reliance = describe_reliance(view, group);
    // A linked site counts as its two members that are furthest apart.
    for link in link::list_active(group) {
        let state = view.contact(link).and_then(|contact| contact.state.as_ref());
        // That site's egress policies apply only while the members of this one check.
        if state.is_none_or(|state| state.announces_flows) {
            let site = &link.link.name;
            reliance.get_or_insert(format!("the linked site `{site}` may still rely on them"));
        }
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
        reliance,
    })
}
