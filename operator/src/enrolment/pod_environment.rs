//! Looks up the addresses of a pod's node, DNS servers and API servers.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::pods::node_context::{
    dns_endpoints, first_host_of_each_pod_cidr, kubelet_probe_source_addresses, name_servers,
    node_source_addresses, pod_location_for_node, probe_ports, service_destinations,
};
use operator_core::pods::presets::MemberEnvironment;
use operator_core::pods::services::{PodLocation, cluster_ips_of_service};

use super::caller::AuthenticatedPod;
use super::change_notifier::API_SERVER_SERVICE;
use crate::cache::cluster_cache::ClusterCache;
use crate::context::Context;
use crate::k8s::watch_store::IndexKey;

/// Namespaces in which distributions run the cluster's DNS Service.
pub(super) const DNS_NAMESPACES: [&str; 2] = ["kube-system", "openshift-dns"];

/// Returns the endpoints of the Services whose cluster IP is one of `servers`.
pub(super) fn find_dns_endpoints(cache: &ClusterCache, servers: &[IpAddr]) -> Vec<(IpAddr, u16)> {
    let mut endpoints = Vec::new();
    for namespace in DNS_NAMESPACES {
        let slices = cache.endpoint_slices.in_namespace(namespace);
        let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
        for service in cache.services.in_namespace(namespace) {
            if cluster_ips_of_service(&service)
                .iter()
                .any(|address| servers.contains(address))
            {
                endpoints.extend(dns_endpoints(&service, &slices));
            }
        }
    }
    sorted_unique(endpoints)
}

/// Returns whether `address` belongs to a watched pod that does not use the host network.
pub(super) fn is_pod_address(cache: &ClusterCache, address: IpAddr) -> bool {
    let pods = cache.pods.list_by_index(&IndexKey::Address(address));
    pods.iter()
        .flat_map(|it| &it.spec)
        .any(|it| it.host_network != Some(true))
}

pub(super) fn resolve_pod_environment(
    context: &Context,
    caller: &AuthenticatedPod,
    is_pod_ip: &dyn Fn(IpAddr) -> bool,
) -> (MemberEnvironment, PodLocation) {
    let (cache, pod) = (&context.cache, &*caller.pod);
    let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    let node_name = node_name.unwrap_or_default();
    let node = cache.nodes.get_cluster_scoped(&node_name);
    let host_addresses: Vec<IpAddr> = pod
        .status
        .iter()
        .flat_map(|status| {
            let host_ips = status.host_ips.iter().flatten().map(|address| &address.ip);
            host_ips.chain(status.host_ip.iter())
        })
        .filter_map(|address| address.parse().ok())
        .collect();
    let location = match &node {
        Some(node) => pod_location_for_node(node),
        None => PodLocation {
            node: node_name,
            zone: None,
            node_addresses: host_addresses.clone(),
        },
    };
    let mut node_addresses = host_addresses;
    if let Some(node) = &node {
        node_addresses.extend(kubelet_probe_source_addresses(
            node,
            &caller.next_hops,
            is_pod_ip,
        ));
    }
    let mut api_servers = context.cluster_addresses.api_servers.clone();
    let (namespace, name) = API_SERVER_SERVICE;
    if let Some(service) = cache.services.get(namespace, name) {
        let slices = cache.endpoint_slices.in_namespace(namespace);
        let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
        api_servers.extend(service_destinations(&service, &slices));
    }
    let environment = MemberEnvironment {
        node_addresses: sorted_unique(node_addresses),
        probe_ports: probe_ports(pod),
        dns_servers: name_servers(pod, &context.cluster_addresses.name_servers),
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
    cache: &ClusterCache,
    location: &PodLocation,
    next_hops: &[IpAddr],
    name: &str,
    is_pod_ip: &dyn Fn(IpAddr) -> bool,
) -> Vec<IpAddr> {
    let (Some(own_node), Some(node)) = (
        cache.nodes.get_cluster_scoped(&location.node),
        cache.nodes.get_cluster_scoped(name),
    ) else {
        return Vec::new();
    };
    let mut sources = node_source_addresses(&node, is_pod_ip);
    // With some CNI plugins, a node sends from one of the first addresses of its pod CIDR. These
    // plugins also use that address as the pods' next hop, which identifies them. With any other
    // plugin, remove those first addresses from `sources`.
    if !first_host_of_each_pod_cidr(&own_node).any(|it| next_hops.contains(&it)) {
        sources.retain(|it| first_host_of_each_pod_cidr(&node).all(|first| first != *it));
    }
    if name == location.node {
        sources.extend(next_hops.iter().filter(|it| !is_pod_ip(**it)));
    }
    sources
}
