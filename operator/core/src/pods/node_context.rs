//! Finds the addresses and ports of a pod's kubelet probes, DNS servers and API servers.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, ContainerPort, Node, Pod, Probe, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::Value;

use crate::objects::labels;
use crate::objects::list_utils::sorted_unique;
use crate::pods::presets::DNS_PORT;
use crate::pods::services::{PodLocation, SERVICE_NAME_LABEL, port_number, resolve_port};
use crate::resources::group_member::pods::all_containers;

/// CNI-specific Node annotations that hold the node's IP address on the pod network. Kubelet probes
/// come from that address.
const CNI_ADDRESS_ANNOTATIONS: [&str; 7] = [
    "network.cilium.io/ipv4-cilium-host",
    "network.cilium.io/ipv6-cilium-host",
    "projectcalico.org/IPv4IPIPTunnelAddr",
    "projectcalico.org/IPv4VXLANTunnelAddr",
    "projectcalico.org/IPv6VXLANTunnelAddr",
    "projectcalico.org/IPv4WireguardInterfaceAddr",
    "projectcalico.org/IPv6WireguardInterfaceAddr",
];

/// The OVN-Kubernetes annotation that lists a node's pod subnets by network name. Kubelet probes
/// come from the second host address in the `default` network's subnet.
const OVN_SUBNETS_ANNOTATION: &str = "k8s.ovn.org/node-subnets";

/// An annotation that Flannel sets on every node.
const FLANNEL_BACKEND_ANNOTATION: &str = "flannel.alpha.coreos.com/backend-type";

/// Maximum number of next-hop addresses that a pod may report from its routing table.
const MAX_NEXT_HOPS: usize = 8;

/// The Node label for the topology zone.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// Returns the node name, zone and node addresses for pods on `node`.
pub fn pod_location_for_node(node: &Node) -> PodLocation {
    PodLocation {
        node: node.metadata.name.clone().unwrap_or_default(),
        zone: labels::get(&node.metadata, ZONE_LABEL).map(str::to_owned),
        node_addresses: node_status_ips(node),
    }
}

fn node_status_ips(node: &Node) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|it| &it.addresses).flatten();
    let own = all.filter(|address| matches!(address.type_.as_str(), "InternalIP" | "ExternalIP"));
    sorted_unique(own.filter_map(|address| address.address.parse().ok()))
}

/// Parses a pod's comma-separated list of next-hop addresses. Skips addresses that cannot belong to
/// a node: link-local, broadcast, multicast, loopback and unspecified.
pub fn parse_next_hops(listed: &str) -> Vec<IpAddr> {
    let can_be_node = |address: &IpAddr| {
        let link_local = match address {
            IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        !(link_local || address.is_unspecified() || address.is_loopback() || address.is_multicast())
    };
    let parsed = listed.split(',').filter_map(|text| text.trim().parse().ok());
    parsed.filter(can_be_node).take(MAX_NEXT_HOPS).collect()
}

/// Returns the possible source addresses of kubelet probes on `node`:
///
/// * the node's own addresses
/// * the first host address of each pod CIDR (the pod bridge)
/// * the addresses in CNI annotations
/// * the next hops in the pod's routing table
///
/// Omits an address if `is_pod` returns true for it.
pub fn kubelet_probe_source_addresses(
    node: &Node,
    next_hops: &[IpAddr],
    is_pod: &dyn Fn(IpAddr) -> bool,
) -> Vec<IpAddr> {
    let mut found = node_status_ips(node);
    found.extend(first_host_of_each_pod_cidr(node));
    found.extend(ovn_management_addresses(node));
    found.extend(next_hops);
    let annotations = node.metadata.annotations.iter().flatten();
    found.extend(
        annotations
            .filter(|(name, _)| CNI_ADDRESS_ANNOTATIONS.contains(&name.as_str()))
            .filter_map(|(_, address)| address.parse::<IpAddr>().ok()),
    );
    sorted_unique(found.into_iter().filter(|address| !is_pod(*address)))
}

/// Returns the source addresses that `node` may use when sending to local or remote pods. Pod
/// addresses, as identified by `is_pod`, are excluded.
pub fn node_source_addresses(node: &Node, is_pod: &dyn Fn(IpAddr) -> bool) -> Vec<IpAddr> {
    // With Flannel, also include the network address of each pod CIDR. Flannel assigns that address
    // to the node's tunnel interface.
    let has_flannel = labels::annotation(&node.metadata, FLANNEL_BACKEND_ANNOTATION).is_some();
    let tunnels = pod_networks(node).filter(|_| has_flannel).map(|it| it.network());
    kubelet_probe_source_addresses(node, &tunnels.collect::<Vec<_>>(), is_pod)
}

/// Returns the first host address of each of the node's pod CIDRs. Depending on the CNI plugin,
/// that address belongs to the node or to a pod.
pub fn first_host_of_each_pod_cidr(node: &Node) -> impl Iterator<Item = IpAddr> {
    pod_networks(node).filter_map(|network| nth_host(&network, 1))
}

pub fn pod_networks(node: &Node) -> impl Iterator<Item = IpNet> {
    let all =
        node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
    all.filter_map(|network| network.parse().ok())
}

/// Returns the kubelet's source addresses under OVN-Kubernetes. The list is empty for other CNI
/// plugins.
fn ovn_management_addresses(node: &Node) -> Vec<IpAddr> {
    let text = labels::annotation(&node.metadata, OVN_SUBNETS_ANNOTATION);
    let networks = text.and_then(|text| serde_json::from_str::<Value>(text).ok());
    // Accept both forms of the `default` entry: a single CIDR, or a list with one CIDR per IP
    // family.
    let default = networks.as_ref().map(|networks| &networks["default"]);
    let one = default.and_then(Value::as_str);
    let several = default.and_then(Value::as_array).into_iter().flatten();
    one.into_iter()
        .chain(several.filter_map(Value::as_str))
        .filter_map(|network| nth_host(&network.parse().ok()?, 2))
        .collect()
}

/// Returns the host address at `offset` in `network`, where the network address has offset 0.
fn nth_host(network: &IpNet, offset: u8) -> Option<IpAddr> {
    let address = match network.network() {
        IpAddr::V4(first) => IpAddr::V4(first.to_bits().checked_add(offset.into())?.into()),
        IpAddr::V6(first) => IpAddr::V6(first.to_bits().checked_add(offset.into())?.into()),
    };
    // Exclude the broadcast address, which is not a host address.
    let broadcast = network.broadcast();
    (network.contains(&address) && address != broadcast).then_some(address)
}

/// Returns the TCP ports of the pod's HTTP, gRPC and TCP probes and lifecycle hooks. Exec handlers
/// do not use the network.
pub fn probe_ports(pod: &Pod) -> Vec<u16> {
    sorted_unique(all_containers(pod).flat_map(probe_and_hook_ports))
}

fn probe_and_hook_ports(container: &Container) -> Vec<u16> {
    let named = container.ports.as_deref().unwrap_or_default();
    let probes = [&container.startup_probe, &container.readiness_probe, &container.liveness_probe];
    let hooks = container.lifecycle.iter().flat_map(|lifecycle| {
        let hooks = [&lifecycle.post_start, &lifecycle.pre_stop];
        hooks.into_iter().flatten()
    });
    let from_hooks = hooks.filter_map(|hook| {
        let http = hook.http_get.as_ref().map(|get| &get.port);
        let port = http.or(hook.tcp_socket.as_ref().map(|socket| &socket.port))?;
        resolve_port(port, named)
    });
    probes
        .into_iter()
        .flatten()
        .filter_map(|probe| probe_port(probe, named))
        .chain(from_hooks)
        .collect()
}

fn probe_port(probe: &Probe, named: &[ContainerPort]) -> Option<u16> {
    if let Some(grpc) = &probe.grpc {
        return port_number(grpc.port);
    }
    let http = probe.http_get.as_ref().map(|get| &get.port);
    let port = http.or(probe.tcp_socket.as_ref().map(|socket| &socket.port))?;
    resolve_port(port, named)
}

/// Returns a pod's DNS servers. Includes the servers in `dnsConfig`. Also includes the cluster DNS
/// servers, unless `dnsPolicy` is `None` or `Default`.
pub fn name_servers(pod: &Pod, cluster: &[IpAddr]) -> Vec<IpAddr> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let configured = spec
        .dns_config
        .iter()
        .filter_map(|config| config.nameservers.as_ref())
        .flatten()
        .filter_map(|address| address.parse().ok());
    // Skip the cluster DNS servers if `dnsPolicy` is `None` or `Default`. `Default` uses the node's
    // resolvers, which are unknown to the operator and usually not pods.
    let uses_cluster_dns = !matches!(spec.dns_policy.as_deref(), Some("None" | "Default"));
    sorted_unique(configured.chain(cluster.iter().copied().filter(|_| uses_cluster_dns)))
}

