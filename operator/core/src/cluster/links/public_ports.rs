//! Finds the calls between members that pass a node port, a host port or a load balancer.
//!
//! The client does not encrypt them, because it does not address a member. If the server sees the
//! client's own address, it takes them for a member's plaintext, and they break. That depends on
//! both clusters' NAT, so the client's site compares what it has sent with what has arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::feed::{ExposureReason, Flow, FlowDirection, PortMapping, TrafficReport};
use crds::v1alpha1::LinkFlow;
use crds::v1alpha1::MigrationStep::InboundOnly;
use kube::ResourceExt;

use super::Finding;
use super::members::{Members, list_recent};
use crate::cluster::index::View;
use crate::link::REASON_WOULD_CUT;
use crate::link::site_state::{MAX_INBOUND_FLOWS, PublicPort, SiteState};
use crate::migration::links::describe_flow;
use crate::objects::list_utils::join_truncated;
use crate::pods::services::{
    build_streamed_services, cluster_ips_of_service, external_ips_of_service, load_balancer_ips,
};

/// Time after its last packet for which a readable call is named.
const RECENT_SECONDS: u32 = 300;

/// Returns the ports of the namespace's Services that lead to members from outside the cluster.
pub(super) fn list_for_services(
    view: &View<'_>,
    namespace: &str,
    is_member: impl Fn(IpAddr) -> bool,
) -> Vec<PublicPort> {
    let mut found = Vec::new();
    for service in view.services(namespace) {
        let Some(spec) = &service.spec else {
            continue;
        };
        let addresses = [load_balancer_ips(service), external_ips_of_service(service)].concat();
        let has_node_port = spec.ports.iter().flatten().any(|port| port.node_port.is_some());
        if addresses.is_empty() && !has_node_port {
            continue;
        }
        let name = format!("{namespace}/{}", service.name_any());
        let keeps_source = spec.external_traffic_policy.as_deref() == Some("Local");
        let cluster_ips = cluster_ips_of_service(service);
        let streamed = build_streamed_services(&[service], &view.endpoint_slices(namespace), &[]);
        for mapping in streamed.iter().flat_map(|streamed| streamed.ports.values()) {
            let mut endpoints = mapping.endpoints.iter().map(|endpoint| endpoint.address);
            let Some(target) = endpoints.find(|endpoint| is_member(endpoint.ip())) else {
                continue;
            };
            for frontend in &mapping.frontends {
                // The first cluster IP stands for the Service's port.
                let addresses = match frontend.address {
                    None => Vec::new(),
                    first if first == cluster_ips.first().copied() && !addresses.is_empty() => {
                        addresses.clone()
                    }
                    Some(_) => continue,
                };
                found.push(PublicPort {
                    name: name.clone(),
                    addresses,
                    protocol: frontend.protocol.number(),
                    port: frontend.port,
                    target_port: target.port(),
                    keeps_source,
                });
            }
        }
    }
    found
}

/// `name` is that of the workload.
pub(super) fn from_host_port(name: &str, mapping: &PortMapping) -> Option<PublicPort> {
    let frontend = mapping.frontends.first()?;
    Some(PublicPort {
        name: name.to_owned(),
        addresses: Vec::new(),
        protocol: frontend.protocol.number(),
        port: frontend.port,
        target_port: mapping.endpoints.first()?.address.port(),
        keeps_source: true,
    })
}

/// Returns the link's `inboundFlows`.
pub(super) fn list_inbound_flows(members: &Members<'_>) -> Vec<LinkFlow> {
    let is_rehearsing = members.link.progress.step == Some(InboundOnly);
    let Some(remote) = members.remote.filter(|_| is_rehearsing) else {
        return Vec::new();
    };
    let mut public = BTreeMap::<&str, Vec<PublicPort>>::new();
    let mut found = BTreeSet::new();
    for (member, report) in members.reports() {
        let namespace = &member.identity.namespace;
        for flow in list_recent(report, ExposureReason::Migrating, members.rehearsal_seconds()) {
            let mut addresses = member.identity.addresses.iter();
            let server = addresses.find(|address| address.is_ipv4() == flow.peer.is_ipv4());
            if let Some(server) = server
                && flow.direction == FlowDirection::Inbound
                && remote.members.contains_key(&flow.peer)
            {
                // If the list is too long, the flows that are most likely translated stay.
                let ports = public
                    .entry(namespace)
                    .or_insert_with(|| list_for_services(members.view, namespace, |_| true));
                let is_private = ports.iter().all(|port| port.target_port != flow.port);
                let client = flow.peer.to_string();
                let flow = LinkFlow::new(
                    client,
                    server.to_string(),
                    flow.protocol.into(),
                    flow.port.into(),
                );
                found.insert((is_private, flow));
            }
        }
    }
    found.into_iter().map(|(_, flow)| flow).take(MAX_INBOUND_FLOWS).collect()
}

