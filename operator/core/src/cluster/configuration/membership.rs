//! Finds the key servers, exceptions and multicast receivers of one GroupMember.

use std::borrow::Cow;
use std::net::IpAddr;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MulticastDelivery, PodFlow};
use kube::ResourceExt;

use super::NotReady;
use crate::cluster::groups;
use crate::cluster::index::{Selection, View};
use crate::key_server::{build, ownership};
use crate::migration::pods::direction_for_pod_config;
use crate::objects::{labels, names};
use crate::pods::bypass_pods::{convert_bypass_pods_to_cidrs, selects_namespace, selects_pod};
use crate::pods::member_configuration::{KeyServerPod, Membership};
use crate::pods::services::cluster_ips_of_service;
use crate::resources::group_sharing::{GroupKey, key_server_owner_group_name};
use crate::workload::Identity;

/// `node_addresses` returns the addresses from which a node sends to the member.
pub(super) fn resolve<'a>(
    view: &View<'a>,
    member: &'a GroupMember,
    group: &'a GetVpnGroup,
    replicates_to_roster: bool,
    node_addresses: &dyn Fn(&str) -> Vec<IpAddr>,
) -> Result<Membership<'a>, NotReady> {
    let key = GroupKey::from_group(group);
    let name = &key_server_owner_group_name(group);
    let owner = GroupKey { name, ..key };
    let host = view
        .group(owner)
        .ok_or_else(|| NotReady::new(format!("GetVpnGroup `{owner}` does not exist")))?;
    let selector = labels::for_key_server_pods(owner.name);
    let key_servers = view
        .identities(Selection::Role(key.namespace, labels::ROLE_KEY_SERVER))
        .into_iter()
        .filter(|pod| {
            !pod.is_terminating
                && !pod.addresses.is_empty()
                && labels::contains_all(&pod.labels, &selector)
        })
        .filter_map(|pod| {
            Some(KeyServerPod {
                ordinal: names::parse_pod_ordinal(owner.name, &pod.name)?,
                addresses: pod.addresses.clone(),
            })
        });
    // An unrelated Service with the same name might not lead to the group's key servers.
    let expected = build::build_common_metadata(owner.name, &host.uid().unwrap_or_default());
    let service = view
        .service(key.namespace, &names::registration_service_name(owner.name))
        .filter(|(service, _)| ownership::is_owned_by_operator(&expected, &service.metadata));

    let direction = direction_for_pod_config(group, member);
    let mut member = resolve_bypass_pods(view, member, node_addresses);
    if direction != member.spec.direction {
        member.to_mut().spec.direction = direction;
    }
    Ok(Membership {
        member,
        group,
        host,
        links: Vec::new(),
        key_servers: key_servers.collect(),
        service_addresses: service
            .map_or_else(Vec::new, |(service, _)| cluster_ips_of_service(service)),
        receivers: match group.spec.multicast_delivery {
            MulticastDelivery::HeadEndReplication if !replicates_to_roster => {
                Some(member_addresses(view, key))
            }
            _ => None,
        },
    })
}

/// Replaces the `bypassPods` selectors by addresses. Pods in the same group are never exempt.
fn resolve_bypass_pods<'a>(
    view: &View<'_>,
    member: &'a GroupMember,
    node_addresses: &dyn Fn(&str) -> Vec<IpAddr>,
) -> Cow<'a, GroupMember> {
    if member.spec.bypass_pods.is_empty() {
        return Cow::Borrowed(member);
    }
    let group = GroupKey::from_member(member);
    let list_addresses = |flow: &PodFlow| {
        let mut addresses = Vec::new();
        for pod in list_selected_pods(view, member, flow) {
            addresses.extend(&pod.addresses);
            let node = pod.node.as_deref().filter(|_| pod.uses_host_network);
            addresses.extend(node.into_iter().flat_map(node_addresses));
        }
        addresses.retain(|address| !groups::has_active_address(view, group, *address));
        addresses
    };
    let peers: Vec<_> = member.spec.bypass_pods.iter().map(list_addresses).collect();
    Cow::Owned(convert_bypass_pods_to_cidrs(member, &peers))
}

/// Returns the namespaces in which an entry of `bypassPods` selects pods.
pub(super) fn list_selected_namespaces<'a>(
    view: &View<'a>,
    member: &GroupMember,
    flow: &PodFlow,
) -> Vec<&'a str> {
    let own = member.namespace().unwrap_or_default();
    let mut namespaces = view.watched_namespaces();
    namespaces.retain(|name, labels| selects_namespace(flow, &own, name, labels));
    namespaces.into_keys().collect()
}

pub(super) fn list_selected_pods<'a>(
    view: &View<'a>,
    member: &GroupMember,
    flow: &PodFlow,
) -> Vec<&'a Identity> {
    let mut pods = Vec::new();
    for name in list_selected_namespaces(view, member, flow) {
        // Other pods of the namespace then cause no new configuration to be built.
        let label = flow.pod_selector.iter().flat_map(|selector| &selector.match_labels).next();
        pods.extend(view.identities(match label {
            Some((key, value)) => Selection::Label(name, key, value),
            None => Selection::Namespace(name),
        }));
    }
    pods.retain(|pod| !pod.is_finished && selects_pod(flow, &pod.labels));
    pods
}

/// Returns the addresses of the group's hosts, and of its pods that have not terminated.
fn member_addresses(view: &View<'_>, group: GroupKey<'_>) -> Vec<IpAddr> {
    let pods = groups::list_pods(view, group).into_iter().filter(|pod| pod.is_active());
    let all = pods.chain(groups::list_hosts(view, group));
    all.flat_map(|member| member.addresses.iter().copied()).collect()
}
