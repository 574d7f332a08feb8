//! Builds the configuration of a pod's member from the watch caches.

use std::borrow::Cow;
use std::cell::{LazyCell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::enrolment::WatchAnswer;
use crds::feed;
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember, MulticastDelivery};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use operator_core::bypass_pods::written_out;
use operator_core::group_member::pods::{MemberPod as MemberState, addresses, has_member_on_node};
use operator_core::injection::{Catalog, Joined, joined};
use operator_core::key_server::{build, ownership};
use operator_core::member_configuration::{
    KeyServer, Membership, PodIdentity, Unready, configuration,
};
use operator_core::migration::pods::{configured_direction, denies_outsiders};
use operator_core::selection::PodLabels;
use operator_core::services::{
    ALL_NETWORKS, Candidate, MemberPod, candidates, cluster_addresses, for_place, left_to_node,
    node_port_flows, ruled_networks,
};
use operator_core::sharing::{GroupKey, requires_node};
use operator_core::{fingerprint, labels, names};

use super::caller::Caller;
use super::changes::{Listeners, Scope};
use super::pod_environment::{around, is_pod, sources_of_node};
use super::{Enrolment, Refused, network_policies};
use crate::cluster_cache::Stores;
use crate::context::Context;
use crate::validation_cache::Judged;
use crate::{group_pods, sharing};

/// The member configuration and the groups of one pod.
#[derive(Debug)]
pub(super) struct PodMember {
    pub(super) configured: WatchAnswer,
    /// The pod's groups that use certificate authentication.
    pub(super) by_certificate: Vec<GetVpnGroup>,
    /// All groups that the pod belongs to.
    pub(super) groups: Vec<feed::Group>,
}

/// Builds the configuration for the calling pod. `current_group_ids` are the groups that its member
/// is configured for now.
pub(super) fn of(
    enrolment: &Enrolment,
    caller: &Caller,
    held: &[u32],
) -> Result<PodMember, Refused> {
    watch(enrolment, caller, held, &mut enrolment.changes.listeners())
}

/// Like [`build_for_pod`], but also adds every scope that the result depends on to `subscription`.
pub(super) fn watch(
    enrolment: &Enrolment,
    caller: &Caller,
    held: &[u32],
    listeners: &mut Listeners,
) -> Result<PodMember, Refused> {
    let context = &enrolment.context;
    let (stores, namespace) = (&context.stores, caller.key.namespace.as_str());
    listeners.add(Scope::Settings(namespace.to_owned()));
    if !stores.knows(namespace) {
        return Err(Refused::not_ready(
            "the operator lacks permission to list objects in this namespace",
        ));
    }
    let pod: &Pod = &caller.pod;
    let judged = context.judgements.within(stores, namespace);
    let catalog = &judged.borrow_dependent().catalog;
    let joined = joined(pod, &memberships(catalog, pod)?, catalog);
    if let Some(member) = joined.left_out.first()
        && (joined.members.is_empty() || holds_another(held, &joined, catalog))
    {
        return Err(Refused::not_ready(match catalog.check(member) {
            Err(conflict) => conflict.to_string(),
            Ok(_) => format!(
                "the pod cannot join through GroupMember `{}` with its current spec; recreate the pod",
                member.name_any()
            ),
        }));
    }
    let groups = joined.members.iter();
    let groups = groups.map(|member| group_and_host(stores, catalog, pod, member));
    let groups = groups.collect::<Result<Vec<_>, _>>()?;
    let mut lists_pods = !caller.follows_feed;
    for (member, (group, _)) in joined.members.iter().zip(&groups) {
        listeners.add(Scope::Settings(GroupKey::of(group).namespace.to_owned()));
        lists_pods |= !member.spec.bypass_pods.is_empty() || copies_multicast(group);
    }
    let namespaces = LazyCell::new(|| -> BTreeSet<String> {
        let of_groups = groups
            .iter()
            .flat_map(|(group, _)| sharing::namespaces(stores, group));
        of_groups.chain([namespace.to_owned()]).collect()
    });
    if lists_pods {
        for name in namespaces.iter() {
            listeners.add(Scope::Namespace(name.clone()));
        }
    }
    // Subscribe to each address that is checked, because the plaintext exception for a node address
    // must end if a member pod acquires that address.
    let shared = RefCell::new(&mut *listeners);
    let is_pod = |address| {
        shared.borrow_mut().add(Scope::Address(address));
        is_pod(stores, address)
    };
    let (mut surroundings, place) = around(context, caller, &is_pod);
    let of_node = |name: &str| sources_of_node(stores, &place, &caller.next_hops, name, &is_pod);
    let whole = (joined.members.iter().zip(&groups))
        .map(|(member, (group, host))| membership(enrolment, member, group, host, &of_node))
        .collect::<Result<Vec<_>, _>>()?;
    surroundings.node_port_flows = node_port_flows(
        pod,
        stores.services.within(namespace).iter().map(AsRef::as_ref),
        &networks(&judged),
        || {
            let others = stores.nodes.all().into_iter().map(|it| it.name_any());
            let nodes = std::iter::once(place.node.clone()).chain(others);
            nodes.flat_map(|it| of_node(&it)).collect()
        },
    );
    let addresses = addresses(pod);
    let mut services = Vec::new();
    if !caller.follows_feed {
        for other in namespaces.iter() {
            let found = (enrolment.changes).services(other, || self::services(context, other));
            if other == namespace {
                services.extend_from_slice(&found);
            } else {
                services.extend(found.iter().map(Candidate::for_other_namespaces));
            }
        }
    }
    let own: Vec<&GroupMember> = whole.iter().map(|it| &*it.member).collect();
    surroundings.network_policies =
        network_policies::of(stores, caller, &own, || &*namespaces, listeners)?;
    let left_to_node = left_to_node(&own, catalog.associations(), &surroundings);
    let translated = for_place(&services, &place, &left_to_node);
    let identity = PodIdentity {
        name: &caller.key.name,
        namespace,
        addresses: &addresses,
    };
    let mut configured = configuration(identity, &whole, &surroundings, &translated)
        .map_err(|unready: Unready| Refused::not_ready(unready.to_string()))?;
    let feed_group = |membership: &Membership<'_>| feed::Group {
        group_id: membership.group.spec.group_id.cast_unsigned(),
        name: GroupKey::of(membership.group).to_string(),
    };
    let groups: Vec<feed::Group> = whole.iter().map(feed_group).collect();
    if caller.follows_feed {
        let settings = feed::Settings {
            groups: groups.clone(),
            namespace: namespace.to_owned(),
            node: place.node,
            zone: place.zone,
            left_to_node,
            addresses,
            is_migrating: own
                .iter()
                .any(|it| it.migration().is_some_and(|it| it.from.is_some())),
            denies_outsiders: own.iter().any(|it| denies_outsiders(it)),
        };
        configured.revision = format!("{}.{}", configured.revision, fingerprint::of(&settings));
        configured.feed = Some(settings);
    }
    let by_certificate = whole
        .iter()
        .map(|membership| membership.group)
        .filter(|group| group.spec.authentication.mode == AuthenticationMode::Certificate)
        .cloned()
        .collect();
    Ok(PodMember {
        configured,
        by_certificate,
        groups,
    })
}