/// Describes the calls of this site's members that the other site's would refuse.
pub(super) fn describe_cut_flows(members: &Members<'_>) -> Option<Finding> {
    let remote = members.remote.filter(|_| members.asks_before_cutting())?;
    let mut by_client = BTreeMap::<IpAddr, Vec<_>>::new();
    for arrived in &remote.inbound_flows {
        if let Ok(client) = arrived.client.parse() {
            by_client.entry(client).or_default().push(arrived);
        }
    }
    let mut found = BTreeSet::new();
    for (member, report) in members.reports() {
        let name = member.name();
        let own = member.identity.addresses.iter().filter_map(|address| by_client.get(address));
        for arrived in own.flatten() {
            let (Ok(server), Ok(protocol), Ok(port)) = (
                arrived.server.parse(),
                arrived.protocol_number.try_into(),
                arrived.port.try_into(),
            ) else {
                continue;
            };
            // A pod that also calls the server directly has a flow with it either way.
            let is_direct = report.omitted_flows > 0
                || report.flows.iter().any(|(flow, _)| flow.peer == server);
            let mut calls = list_calls(report, remote, members.rehearsal_seconds());
            let call = calls.find(|(_, public)| {
                (public.protocol, public.target_port) == (protocol, port)
                    && (public.keeps_source || !is_direct)
            });
            if let Some((flow, public)) = call {
                found.insert(format!("{} (`{}`)", describe_flow(&name, flow), public.name));
            } else if !is_direct {
                let flow = Flow::new(
                    ExposureReason::Migrating,
                    FlowDirection::Outbound,
                    server,
                    protocol,
                    port,
                );
                found.insert(format!("{} (by another address)", describe_flow(&name, &flow)));
            }
        }
    }
    let message = format!(
        "encryption would cut these calls, which reach a member of `{}` through a node port or load balancer that keeps the client's address: {}. Call the pods directly, set `externalTrafficPolicy: Cluster`, exempt the server's port with `bypass`, or set `blockedFlows: Cut` (`link add --cut-flows`)",
        members.link.link.name,
        join_truncated(found)?
    );
    Some((REASON_WOULD_CUT, message))
}

/// Names the calls to the other site's members that the link does not encrypt.
pub(super) fn list_warnings(members: &Members<'_>) -> Vec<String> {
    let Some(remote) = members.remote else {
        return Vec::new();
    };
    let mut warnings = BTreeSet::new();
    for (member, report) in members.reports() {
        let workload = format!("`{}/{}`", member.identity.namespace, member.identity.owner);
        for (flow, public) in list_calls(report, remote, RECENT_SECONDS.into()) {
            let result = if public.keeps_source {
                "is not encrypted, and fails unless a node masquerades it"
            } else {
                "is not encrypted"
            };
            warnings.insert(format!(
                "the call from {} reaches `{}` of `{}` through a node or load balancer, so it {result}; call a shared Service instead",
                describe_flow(&workload, flow),
                public.name,
                members.link.link.name
            ));
        }
    }
    warnings.into_iter().collect()
}

fn list_calls<'a>(
    report: &'a TrafficReport,
    remote: &'a SiteState,
    seconds: i64,
) -> impl Iterator<Item = (&'a Flow, &'a PublicPort)> {
    let flows = list_recent(report, ExposureReason::Outsider, seconds);
    flows.filter(|flow| flow.direction == FlowDirection::Outbound).filter_map(|flow| {
        let public = remote.public_ports.iter().find(|public| {
            let has_address = if public.addresses.is_empty() {
                remote.nodes.contains(&flow.peer)
            } else {
                public.addresses.contains(&flow.peer)
            };
            (public.protocol, public.port) == (flow.protocol, flow.port) && has_address
        });
        Some((flow, public?))
    })
}