/// Returns the possible destination addresses and ports of packets sent to `service`.
///
/// Includes the endpoints as well as the cluster IPs, because some CNI plugins translate the
/// destination at `connect()` time.
pub fn service_destinations(service: &Service, slices: &[&EndpointSlice]) -> Vec<(IpAddr, u16)> {
    let mut destinations = Vec::new();
    if let Some(spec) = &service.spec {
        let ports = spec.ports.iter().flatten().map(|port| port.port);
        destinations.extend(address_port_pairs(spec.cluster_ips.iter().flatten(), ports));
    }
    for slice in slices {
        if labels::get(&slice.metadata, SERVICE_NAME_LABEL) == service.metadata.name.as_deref() {
            let addresses = slice.endpoints.iter().flat_map(|it| &it.addresses);
            let ports = slice.ports.iter().flatten().filter_map(|port| port.port);
            destinations.extend(address_port_pairs(addresses, ports));
        }
    }
    sorted_unique(destinations)
}

/// Returns the endpoints behind port 53 of `service`.
pub fn dns_endpoints(service: &Service, slices: &[&EndpointSlice]) -> Vec<(IpAddr, u16)> {
    let is_dns = |name: &str| {
        let mut ports = service.spec.iter().flat_map(|spec| &spec.ports).flatten();
        ports.any(|port| {
            port.port == i32::from(DNS_PORT) && port.name.as_deref().unwrap_or_default() == name
        })
    };
    let own = slices.iter().filter(|slice| {
        labels::get(&slice.metadata, SERVICE_NAME_LABEL) == service.metadata.name.as_deref()
    });
    sorted_unique(own.flat_map(|slice| {
        let ports = slice
            .ports
            .iter()
            .flatten()
            .filter(|port| is_dns(port.name.as_deref().unwrap_or_default()));
        address_port_pairs(
            slice.endpoints.iter().flat_map(|it| &it.addresses),
            ports.filter_map(|port| port.port),
        )
    }))
}

/// Returns every combination of `addresses` and `ports`.
fn address_port_pairs<'a>(
    addresses: impl Iterator<Item = &'a String>,
    ports: impl Iterator<Item = i32>,
) -> Vec<(IpAddr, u16)> {
    let ports: Vec<u16> = ports.filter_map(port_number).collect();
    let addresses = addresses.filter_map(|address| address.parse().ok());
    let with_ports = |address: IpAddr| ports.iter().map(move |port| (address, *port));
    addresses.flat_map(with_ports).collect()
}
