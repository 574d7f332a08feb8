//! Finds the Services that members load-balance themselves, in place of kube-proxy. A member must
//! translate a Service IP to an endpoint (DNAT) before it encrypts the packet.
//!
//! [`find_services_for_dnat`] scans each namespace once. [`build_streamed_services`] prepares the
//! result for streaming to members. Members that run an older release get a per-pod table from
//! [`build_pod_dnat_table`] instead.

mod budget;
mod catalog;
mod node_ports;
mod other_groups;
mod ports;
mod rules;
pub mod shared;
pub mod sites;
mod stale_endpoints;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::feed;
use crds::services::{
    Endpoint, EndpointState, Service as Translated, ServicePort, ServiceProtocol, Services,
};
use crds::v1alpha1::GroupMember;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ContainerPort, Service, ServicePort as Port};
use k8s_openapi::api::discovery::v1::{Endpoint as SliceEndpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::objects::labels;
use crate::objects::list_utils::sorted_unique;
use crate::workload::Identity;

pub use budget::describe_budget;
pub use catalog::ServiceCatalog;
pub use node_ports::build_node_port_bypass_flows;
pub(crate) use ports::with_optional_frontends;
pub use ports::{StreamedService, build_streamed_services};
pub use rules::{ALL_NETWORKS, dnat_exempt_addresses, rule_networks};
pub use sites::SITES_ANNOTATION;
pub use stale_endpoints::find_stale_endpoints;

/// The label that links an EndpointSlice to its Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The node and zone in which a pod runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodLocation {
    /// Name of the pod's node.
    pub node: String,
    /// The node's zone, if it has one.
    pub zone: Option<String>,
    /// The node's IP addresses. Members apply DNAT to NodePort traffic sent to these addresses.
    pub node_addresses: Vec<IpAddr>,
}

/// A Service that members may have to load-balance (DNAT) themselves, in place of kube-proxy. Lists
/// all endpoints, regardless of node or zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnatCandidateService {
    name: String,
    /// Whether member pods are, or may become, endpoints of the Service.
    targets_members: bool,
    addresses: Vec<IpAddr>,
    /// The subset of `addresses` that comes from `spec.externalIPs`.
    external_addresses: Vec<IpAddr>,
    affinity_seconds: Option<u32>,
    is_node_local: bool,
    ports: Vec<DnatCandidatePort>,
}

