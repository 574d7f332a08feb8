//! Builds the limit on a pod's outgoing plaintext.

use crds::member_config::{FlowEntry, Ports, Protocol};
use crds::plaintext::{OutgoingPlaintext, PlaintextLimit};
use crds::v1alpha1::{GetVpnGroup, GroupMember, PodFlow};
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use super::membership::{list_selected_namespaces, list_selected_pods};
use crate::cluster::index::{Selection, View};
use crate::migration::pods::{enforced_outgoing_plaintext, target_outgoing_plaintext};
use crate::objects::labels;
use crate::pods::bypass_pods::{MAX_NETWORKS_PER_FLOW, selects_pod, to_address_flows};
use crate::pods::services::{cluster_ips_of_service, parse_protocol, port_number};
use crate::resources::flow::{FlowParseError, parse_port_ranges, protocol_number, to_config_entry};
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;
use crate::resources::strictness::build_public_networks;

/// The strictest of the pod's GroupMembers counts, with the exceptions of all.
pub(super) fn build(
    view: &View<'_>,
    joined: &[(&GroupMember, &GetVpnGroup)],
) -> Result<Option<PlaintextLimit>, FlowParseError> {
    let targets = joined.iter().map(|(member, group)| target_outgoing_plaintext(group, member));
    let desired = targets.max().unwrap_or_default();
    if desired == OutgoingPlaintext::Allow {
        return Ok(None);
    }
    let groups: Vec<_> = joined.iter().map(|(_, group)| *group).collect();
    let mut limit = build_public_networks(&groups);
    limit.desired = desired;
    for (member, group) in joined {
        limit.enforced = limit.enforced.max(enforced_outgoing_plaintext(group, member));
        // The roster lacks a host that has not joined yet.
        let hosts = view.hosts(GroupKey::from_group(group).namespace);
        limit.internal_networks.extend(hosts.flat_map(|(member, _)| host::networks(member)));
        for flow in &member.spec.bypass_pods {
            limit.exceptions.extend(list_member_exceptions(view, member, flow)?);
            limit.exceptions.extend(list_service_exceptions(view, member, flow)?);
        }
    }
    Ok(Some(limit))
}

/// The `bypass` of a flow leaves out members, but one that joins or leaves still needs plaintext.
fn list_member_exceptions(
    view: &View<'_>,
    member: &GroupMember,
    flow: &PodFlow,
) -> Result<Vec<FlowEntry>, FlowParseError> {
    let pods = list_selected_pods(view, member, flow).into_iter().filter(|pod| pod.is_member_pod());
    let addresses: Vec<_> = pods.flat_map(|pod| pod.addresses.iter().copied()).collect();
    to_address_flows(flow, &addresses).iter().map(to_config_entry).collect()
}

/// The node translates a Service of outsiders, so the pod's firewall sees its cluster IP and port.
fn list_service_exceptions(
    view: &View<'_>,
    member: &GroupMember,
    flow: &PodFlow,
) -> Result<Vec<FlowEntry>, FlowParseError> {
    if !flow.source_ports.is_empty() {
        return Ok(Vec::new());
    }
    let allowed_ports = parse_port_ranges(&flow.destination_ports)?;
    let allowed_protocol = protocol_number(flow.protocol, None);
    let namespaces = list_selected_namespaces(view, member, flow).into_iter();
    let services = namespaces.flat_map(|namespace| view.services(namespace));
    let mut entries = Vec::new();
    for service in services.filter(|service| leads_only_to(view, service, flow)) {
        for port in service.spec.iter().flat_map(|spec| &spec.ports).flatten() {
            let Some((protocol, number)) =
                parse_protocol(port.protocol.as_deref()).zip(port_number(port.port))
            else {
                continue;
            };
            let is_allowed = |target: &u16| {
                allowed_ports.iter().any(|(first, last)| (first..=last).contains(&target))
            };
            if allowed_protocol.is_some_and(|allowed| allowed != protocol.number())
                || !(allowed_ports.is_empty()
                    || list_target_ports(view, service, port).iter().all(is_allowed))
            {
                continue;
            }
            entries.extend(cluster_ips_of_service(service).into_iter().map(|address| FlowEntry {
                protocol: Some(Protocol(protocol.number())),
                destination: Some(address.into()),
                destination_ports: vec![Ports(number..=number)],
                ..FlowEntry::new()
            }));
        }
    }
    entries.truncate(MAX_NETWORKS_PER_FLOW);
    Ok(entries)
}

/// Returns whether the Service has pods, and `flow` selects them all.
fn leads_only_to(view: &View<'_>, service: &Service, flow: &PodFlow) -> bool {
    let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else {
        return false;
    };
    let Some((key, value)) = selector.first_key_value() else {
        return false;
    };
    let namespace = service.namespace().unwrap_or_default();
    let mut pods = view.identities(Selection::Label(&namespace, key, value));
    pods.retain(|pod| !pod.is_finished && labels::contains_all(&pod.labels, selector));
    flow.pod_selector.is_none()
        || (!pods.is_empty() && pods.iter().all(|pod| selects_pod(flow, &pod.labels)))
}

fn list_target_ports(view: &View<'_>, service: &Service, port: &ServicePort) -> Vec<u16> {
    let numbers = match &port.target_port {
        None => vec![port.port],
        Some(IntOrString::Int(number)) => vec![*number],
        Some(IntOrString::String(_)) => {
            let found = view.service(&service.namespace().unwrap_or_default(), &service.name_any());
            let slices = found.into_iter().flat_map(|(_, slices)| slices);
            let resolved = slices.flat_map(|slice| &slice.ports).flatten();
            let name = port.name.as_deref().unwrap_or_default();
            let named = resolved.filter(|other| other.name.as_deref().unwrap_or_default() == name);
            named.filter_map(|other| other.port).collect()
        }
    };
    numbers.into_iter().filter_map(port_number).collect()
}
