//! Builds a pod's member configuration from the watch caches.

use std::borrow::Cow;
use std::cell::{LazyCell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::enrolment::WatchResponse;
use crds::feed;
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember, MulticastDelivery};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::key_server::{build, ownership};
use operator_core::migration::pods::{denies_non_members, direction_for_pod_config};
use operator_core::objects::{fingerprint, labels, names};
use operator_core::pods::admissions::NamespaceAdmissions;
use operator_core::pods::bypass_pods::{MAX_NETWORKS_PER_FLOW, convert_bypass_pods_to_cidrs};
use operator_core::pods::injection::{PodMemberships, ResourceIndex, resolve_memberships};
use operator_core::pods::member_configuration::{
    ConfigNotReadyError, KeyServerPod, Membership, PodIdentity, build_pod_config,
};
use operator_core::pods::services::{
    DnatCandidateService, build_node_port_bypass_flows, build_pod_dnat_table,
    cluster_ips_of_service, dnat_exempt_addresses,
};
use operator_core::resources::group_member::pods::{MemberPod as MemberState, pod_ip_addresses};
use operator_core::resources::group_sharing::{GroupKey, requires_node_agent};
use operator_core::resources::host;
use operator_core::resources::pod_selection::PodLabels;

use super::caller::AuthenticatedPod;
use super::change_notifier::{ChangeScope, ChangeSubscription};
use super::pod_environment::{
    DNS_NAMESPACES, find_dns_endpoints, is_pod_address, resolve_pod_environment,
    source_addresses_of_node,
};
use super::{EnrolmentError, EnrolmentState, network_policies};
use crate::cache::cluster_cache::ClusterCache;
use crate::cache::sharing;
use crate::context::Context;
use crate::feed::services::{list_dnat_service_candidates, networks_matched_by_rules};
use crate::group_pods;
use crate::pair_keys;

/// The member configuration and the groups of one pod.
#[derive(Debug)]
pub(super) struct PodConfiguration {
    pub(super) response: WatchResponse,
    /// The pod's groups that use certificate authentication.
    pub(super) certificate_groups: Vec<GetVpnGroup>,
    /// All groups that the pod belongs to.
    pub(super) groups: Vec<feed::SubscribedGroup>,
}

/// Builds the configuration for the calling pod. `current_group_ids` lists the groups in the pod's
/// existing configuration.
pub(super) fn build_for_pod(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedPod,
    current_group_ids: &[u32],
) -> Result<PodConfiguration, EnrolmentError> {
    build_config_and_subscribe(
        enrolment,
        caller,
        current_group_ids,
        &mut enrolment.changes.new_subscription(),
    )
}

