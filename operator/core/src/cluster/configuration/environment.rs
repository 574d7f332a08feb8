//! Looks up the addresses of a pod's node, DNS servers and API servers.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;

use crate::cluster::index::{Selection, View};
use crate::objects::list_utils::sorted_unique;
use crate::pods::node_context::{
    dns_endpoints, first_host_of_each_pod_cidr, kubelet_probe_source_addresses, name_servers,
    node_source_addresses, pod_location_for_node, probe_ports, service_destinations,
};
use crate::pods::presets::MemberEnvironment;
use crate::pods::services::{PodLocation, cluster_ips_of_service};

/// Namespaces in which distributions run the cluster's DNS Service.
const DNS_NAMESPACES: [&str; 2] = ["kube-system", "openshift-dns"];

/// Returns the endpoints of the DNS Services that have a cluster IP for which `is_server` holds.
pub(in crate::cluster) fn find_dns_endpoints(
    view: &View<'_>,
    is_server: impl Fn(&IpAddr) -> bool,
) -> Vec<(IpAddr, u16)> {
    let mut endpoints = Vec::new();
    for namespace in DNS_NAMESPACES {
        for service in view.services(namespace) {
            if cluster_ips_of_service(service).iter().any(&is_server) {
                endpoints.extend(dns_endpoints(service, &view.endpoint_slices(namespace)));
            }
        }
    }
    sorted_unique(endpoints)
}

/// Returns whether a member or a key server has `address`. No exception for a node may cover it.
pub(super) fn is_pod_address(view: &View<'_>, address: IpAddr) -> bool {
    let mut pods = view.identities(Selection::Address(address)).into_iter();
    pods.any(|pod| !pod.uses_host_network && (pod.is_member_pod() || pod.role().is_some()))
}

pub(super) fn resolve_pod_environment(
    view: &View<'_>,
    pod: &Pod,
    next_hops: &[IpAddr],
) -> (MemberEnvironment, PodLocation) {
    let is_pod_ip = &|address| is_pod_address(view, address);
    let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    let node_name = node_name.unwrap_or_default();
    let node = view.node(&node_name);
    let host_addresses: Vec<IpAddr> = pod
        .status
        .iter()
        .flat_map(|status| {
            let host_ips = status.host_ips.iter().flatten().map(|address| &address.ip);
            host_ips.chain(status.host_ip.iter())
        })
        .filter_map(|address| address.parse().ok())
        .collect();
    let location = match node {
        Some(node) => pod_location_for_node(node),
        None => PodLocation { node: node_name, zone: None, node_addresses: host_addresses.clone() },
    };
    let mut node_addresses = host_addresses;
    if let Some(node) = node {
        node_addresses.extend(kubelet_probe_source_addresses(node, next_hops, is_pod_ip));
    }
    let mut api_servers = view.options().api_servers.clone();
    if let Some((service, slices)) = view.service("default", "kubernetes") {
        api_servers.extend(service_destinations(service, &slices));
    }
    let environment = MemberEnvironment {
        node_addresses: sorted_unique(node_addresses),
        probe_ports: probe_ports(pod),
        dns_servers: name_servers(pod, &view.options().name_servers),
        dns_endpoints: Vec::new(),
        api_servers: sorted_unique(api_servers),
        // Only gateways need the key server addresses here, because they forward other members'
        // registration traffic. Pods do not.
        key_servers: Vec::new(),
        node_port_flows: Vec::new(),
        network_policies: None,
    };
    (environment, location)
}

/// Returns the source addresses of traffic from a node to a pod.
///
/// `name` is the name of the sending node. `location` and `next_hops` belong to the receiving pod.
pub(super) fn source_addresses_of_node(
    view: &View<'_>,
    location: &PodLocation,
    next_hops: &[IpAddr],
    name: &str,
) -> Vec<IpAddr> {
    let is_pod_ip = &|address| is_pod_address(view, address);
    let (Some(own_node), Some(node)) = (view.node(&location.node), view.node(name)) else {
        return Vec::new();
    };
    let mut sources = node_source_addresses(node, is_pod_ip);
    // With some CNI plugins, a node sends from one of the first addresses of its pod CIDR. These
    // plugins also use that address as the pods' next hop, which identifies them. With any other
    // plugin, remove those first addresses from `sources`.
    if !first_host_of_each_pod_cidr(own_node).any(|it| next_hops.contains(&it)) {
        sources.retain(|it| first_host_of_each_pod_cidr(node).all(|first| first != *it));
    }
    let of_cilium = view.plugin_policies().and_then(|found| found.node_addresses.get(name));
    sources.extend(of_cilium.into_iter().flatten().filter(|address| !is_pod_ip(**address)));
    if name == location.node {
        sources.extend(next_hops.iter().filter(|it| !is_pod_ip(**it)));
    }
    sources
}
