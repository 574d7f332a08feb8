//! Builds the configuration of a member.

mod environment;
mod host;
mod membership;
pub(super) mod network_policies;
mod plaintext_limit;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::enrolment::WatchResponse;
use crds::feed::{SubscribedGroup, SubscriptionSettings};
use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember, LinkStatus};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::groups;
use super::index::View;
use super::services::{list_dnat_candidates, networks_matched_by_rules};
use crate::link;
use crate::migration::announcements;
use crate::migration::pods::denies_non_members;
use crate::objects::fingerprint;
use crate::pods::bypass_pods::MAX_NETWORKS_PER_FLOW;
use crate::pods::injection::resolve_memberships;
use crate::pods::member_configuration::{PodIdentity, build_pod_config};
use crate::pods::network_policies::PoliciesTooLarge;
use crate::pods::services::{
    DnatCandidateService, build_node_port_bypass_flows, build_pod_dnat_table, dnat_exempt_addresses,
};
use crate::resources::filtering::enforces_network_policies;
use crate::resources::group_sharing::{GroupKey, requires_node_agent};
use crate::workload::Workload;
pub(super) use environment::find_dns_endpoints;
use environment::{is_pod_address, resolve_pod_environment, source_addresses_of_node};

pub use host::build_for_host;

/// A pod that requests its configuration.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The latest known state of the pod.
    pub pod: Arc<Workload>,
    /// Whether a node agent authenticated for the pod. Unlike the pod's annotation, this cannot
    /// change during a request.
    pub is_via_agent: bool,
    /// The next-hop routers that the pod reported.
    pub next_hops: Vec<IpAddr>,
    /// Whether the pod's sidecar or node agent can enforce NetworkPolicies.
    pub enforces_network_policies: bool,
    /// Whether the pod receives Service updates through the feed.
    pub follows_feed: bool,
    pub supports_pair_keys: bool,
    pub supports_links: bool,
    /// Whether the pod gets the peers of its NetworkPolicies, and its multicast receivers, from the feed.
    pub supports_peer_lists: bool,
}

#[derive(Debug)]
pub struct Configuration {
    pub response: WatchResponse,
    /// The member's groups that use certificate authentication.
    pub certificate_groups: Vec<GetVpnGroup>,
    /// The links that the member takes part in, whether it supports them or not.
    pub links: Vec<LinkStatus>,
    /// All groups that the member belongs to.
    pub groups: Vec<SubscribedGroup>,
    /// If this is set, the configuration allows no traffic between members.
    pub policies_too_large: Option<PoliciesTooLarge>,
    /// The number of peers' addresses in `response`. Only they make it grow with the cluster.
    pub address_count: usize,
}

/// The reason why a member must keep its current configuration for now.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotReady(String);