/// Builds the configuration like [`build_for_pod`], and subscribes to changes in every object that
/// it reads.
pub(super) fn build_config_and_subscribe(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedPod,
    current_group_ids: &[u32],
    subscription: &mut ChangeSubscription,
) -> Result<PodConfiguration, EnrolmentError> {
    let context = &enrolment.context;
    let (cache, namespace) = (&context.cache, caller.key.namespace.as_str());
    subscription.subscribe(ChangeScope::Settings(namespace.to_owned()));
    if !cache.is_namespace_synced(namespace) {
        return Err(EnrolmentError::service_unavailable(
            "the operator lacks permission to list objects in the pod's namespace",
        ));
    }
    let pod: &Pod = &caller.pod;
    let validated = context.validations.for_namespace(cache, namespace);
    let catalog = &validated.borrow_dependent().catalog;
    let all_groups = cache.groups.all();
    let admissions =
        NamespaceAdmissions::new(namespace, catalog, all_groups.iter().map(AsRef::as_ref));
    let members = admissions.configuring_members(pod);
    if members.is_empty() {
        return Err(not_selected_error(catalog, pod));
    }
    let joined = resolve_memberships(pod, &members, catalog);
    if let Some(member) = joined.skipped.first()
        && (joined.members.is_empty()
            || would_remove_pod_from_group(current_group_ids, &joined, catalog))
    {
        return Err(EnrolmentError::service_unavailable(
            match catalog.resolve_group(member) {
                Err(conflict) => conflict.to_string(),
                Ok(_) => format!(
                    "the pod cannot join through GroupMember `{}` with its current spec; recreate the pod",
                    member.name_any()
                ),
            },
        ));
    }
    let groups = joined.members.iter();
    let groups =
        groups.map(|member| resolve_group_and_key_server_owner(cache, catalog, caller, member));
    let groups = groups.collect::<Result<Vec<_>, _>>()?;
    // The pod's peers in a withdrawn group still encrypt, so the pod must keep that group's rules.
    for (group, admission) in admissions.for_pod(pod).withdrawn {
        if current_group_ids.contains(&group.spec.group_id.cast_unsigned()) {
            return Err(EnrolmentError::service_unavailable(format!(
                "the pod joined GetVpnGroup `{}` through GroupMember `{}`, which was deleted; restore it, or recreate the pod",
                GroupKey::from_group(group),
                admission.group_member
            )));
        }
    }
    let mut depends_on_pods = !caller.follows_feed;
    for (member, (group, _)) in joined.members.iter().zip(&groups) {
        subscription.subscribe(ChangeScope::Settings(
            GroupKey::from_group(group).namespace.to_owned(),
        ));
        depends_on_pods |= !member.spec.bypass_pods.is_empty() || replicates_multicast(group);
    }
    let namespaces = LazyCell::new(|| -> BTreeSet<String> {
        let group_namespaces = groups
            .iter()
            .flat_map(|(group, _)| sharing::group_namespaces(cache, group));
        group_namespaces.chain([namespace.to_owned()]).collect()
    });
    if depends_on_pods {
        for name in namespaces.iter() {
            subscription.subscribe(ChangeScope::Namespace(name.clone()));
        }
    }
    // The configuration may exempt node addresses from encryption. If such an address is later
    // assigned to a member pod, the exemption must be removed. Watch each address, so that the
    // configuration is rebuilt in that case.
    let shared = RefCell::new(&mut *subscription);
    let is_pod_ip = |address| {
        shared.borrow_mut().subscribe(ChangeScope::Address(address));
        is_pod_address(cache, address)
    };
    let (mut environment, location) = resolve_pod_environment(context, caller, &is_pod_ip);
    let node_addresses = |name: &str| {
        source_addresses_of_node(cache, &location, &caller.next_hops, name, &is_pod_ip)
    };
    let resolved = (joined.members.iter().zip(&groups))
        .map(|(member, (group, host))| {
            resolve_group_membership(enrolment, member, group, host, &node_addresses)
        })
        .collect::<Result<Vec<_>, _>>()?;
    let networks = networks_matched_by_rules(&validated);
    // Look up the DNS pods only if an encryption rule selects traffic by CIDR. All other rules
    // match only group members, and DNS pods are not members.
    if !networks.is_empty() {
        for name in DNS_NAMESPACES {
            shared
                .borrow_mut()
                .subscribe(ChangeScope::Namespace(name.to_owned()));
        }
        let endpoints = find_dns_endpoints(cache, &environment.dns_servers).into_iter();
        environment.dns_endpoints = endpoints
            .filter(|(address, _)| {
                networks.iter().any(|it| it.contains(address)) && !is_pod_ip(*address)
            })
            .take(MAX_NETWORKS_PER_FLOW)
            .collect();
    }
    environment.node_port_flows = build_node_port_bypass_flows(
        pod,
        cache
            .services
            .in_namespace(namespace)
            .iter()
            .map(AsRef::as_ref),
        &networks,
        || {
            let others = cache.nodes.all().into_iter().map(|it| it.name_any());
            let nodes = std::iter::once(location.node.clone()).chain(others);
            nodes.flat_map(|it| node_addresses(&it)).collect()
        },
    );
    let addresses = pod_ip_addresses(pod);
    let mut services = Vec::new();
    if !caller.follows_feed {
        for other in namespaces.iter() {
            let found = (enrolment.changes)
                .cached_services(other, || self::list_dnat_service_candidates(context, other));
            if other == namespace {
                services.extend_from_slice(&found);
            } else {
                services.extend(found.iter().map(DnatCandidateService::without_external_ips));
            }
        }
    }
    let group_members: Vec<&GroupMember> = resolved.iter().map(|it| &*it.member).collect();
    environment.network_policies = network_policies::resolve_policies_for_pod(
        enrolment,
        caller,
        &group_members,
        !networks.is_empty()
            || groups
                .iter()
                .any(|it| !sharing::list_hosts(cache, it.0).is_empty()),
        || &*namespaces,
        subscription,
    )?;
    let has_pair_keys =
        |it: &&GroupMember| pair_keys::are_requested(context, GroupKey::from_member(it));
    if let Some(policies) = &mut environment.network_policies
        && !(caller.supports_pair_keys && group_members.iter().any(has_pair_keys))
    {
        policies.rules_mut().for_each(|it| it.owners.clear());
    }
    let left_to_node = dnat_exempt_addresses(&group_members, catalog.associations(), &environment);
    let translated = build_pod_dnat_table(&services, &location, &left_to_node);
    let identity = PodIdentity {
        name: &caller.key.name,
        namespace,
        addresses: &addresses,
    };
    let mut response = build_pod_config(identity, &resolved, &environment, &translated).map_err(
        |unready: ConfigNotReadyError| EnrolmentError::service_unavailable(unready.to_string()),
    )?;
    let feed_group = |membership: &Membership<'_>| feed::SubscribedGroup {
        group_id: membership.group.spec.group_id.cast_unsigned(),
        name: GroupKey::from_group(membership.group).to_string(),
    };
    let groups: Vec<feed::SubscribedGroup> = resolved.iter().map(feed_group).collect();
    if caller.follows_feed {
        let settings = feed::SubscriptionSettings {
            groups: groups.clone(),
            namespace: namespace.to_owned(),
            node: location.node,
            zone: location.zone,
            left_to_node,
            addresses,
            is_migrating: group_members
                .iter()
                .any(|it| it.migration().is_some_and(|it| it.from.is_some())),
            denies_outsiders: group_members.iter().any(|it| denies_non_members(it)),
            host: None,
        };
        add_feed_settings(&mut response, settings);
    }
    let certificate_groups = resolved
        .iter()
        .map(|membership| membership.group)
        .filter(|group| group.spec.authentication.mode == AuthenticationMode::Certificate)
        .cloned()
        .collect();
    Ok(PodConfiguration {
        response,
        certificate_groups,
        groups,
    })
}