/// Returns the Services in `namespace` whose addresses members may have to translate.
pub(super) fn services(context: &Context, namespace: &str) -> Vec<Candidate> {
    let stores = &context.stores;
    let judged = context.judgements.within(stores, namespace);
    let all = judged.borrow_owner();
    let services = stores.services.within(namespace);
    let slices = stores.slices.within(namespace);
    let services: Vec<&Service> = services.iter().map(AsRef::as_ref).collect();
    let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
    let pods = stores.pods.within(namespace);
    let in_group: Vec<MemberPod<'_>> = pods
        .iter()
        .filter(|pod| labels::role(&pod.metadata) == Some(labels::MEMBER))
        .map(|pod| MemberPod {
            labels: pod.labels(),
            addresses: addresses(pod),
        })
        .collect();
    let members: Vec<&GroupMember> = all.members.iter().map(AsRef::as_ref).collect();
    candidates(&services, &slices, &in_group, &members, &networks(&judged))
}

/// Returns the networks that the rules for a namespace can cover.
fn networks(judged: &Judged) -> Vec<IpNet> {
    let mut networks = ruled_networks(judged.borrow_dependent().catalog.associations());
    let mut groups = judged.borrow_owner().groups.iter();
    if groups.any(|group| group.spec.external_key_servers.is_some()) {
        // The policy of external key servers is unknown and may cover any network.
        networks.extend(ALL_NETWORKS);
    }
    networks
}

/// Returns whether the member is configured for a group that is missing from `joined`, because the
/// group was deleted or changed. A configuration without that group would make the pod send its
/// traffic unencrypted.
fn holds_another(held: &[u32], joined: &Joined<'_>, catalog: &Catalog<'_>) -> bool {
    let known = |number: u32| {
        let mut groups = joined.members.iter().filter_map(|it| catalog.group_of(it));
        groups.any(|group| u32::try_from(group.spec.group_id) == Ok(number))
    };
    held.iter().any(|number| !known(*number))
}