impl DnatCandidateService {
    /// Returns a copy of the Service without `externalIPs`, for pods in other namespaces.
    ///
    /// A user can put any address in `externalIPs`. Keeping the field would let that user hijack
    /// other namespaces' traffic.
    pub fn without_external_ips(&self) -> Self {
        let mut service = self.clone();
        let external = std::mem::take(&mut service.external_addresses);
        service.addresses.retain(|it| !external.contains(it));
        service
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DnatCandidatePort {
    protocol: ServiceProtocol,
    port: u16,
    node_port: Option<u16>,
    /// The endpoints behind this Service port. Of the `PortMapping` fields, only those that
    /// describe the endpoints are set.
    backends: feed::PortMapping,
    /// The endpoints that kube-proxy does not use.
    unready: Vec<feed::Endpoint>,
}

/// Finds a namespace's Services that members must DNAT themselves. A Service qualifies in any of
/// these cases:
///
/// * An endpoint is a member pod.
/// * The Service's selector matches a member pod.
/// * A GroupMember selects every pod that the Service could select.
/// * A Service address or endpoint is in `networks`, the CIDRs of the traffic rules.
///
/// A Service can qualify before it has endpoints. Otherwise kube-proxy could forward traffic to a
/// new endpoint that members do not know yet.
pub fn find_services_for_dnat(
    services: &[&Service],
    slices: &[&EndpointSlice],
    pods: &[&Identity],
    members: &[&GroupMember],
    networks: &[IpNet],
) -> Vec<DnatCandidateService> {
    let member_addresses: BTreeSet<IpAddr> =
        pods.iter().flat_map(|pod| pod.addresses.iter().copied()).collect();
    let by_service = group_slices_by_service(slices);
    let over_budget = budget::find_services_over_budget(services, &by_service);
    let mut found: Vec<DnatCandidateService> = services
        .iter()
        .filter_map(|service| {
            let name = service.metadata.name.as_deref()?;
            let slices = by_service.get(name).map(Vec::as_slice).unwrap_or_default();
            let endpoints = endpoint_addresses(slices);
            let targets_members = endpoints.iter().any(|one| member_addresses.contains(one))
                || may_have_member_endpoints(service, pods, members);
            let covered_by_rules = || {
                !is_key_server_service(service)
                    && rules::service_matches_networks(
                        networks,
                        &all_service_ips(service),
                        &endpoints,
                    )
            };
            (targets_members || covered_by_rules())
                .then(|| {
                    parse_service(service, slices, targets_members, over_budget.contains(name))
                })
                .flatten()
        })
        .collect();
    found.sort_by(|one, other| one.name.cmp(&other.name));
    found
}

fn group_slices_by_service<'a>(
    slices: &[&'a EndpointSlice],
) -> BTreeMap<&'a str, Vec<&'a EndpointSlice>> {
    let mut by_service: BTreeMap<&str, Vec<&EndpointSlice>> = BTreeMap::new();
    for slice in slices {
        if let Some(name) = labels::get(&slice.metadata, SERVICE_NAME_LABEL) {
            by_service.entry(name).or_default().push(slice);
        }
    }
    by_service
}

fn endpoint_addresses(slices: &[&EndpointSlice]) -> Vec<IpAddr> {
    slices
        .iter()
        .flat_map(|slice| &slice.endpoints)
        .filter_map(|endpoint| endpoint.addresses.first())
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// Returns whether `service` is an operator-managed key server Service. The group's encryption
/// rules never apply to key server traffic.
fn is_key_server_service(service: &Service) -> bool {
    labels::contains_all(labels::get_all(&service.metadata), &labels::for_operator())
}

fn may_have_member_endpoints(
    service: &Service,
    pods: &[&Identity],
    members: &[&GroupMember],
) -> bool {
    let selector = service.spec.as_ref().and_then(|it| it.selector.as_ref());
    let Some(selector) = selector.filter(|selector| !selector.is_empty()) else {
        return false;
    };
    pods.iter().any(|pod| labels::contains_all(&pod.labels, selector))
        || members.iter().any(|member| {
            let pods = member.spec.pod_selector.as_ref();
            pods.is_some_and(|pods| labels::contains_all(selector, &pods.match_labels))
        })
}

/// Parses a Service. The result has no ports if it `is_over_budget`.
fn parse_service(
    service: &Service,
    slices: &[&EndpointSlice],
    targets_members: bool,
    is_over_budget: bool,
) -> Option<DnatCandidateService> {
    let spec = service.spec.as_ref()?;
    let addresses = all_service_ips(service);
    if addresses.is_empty() {
        // Skip headless and ExternalName Services, which have no IP address for DNAT.
        return None;
    }
    let affinity_seconds = (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
        spec.session_affinity_config
            .as_ref()
            .and_then(|config| config.client_ip.as_ref()?.timeout_seconds)
            .and_then(|seconds| u32::try_from(seconds).ok())
            // Default to three hours, like the API server's session affinity timeout.
            .unwrap_or(10_800)
    });
    let mut ports: Vec<DnatCandidatePort> = spec
        .ports
        .iter()
        .flatten()
        .filter(|_| !is_over_budget)
        .filter_map(|port| parse_service_port(port, slices))
        .collect();
    ports.sort_by_key(|port| (port.protocol, port.port));
    Some(DnatCandidateService {
        name: format!(
            "{}/{}",
            service.metadata.namespace.as_deref().unwrap_or_default(),
            service.metadata.name.as_deref()?
        ),
        targets_members,
        addresses,
        external_addresses: external_ips_of_service(service),
        affinity_seconds,
        is_node_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        ports,
    })
}

/// Returns all addresses at which the Service is reachable from within the cluster.
fn all_service_ips(service: &Service) -> Vec<IpAddr> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let balancer = service
        .status
        .iter()
        .filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref())
        .flatten()
        // Skip load balancer IPs with `ipMode: Proxy`. That traffic must reach the load balancer,
        // so members must not DNAT it.
        .filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(|ingress| ingress.ip.as_ref());
    let external = spec.external_ips.iter().flatten();
    // kube-proxy serves only the IP families in which the Service has a cluster IP.
    let cluster_ips = cluster_ips_of_service(service);
    let others = external
        .chain(balancer)
        .filter_map(|address| address.parse::<IpAddr>().ok())
        .filter(|address| cluster_ips.iter().any(|it| it.is_ipv4() == address.is_ipv4()));
    sorted_unique(cluster_ips.iter().copied().chain(others))
}