impl NotReady {
    fn new(message: impl ToString) -> Self {
        Self(message.to_string())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    #[error(transparent)]
    NotReady(#[from] NotReady),
    #[error("{0}")]
    NotSelected(String),
}

impl Caller {
    /// Takes the pod from the index once it has an address there, because its labels determine its
    /// groups and NetworkPolicies.
    pub fn reload(&mut self, view: &View<'_>) {
        if let Some(pod) = view.pod(&self.pod.namespace, &self.pod.name)
            && pod.uid == self.pod.uid
            && pod.pod.is_some()
            && !pod.addresses.is_empty()
        {
            self.pod = Arc::clone(pod);
        }
    }
}

/// `current_group_ids` lists the groups in the pod's existing configuration.
pub fn build_for_pod(
    view: &View<'_>,
    caller: &Caller,
    current_group_ids: &[u32],
) -> Result<Configuration, ConfigurationError> {
    let workload = &*caller.pod;
    let namespace = workload.namespace.as_str();
    let no_member = || ConfigurationError::NotSelected("the pod runs no member".to_owned());
    let pod = workload.pod.as_deref().ok_or_else(no_member)?;
    let joined = select_groups(view, caller, pod, current_group_ids)?;
    let keys: Vec<_> = joined.iter().map(|(_, group)| GroupKey::from_group(group)).collect();

    let (mut environment, location) = resolve_pod_environment(view, pod, &caller.next_hops);
    let node_addresses =
        |name: &str| source_addresses_of_node(view, &location, &caller.next_hops, name);
    let mut resolved = joined
        .iter()
        .map(|(member, group)| {
            membership::resolve(view, member, group, caller.supports_peer_lists, &node_addresses)
        })
        .collect::<Result<Vec<_>, _>>()?;
    for membership in resolved.iter_mut().filter(|_| caller.supports_links) {
        membership.links.extend(link::list_active(membership.group));
    }
    let links = joined.iter().flat_map(|(_, group)| link::list_active(group));
    let links: Vec<_> = links.cloned().collect();
    let members: Vec<_> = resolved.iter().map(|membership| &*membership.member).collect();

    let settings = view.settings(namespace);
    let networks = networks_matched_by_rules(settings);
    let plaintext_limit = plaintext_limit::build(view, &joined).map_err(NotReady::new)?;
    // Rules without a CIDR match only members, which neither DNS pods nor nodes are.
    if !networks.is_empty() || plaintext_limit.is_some() {
        environment.dns_endpoints =
            find_dns_endpoints(view, |address| environment.dns_servers.contains(address))
                .into_iter()
                .filter(|(address, _)| {
                    let is_matched = networks.iter().any(|network| network.contains(address));
                    (is_matched || plaintext_limit.is_some()) && !is_pod_address(view, *address)
                })
                .take(MAX_NETWORKS_PER_FLOW)
                .collect();
    }
    environment.node_port_flows =
        build_node_port_bypass_flows(pod, view.services(namespace), &networks, || {
            let nodes = std::iter::once(location.node.clone())
                .chain(view.nodes().map(ResourceExt::name_any));
            nodes.flat_map(|name| node_addresses(&name)).collect()
        });

    let mut policies_too_large = None;
    let mut address_count =
        resolved.iter().flat_map(|membership| &membership.receivers).map(Vec::len).sum();
    if caller.enforces_network_policies
        && joined.iter().any(|(member, group)| enforces_network_policies(member, Some(group)))
    {
        let has_hosts = || {
            !networks.is_empty()
                || !links.is_empty()
                || keys.iter().any(|key| !groups::list_hosts(view, *key).is_empty())
        };
        let mut policies = network_policies::build_policies(view, workload, &keys, has_hosts)?
            .and_then(|policies| {
                if caller.supports_peer_lists {
                    Ok(policies.rules)
                } else {
                    network_policies::resolve_addresses(view, policies, &keys)
                }
            })
            .unwrap_or_else(|error| {
                policies_too_large = Some(error);
                NetworkPolicies { ingress: Some(Vec::new()), egress: Some(Vec::new()) }
            });
        if !(caller.supports_pair_keys
            && keys.iter().any(|key| groups::requests_pair_keys(view, *key)))
        {
            policies.rules_mut().for_each(|rule| rule.owners.clear());
        }
        let sizes = policies
            .rules()
            .map(|rule| rule.networks.len() + rule.except.len() + rule.owners.len());
        address_count += sizes.sum::<usize>();
        environment.network_policies = Some(policies);
    }

    let services =
        if caller.follows_feed { Vec::new() } else { list_services(view, namespace, &keys) };
    let left_to_node =
        dnat_exempt_addresses(&members, settings.catalog().associations(), &environment);
    let translated = build_pod_dnat_table(&services, &location, &left_to_node);
    let identity = PodIdentity { name: &workload.name, namespace, addresses: &workload.addresses };
    let mut response =
        build_pod_config(identity, &resolved, &environment, &translated).map_err(NotReady::new)?;
    let groups: Vec<_> = joined
        .iter()
        .map(|(_, group)| SubscribedGroup {
            group_id: group.spec.group_id.cast_unsigned(),
            name: GroupKey::from_group(group).to_string(),
        })
        .collect();
    if caller.follows_feed {
        let settings = SubscriptionSettings {
            groups: groups.clone(),
            namespace: namespace.to_owned(),
            node: location.node,
            zone: location.zone,
            left_to_node,
            addresses: workload.addresses.clone(),
            is_migrating: members
                .iter()
                .any(|member| member.migration().is_some_and(|status| status.from.is_some())),
            denies_outsiders: joined
                .iter()
                .any(|(member, group)| denies_non_members(group, member)),
            plaintext_limit,
            host: None,
            announcements: joined
                .iter()
                .filter_map(|(_, group)| announcements::build_settings(group))
                .max_by_key(|settings| settings.step),
        };
        add_feed_settings(&mut response, settings);
    }
    let certificate_groups = joined
        .iter()
        .map(|(_, group)| *group)
        .filter(|group| group.spec.authentication.mode == AuthenticationMode::Certificate);
    Ok(Configuration {
        response,
        certificate_groups: certificate_groups.cloned().collect(),
        links,
        groups,
        policies_too_large,
        address_count,
    })
}

/// Returns the pod's GroupMembers, each with its group. Fails if the result lacks one of the pod's
/// current groups, because the pod would send that group's traffic unencrypted.
fn select_groups<'a>(
    view: &View<'a>,
    caller: &'a Caller,
    pod: &Pod,
    current_group_ids: &[u32],
) -> Result<Vec<(&'a GroupMember, &'a GetVpnGroup)>, ConfigurationError> {
    let namespace = &caller.pod.namespace;
    let not_ready = |message: String| Err(NotReady(message).into());
    if !view.is_listed(namespace) {
        return not_ready(
            "the operator lacks permission to list objects in the pod's namespace".to_owned(),
        );
    }
    let settings = view.settings(namespace);
    let catalog = settings.catalog();
    let admissions = settings.admissions(namespace);
    let members = admissions.configuring_members(pod);
    if members.is_empty() {
        let problem = catalog.members.members_for_pod(caller.pod.pod_labels()).err();
        let none = || "no GroupMember in the namespace selects this pod".to_owned();
        return Err(ConfigurationError::NotSelected(problem.unwrap_or_else(none)));
    }
    let joined = resolve_memberships(pod, &members, catalog);
    let is_joined = |id: &u32| {
        let mut groups =
            joined.members.iter().filter_map(|member| catalog.find_referenced_group(member));
        groups.any(|group| u32::try_from(group.spec.group_id) == Ok(*id))
    };
    if let Some(member) = joined.skipped.first()
        && (joined.members.is_empty() || !current_group_ids.iter().all(is_joined))
    {
        return not_ready(match catalog.resolve_group(member) {
            Err(conflict) => conflict.to_string(),
            Ok(_) => format!(
                "the pod cannot join through GroupMember `{}` with its current spec; recreate the pod",
                member.name_any()
            ),
        });
    }
    let mut groups = Vec::new();
    for member in joined.members {
        let group = catalog.resolve_group(member).map_err(NotReady::new)?;
        if requires_node_agent(group, namespace) && !caller.is_via_agent {
            return not_ready(format!(
                "GetVpnGroup `{}` requires pods in other namespaces to use a node agent, but this pod has a sidecar; recreate the pod",
                GroupKey::from_group(group)
            ));
        }
        groups.push((member, group));
    }
    // The pod's peers in a withdrawn group still encrypt, so the pod must keep that group's rules.
    for (group, admission) in admissions.for_pod(pod).withdrawn {
        if current_group_ids.contains(&group.spec.group_id.cast_unsigned()) {
            return not_ready(format!(
                "the pod joined GetVpnGroup `{}` through GroupMember `{}`, which was deleted; restore it, or recreate the pod",
                GroupKey::from_group(group),
                admission.group_member
            ));
        }
    }
    Ok(groups)
}

/// Returns the Services for a member of an early release, which has no feed.
fn list_services(
    view: &View<'_>,
    namespace: &str,
    groups: &[GroupKey<'_>],
) -> Vec<DnatCandidateService> {
    let others = groups.iter().flat_map(|key| groups::list_namespaces(view, *key));
    let mut services = Vec::new();
    for name in others.chain([namespace.to_owned()]).collect::<BTreeSet<_>>() {
        let found = list_dnat_candidates(view, &name);
        if name == namespace {
            services.extend_from_slice(&found)
        } else {
            services.extend(found.iter().map(DnatCandidateService::without_external_ips))
        }
    }
    services
}

fn add_feed_settings(response: &mut WatchResponse, settings: SubscriptionSettings) {
    response.revision = format!("{}.{}", response.revision, fingerprint::hash_hex(&settings));
    response.feed = Some(settings);
}
