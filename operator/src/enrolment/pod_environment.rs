//! Looks up the addresses of a pod's node, DNS servers and API servers.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use operator_core::lists::distinct;
use operator_core::member::Surroundings;
use operator_core::node_context::{
    first_addresses, name_servers, node_sources, place, probe_ports, probe_sources, service_ends,
};
use operator_core::services::Place;

use super::caller::Caller;
use super::changes::API_SERVER;
use crate::cluster_cache::Stores;
use crate::context::Context;
use crate::watch_store::Key;

/// Returns whether `address` belongs to a watched pod that does not use the host network.
pub(super) fn is_pod(stores: &Stores, address: IpAddr) -> bool {
    let pods = stores.pods.find(&Key::Address(address));
    pods.iter()
        .flat_map(|it| &it.spec)
        .any(|it| it.host_network != Some(true))
}

pub(super) fn around(
    context: &Context,
    caller: &Caller,
    is_pod: &dyn Fn(IpAddr) -> bool,
) -> (Surroundings, Place) {
    let (stores, pod) = (&context.stores, &*caller.pod);
    let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    let node_name = node_name.unwrap_or_default();
    let node = stores.nodes.get_global(&node_name);
    let host_addresses: Vec<IpAddr> = pod
        .status
        .iter()
        .flat_map(|status| {
            let many = status.host_ips.iter().flatten().map(|address| &address.ip);
            many.chain(status.host_ip.iter())
        })
        .filter_map(|address| address.parse().ok())
        .collect();
    let place = match &node {
        Some(node) => place(node),
        None => Place {
            node: node_name,
            zone: None,
            node_addresses: host_addresses.clone(),
        },
    };
    let mut node_addresses = host_addresses;
    if let Some(node) = &node {
        node_addresses.extend(probe_sources(node, &caller.next_hops, is_pod));
    }
    let mut api_servers = context.cluster.api_servers.clone();
    let (namespace, name) = API_SERVER;
    if let Some(service) = stores.services.get(namespace, name) {
        let slices = stores.slices.within(namespace);
        let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
        api_servers.extend(service_ends(&service, &slices));
    }
    let surroundings = Surroundings {
        node_addresses: distinct(node_addresses),
        probe_ports: probe_ports(pod),
        dns_servers: name_servers(pod, &context.cluster.name_servers),
        api_servers: distinct(api_servers),
        // Unlike a gateway, a pod never forwards other members' registrations to the key servers.
        key_servers: Vec::new(),
        node_port_flows: Vec::new(),
        network_policies: None,
    };
    (surroundings, place)
}

/// Returns the source addresses that the node `name` uses for traffic to a pod with the given
/// `location` and `next_hops`.
pub(super) fn sources_of_node(
    stores: &Stores,
    place: &Place,
    next_hops: &[IpAddr],
    name: &str,
    is_pod: &dyn Fn(IpAddr) -> bool,
) -> Vec<IpAddr> {
    let (Some(own), Some(node)) = (
        stores.nodes.get_global(&place.node),
        stores.nodes.get_global(name),
    ) else {
        return Vec::new();
    };
    let mut sources = node_sources(&node, is_pod);
    // Infer from the pod's own node whether the CNI plugin assigns the first addresses of each pod
    // CIDR to the node.
    if !first_addresses(&own).any(|it| next_hops.contains(&it)) {
        sources.retain(|it| first_addresses(&node).all(|first| first != *it));
    }
    if name == place.node {
        sources.extend(next_hops.iter().filter(|it| !is_pod(**it)));
    }
    sources
}