/// Returns a Service's `spec.externalIPs`.
pub fn external_ips_of_service(service: &Service) -> Vec<IpAddr> {
    let listed = service.spec.iter().flat_map(|spec| &spec.external_ips).flatten();
    listed.filter_map(|address| address.parse().ok()).collect()
}

/// Returns the addresses of a Service's load balancers, whatever their `ipMode`.
pub fn load_balancer_ips(service: &Service) -> Vec<IpAddr> {
    let status = service.status.iter().flat_map(|status| &status.load_balancer);
    let ingress = status.flat_map(|balancer| &balancer.ingress).flatten();
    ingress.filter_map(|ingress| ingress.ip.as_ref()?.parse().ok()).collect()
}

/// Returns the cluster IPs of a Service.
pub fn cluster_ips_of_service(service: &Service) -> Vec<IpAddr> {
    let all = service.spec.iter().flat_map(|spec| match &spec.cluster_ips {
        Some(addresses) => addresses.as_slice(),
        None => spec.cluster_ip.as_slice(),
    });
    all.filter_map(|address| address.parse().ok()).collect()
}

fn parse_service_port(port: &Port, slices: &[&EndpointSlice]) -> Option<DnatCandidatePort> {
    let protocol = parse_protocol(port.protocol.as_deref())?;
    let name = port.name.as_deref().unwrap_or_default();
    let mut endpoints = Vec::new();
    let mut unready = Vec::new();
    for slice in slices {
        let target = slice.ports.iter().flatten().find(|target| {
            target.name.as_deref().unwrap_or_default() == name
                && self::parse_protocol(target.protocol.as_deref()) == Some(protocol)
        });
        let Some(target) = target.and_then(|target| port_number(target.port?)) else {
            continue;
        };
        for endpoint in &slice.endpoints {
            let list = if is_serving(endpoint) { &mut endpoints } else { &mut unready };
            list.extend(parse_endpoint(endpoint, target));
        }
    }
    // Deduplicate the endpoints, preferring ready entries. An endpoint can briefly appear in two
    // EndpointSlices.
    endpoints.sort();
    endpoints.dedup_by_key(|endpoint| endpoint.address);
    Some(DnatCandidatePort {
        protocol,
        port: port_number(port.port)?,
        node_port: port.node_port.and_then(port_number),
        backends: feed::PortMapping {
            frontends: BTreeSet::new(),
            endpoints: endpoints.into_iter().collect(),
        },
        unready,
    })
}

fn is_serving(endpoint: &SliceEndpoint) -> bool {
    endpoint.conditions.as_ref().is_none_or(|it| {
        it.ready != Some(false) || (it.serving != Some(false) && it.terminating == Some(true))
    })
}