pub(super) fn add_feed_settings(
    response: &mut WatchResponse,
    settings: feed::SubscriptionSettings,
) {
    response.revision = format!("{}.{}", response.revision, fingerprint::hash_hex(&settings));
    response.feed = Some(settings);
}

/// Returns whether the new configuration would omit one of the pod's current groups.
///
/// This happens when a group is deleted or changed. The pod would then send that group's traffic
/// unencrypted.
fn would_remove_pod_from_group(
    current_group_ids: &[u32],
    joined: &PodMemberships<'_>,
    catalog: &ResourceIndex<'_>,
) -> bool {
    let is_joined = |group_id: u32| {
        let mut groups = joined
            .members
            .iter()
            .filter_map(|it| catalog.find_referenced_group(it));
        groups.any(|group| u32::try_from(group.spec.group_id) == Ok(group_id))
    };
    current_group_ids
        .iter()
        .any(|group_id| !is_joined(*group_id))
}

fn not_selected_error(catalog: &ResourceIndex<'_>, pod: &Pod) -> EnrolmentError {
    let selected = catalog
        .members
        .members_for_pod(PodLabels::from_metadata(&pod.metadata));
    let message = selected
        .err()
        .unwrap_or_else(|| "no GroupMember in the namespace selects this pod".to_owned());
    EnrolmentError::forbidden("NotSelected", message)
}

/// Returns two groups: the GroupMember's own group, and the group that provides the key servers
/// (`keyServersFrom`). They can be the same.
fn resolve_group_and_key_server_owner<'a>(
    cache: &ClusterCache,
    catalog: &ResourceIndex<'a>,
    caller: &AuthenticatedPod,
    member: &GroupMember,
) -> Result<(&'a GetVpnGroup, Arc<GetVpnGroup>), EnrolmentError> {
    let group = catalog.resolve_group(member);
    let group =
        group.map_err(|conflict| EnrolmentError::service_unavailable(conflict.to_string()))?;
    let key = GroupKey::from_group(group);
    if requires_node_agent(group, &caller.key.namespace) && !caller.is_via_agent {
        return Err(EnrolmentError::service_unavailable(format!(
            "GetVpnGroup `{key}` requires pods in other namespaces to use a node agent, but this pod has a sidecar; recreate the pod"
        )));
    }
    Ok((group, find_key_server_owner(cache, group)?))
}