/// Returns the GroupMembers that currently select the pod. Fails if there are none, even if the pod
/// has a sidecar.
fn memberships<'a>(catalog: &Catalog<'a>, pod: &Pod) -> Result<Vec<&'a GroupMember>, Refused> {
    let message = match catalog.members.of_pod(PodLabels::of(&pod.metadata)) {
        Ok(members) if !members.is_empty() => return Ok(members),
        Ok(_) => "no GroupMember in the namespace selects this pod".to_owned(),
        Err(message) => message,
    };
    Err(Refused::forbidden("NotSelected", message))
}

/// Returns the group of `member` and the group that hosts its key servers.
fn group_and_host<'a>(
    stores: &Stores,
    catalog: &Catalog<'a>,
    pod: &Pod,
    member: &GroupMember,
) -> Result<(&'a GetVpnGroup, Arc<GetVpnGroup>), Refused> {
    let group = catalog.check(member);
    let group = group.map_err(|conflict| Refused::not_ready(conflict.to_string()))?;
    let mut key = GroupKey::of(group);
    // The GroupMember may have had another placement when the pod was created.
    if requires_node(group, &pod.namespace().unwrap_or_default()) && !has_member_on_node(pod) {
        return Err(Refused::not_ready(format!(
            "GetVpnGroup `{key}` allows other namespaces only through node agents, and this pod has a sidecar; recreate the pod"
        )));
    }
    if let Some(from) = &group.spec.key_servers_from {
        key.name = &from.group_ref.name;
    }
    let host = sharing::group(stores, key);
    let missing = || Refused::not_ready(format!("GetVpnGroup `{key}` does not exist"));
    Ok((group, host.ok_or_else(missing)?))
}

fn membership<'a>(
    enrolment: &Enrolment,
    member: &'a GroupMember,
    group: &'a GetVpnGroup,
    host: &'a GetVpnGroup,
    of_node: &dyn Fn(&str) -> Vec<IpAddr>,
) -> Result<Membership<'a>, Refused> {
    let stores = &enrolment.context.stores;
    let namespace = GroupKey::of(group).namespace;
    let host_name = host.name_any();
    let key_servers = stores
        .pods
        .within(namespace)
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        .filter(|pod| labels::fit(pod.labels(), &labels::key_servers(&host_name)))
        .filter_map(|pod| {
            let addresses = addresses(pod);
            (!addresses.is_empty()).then_some(KeyServer {
                ordinal: names::ordinal(&host_name, &pod.name_any())?,
                addresses,
            })
        })
        .collect();
    let register = stores
        .services
        .get(namespace, &names::register_service(&host_name))
        .filter(|service| {
            // Ignore a third-party Service with the same name, so that members register only with
            // the group's key servers.
            let uid = host.uid().unwrap_or_default();
            ownership::is_ours(&build::of_group(&host_name, &uid), &service.metadata)
        })
        .map(|service| cluster_addresses(&service))
        .unwrap_or_default();
    let receivers = copies_multicast(group).then(|| taking_part(&enrolment.context, group));
    let direction = configured_direction(group, member);
    let mut member = with_bypass_pods(enrolment, member, group, of_node)?;
    if direction != member.spec.direction {
        member.to_mut().spec.direction = direction;
    }
    Ok(Membership {
        member,
        group,
        host,
        key_servers,
        register,
        receivers: receivers.unwrap_or_default(),
    })
}

/// Returns whether members send a copy of each multicast packet to every other member.
fn copies_multicast(group: &GetVpnGroup) -> bool {
    group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication
}

/// Returns the GroupMember with its `bypassPods` resolved to addresses. Pods in the same group are
/// excluded, because traffic to them is encrypted.
fn with_bypass_pods<'a>(
    enrolment: &Enrolment,
    member: &'a GroupMember,
    group: &GetVpnGroup,
    of_node: &dyn Fn(&str) -> Vec<IpAddr>,
) -> Result<Cow<'a, GroupMember>, Refused> {
    if member.spec.bypass_pods.is_empty() {
        return Ok(Cow::Borrowed(member));
    }
    let context = &enrolment.context;
    let ends = enrolment.bypass_pods.ends(context, member, of_node);
    let mut ends = ends.ok_or_else(|| {
        Refused::not_ready(
            "the pods selected by `bypassPods` have not been listed yet; the member will retry",
        )
    })?;
    let encrypting = taking_part(context, group);
    for ends in &mut ends {
        ends.retain(|address| !encrypting.contains(address));
    }
    Ok(Cow::Owned(written_out(member, &ends)))
}

/// Returns the addresses of the group's member pods that have not terminated.
fn taking_part(context: &Context, group: &GetVpnGroup) -> Vec<IpAddr> {
    let pods = group_pods::all(context, group).into_iter();
    let running = pods.filter(|pod| MemberState::new(pod).is_some());
    running.flat_map(|pod| addresses(&pod)).collect()
}