fn parse_endpoint(endpoint: &SliceEndpoint, port: u16) -> Option<feed::Endpoint> {
    let state = match endpoint.conditions.as_ref().and_then(|it| it.ready) {
        Some(false) => EndpointState::Terminating,
        _ => EndpointState::Ready,
    };
    let hints = endpoint.hints.clone().unwrap_or_default();
    let zones = hints.for_zones.into_iter().flatten();
    let nodes = hints.for_nodes.into_iter().flatten();
    let hints = feed::TopologyHints {
        zones: zones.map(|zone| zone.name).collect(),
        nodes: nodes.map(|node| node.name).collect(),
    };
    let hints = (hints != feed::TopologyHints::default()).then(|| Box::new(hints));
    Some(feed::Endpoint {
        // kube-proxy ignores all addresses but the first.
        address: SocketAddr::new(endpoint.addresses.first()?.parse().ok()?, port),
        state,
        node: endpoint.node_name.as_deref().map(Box::from),
        hints,
        is_remote: false,
    })
}

pub(crate) fn parse_protocol(name: Option<&str>) -> Option<ServiceProtocol> {
    match name {
        None | Some("TCP") => Some(ServiceProtocol::Tcp),
        Some("UDP") => Some(ServiceProtocol::Udp),
        Some("SCTP") => Some(ServiceProtocol::Sctp),
        Some(_) => None,
    }
}

/// Converts `port` to a `u16`. Returns `None` if it is zero or out of range.
pub(crate) fn port_number(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}

/// Builds a pod's DNAT table, which maps Service IPs to endpoints. The choice of endpoints depends
/// on the pod's node and zone.
///
/// `node_translated` lists the Service addresses that kube-proxy should translate. The table omits
/// a Service with such an address, unless member pods are or may become its endpoints.
pub fn build_pod_dnat_table(
    candidates: &[DnatCandidateService],
    location: &PodLocation,
    node_translated: &[IpAddr],
) -> Services {
    let is_node_translated = |address: &IpAddr| node_translated.contains(address);
    let services: Vec<Translated> = candidates
        .iter()
        .filter(|candidate| {
            candidate.targets_members || !candidate.addresses.iter().any(is_node_translated)
        })
        .map(|candidate| Translated {
            name: candidate.name.clone(),
            addresses: candidate.addresses.clone(),
            affinity_seconds: candidate.affinity_seconds,
            ports: candidate
                .ports
                .iter()
                .map(|port| ServicePort {
                    protocol: port.protocol,
                    port: port.port,
                    node_port: port.node_port,
                    endpoints: select_endpoints(candidate, port, location),
                })
                .collect(),
        })
        .collect();
    let any_node_port =
        services.iter().any(|service| service.ports.iter().any(|port| port.node_port.is_some()));
    Services {
        node_addresses: if any_node_port { location.node_addresses.clone() } else { Vec::new() },
        services,
    }
}

/// Returns the endpoints that kube-proxy would use at `location`.
fn select_endpoints(
    candidate: &DnatCandidateService,
    port: &DnatCandidatePort,
    location: &PodLocation,
) -> Vec<Endpoint> {
    let local = candidate.is_node_local;
    let zone = location.zone.as_deref();
    let selected = port.backends.endpoints_for(local, &location.node, zone).into_iter();
    selected
        .map(|endpoint| Endpoint {
            address: endpoint.address.ip(),
            port: endpoint.address.port(),
            state: endpoint.state,
        })
        .collect()
}

/// Resolves a numeric or named port. Names are looked up in `container_ports`.
pub fn resolve_port(port: &IntOrString, container_ports: &[ContainerPort]) -> Option<u16> {
    match port {
        IntOrString::Int(number) => port_number(*number),
        IntOrString::String(name) => container_ports
            .iter()
            .find(|port| port.name.as_ref() == Some(name))
            .and_then(|port| port_number(port.container_port))
            .or_else(|| name.parse().ok().and_then(port_number)),
    }
}