pub(super) fn find_key_server_owner(
    cache: &ClusterCache,
    group: &GetVpnGroup,
) -> Result<Arc<GetVpnGroup>, EnrolmentError> {
    let mut key = GroupKey::from_group(group);
    if let Some(from) = &group.spec.key_servers_from {
        key.name = &from.group_ref.name;
    }
    let host = sharing::find_group(cache, key);
    let missing =
        || EnrolmentError::service_unavailable(format!("GetVpnGroup `{key}` does not exist"));
    host.ok_or_else(missing)
}

pub(super) fn resolve_group_membership<'a>(
    enrolment: &EnrolmentState,
    member: &'a GroupMember,
    group: &'a GetVpnGroup,
    host: &'a GetVpnGroup,
    node_addresses: &dyn Fn(&str) -> Vec<IpAddr>,
) -> Result<Membership<'a>, EnrolmentError> {
    let cache = &enrolment.context.cache;
    let namespace = GroupKey::from_group(group).namespace;
    let host_name = host.name_any();
    let selector = labels::for_key_server_pods(&host_name);
    let key_servers = cache
        .pods
        .in_namespace(namespace)
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        .filter(|pod| labels::contains_all(pod.labels(), &selector))
        .filter_map(|pod| {
            let addresses = pod_ip_addresses(pod);
            (!addresses.is_empty()).then_some(KeyServerPod {
                ordinal: names::parse_pod_ordinal(&host_name, &pod.name_any())?,
                addresses,
            })
        })
        .collect();
    let register = cache
        .services
        .get(namespace, &names::registration_service_name(&host_name))
        .filter(|service| {
            // Use the registration Service only if the operator created it. An unrelated Service
            // with the same name might not lead to the group's key servers.
            let uid = host.uid().unwrap_or_default();
            ownership::is_owned_by_operator(
                &build::build_common_metadata(&host_name, &uid),
                &service.metadata,
            )
        })
        .map(|service| cluster_ips_of_service(&service))
        .unwrap_or_default();
    let receivers =
        replicates_multicast(group).then(|| member_addresses(&enrolment.context, group));
    let direction = direction_for_pod_config(group, member);
    let mut member = resolve_bypass_pods(enrolment, member, group, node_addresses)?;
    if direction != member.spec.direction {
        member.to_mut().spec.direction = direction;
    }
    Ok(Membership {
        member,
        group,
        host,
        key_servers,
        service_addresses: register,
        receivers: receivers.unwrap_or_default(),
    })
}

/// Returns whether members send a copy of each multicast packet to every other member.
pub(super) fn replicates_multicast(group: &GetVpnGroup) -> bool {
    group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication
}

/// Returns the GroupMember with its `bypassPods` selectors (pods exempt from encryption) resolved
/// to IP addresses. Pods in the same group are never exempt.
fn resolve_bypass_pods<'a>(
    enrolment: &EnrolmentState,
    member: &'a GroupMember,
    group: &GetVpnGroup,
    node_addresses: &dyn Fn(&str) -> Vec<IpAddr>,
) -> Result<Cow<'a, GroupMember>, EnrolmentError> {
    if member.spec.bypass_pods.is_empty() {
        return Ok(Cow::Borrowed(member));
    }
    let context = &enrolment.context;
    let peer_addresses =
        enrolment
            .bypass_pods
            .resolve_pod_addresses(context, member, node_addresses);
    let mut peer_addresses = peer_addresses.ok_or_else(|| {
        EnrolmentError::service_unavailable(
            "the operator is still loading the pods selected by `bypassPods`; the member will retry",
        )
    })?;
    let member_ips = member_addresses(context, group);
    for peer_addresses in &mut peer_addresses {
        peer_addresses.retain(|address| !member_ips.contains(address));
    }
    Ok(Cow::Owned(convert_bypass_pods_to_cidrs(
        member,
        &peer_addresses,
    )))
}

/// Returns the addresses of the group's hosts, and of its pods that have not terminated.
fn member_addresses(context: &Context, group: &GetVpnGroup) -> Vec<IpAddr> {
    let pods = group_pods::list_group_pods(context, group).into_iter();
    let running = pods.filter(|pod| MemberState::new(pod).is_some());
    let hosts = sharing::list_hosts(&context.cache, group)
        .into_iter()
        .flat_map(|it| host::addresses(&it));
    running
        .flat_map(|pod| pod_ip_addresses(&pod))
        .chain(hosts)
        .collect()
}
