//! Converts Services into the format of the feed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::feed::{Endpoint, Frontend, PortMapping};
use crds::services::EndpointState;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::budget::{MAX_FRONTENDS, find_services_over_budget};
use super::sites::{SharedPort, Sites};
use super::{
    DnatCandidateService, cluster_ips_of_service, endpoint_addresses, group_slices_by_service,
    parse_protocol, parse_service, port_number,
};
use crate::objects::fingerprint;

/// A Service in the format that the operator streams to members. One is built for every Service
/// with an IP address, even if no endpoint is a member.
#[derive(Clone, Debug)]
pub struct StreamedService {
    /// Whether members may have to perform this Service's DNAT in place of kube-proxy. See
    /// [`super::find_services_for_dnat`].
    pub is_candidate: bool,
    /// Whether member pods in the Service's namespace are current or potential endpoints.
    pub(crate) targets_members: bool,
    pub(crate) cluster_addresses: Vec<IpAddr>,
    /// The addresses of all endpoints, ready or not.
    pub(crate) endpoints: Vec<IpAddr>,
    pub(crate) ports: BTreeMap<String, PortMapping>,
    /// The unready endpoints of the `ports` that have no others.
    unready: Vec<(String, Endpoint)>,
    /// The Service's name if it exceeds the namespace's budget. `ports` then blocks its addresses.
    pub over_budget: Option<String>,
    pub(super) refusal: Option<PlaintextRefusal>,
    pub(super) sites: Option<Sites>,
    /// By the keys of `ports`. Empty without `sites`.
    pub(super) shared_ports: BTreeMap<String, SharedPort>,
}

/// The networks whose plaintext all endpoints drop, and the port that blocks callers in them.
#[derive(Clone, Debug)]
pub(super) struct PlaintextRefusal {
    pub(super) sources: BTreeSet<IpNet>,
    pub(super) key: String,
    pub(super) port: PortMapping,
}

impl StreamedService {
    /// Leaves out the endpoints whose pod `is_gone`, in each port that has another ready one.
    ///
    /// Kubernetes can list them for a minute after an outage of the API server. Members block such
    /// an address, so each request to it would wait for its timeout.
    pub fn skip_endpoints(&mut self, is_gone: impl Fn(IpAddr) -> bool) {
        let exists = |endpoint: &Endpoint| !is_gone(endpoint.address.ip());
        for port in self.ports.values_mut() {
            let mut ready = port.endpoints.iter().filter(|it| it.state == EndpointState::Ready);
            if ready.any(exists) {
                port.endpoints.retain(exists);
            }
        }
    }

    /// Gives each port without endpoints those of its unready ones that `is_usable` selects.
    ///
    /// A pod whose member fails becomes unready, so that clients prefer other pods. Without other
    /// pods, that would only make them wait for the control plane after the member has recovered.
    pub fn add_fallback_endpoints(&mut self, is_usable: impl Fn(IpAddr) -> bool) {
        for (key, endpoint) in &self.unready {
            if let Some(port) = self.ports.get_mut(key)
                && is_usable(endpoint.address.ip())
            {
                port.endpoints.insert(endpoint.clone());
            }
        }
    }
}

/// Prepares a namespace's Services for streaming to members. `candidates` is the result of
/// `find_services_for_dnat` and must be sorted by name.
pub fn build_streamed_services(
    services: &[&Service],
    slices: &[&EndpointSlice],
    candidates: &[DnatCandidateService],
) -> Vec<StreamedService> {
    let by_service = group_slices_by_service(slices);
    let over_budget = find_services_over_budget(services, &by_service);
    let mut blockable = MAX_FRONTENDS;
    let convert = |service: &&Service| {
        let name = service.metadata.name.as_deref()?;
        let slices = by_service.get(name).map(Vec::as_slice).unwrap_or_default();
        let is_over_budget = over_budget.contains(name);
        let parsed = parse_service(service, slices, false, is_over_budget)?;
        let index = candidates.binary_search_by_key(&&parsed.name, |it| &it.name);
        let listed = index.ok().and_then(|index| candidates.get(index));
        let cluster_addresses = cluster_ips_of_service(service);
        let mut unready = Vec::new();
        let sites = Sites::parse(service);
        let mut shared_ports = BTreeMap::new();
        let ports = parsed.ports.iter().map(|port| {
            let addresses = parsed.addresses.iter().map(|it| (Some(*it), port.port));
            let address_ports = addresses.chain(port.node_port.map(|number| (None, number)));
            let frontends = address_ports.map(|(address, number)| {
                let is_in = |list: &[IpAddr]| address.is_some_and(|it| list.contains(&it));
                let is_external = is_in(&parsed.external_addresses) && !is_in(&cluster_addresses);
                Frontend {
                    // Apply `internalTrafficPolicy` only to cluster IPs, as kube-proxy does.
                    local: parsed.is_node_local && is_in(&cluster_addresses),
                    affinity: parsed.affinity_seconds.is_some(),
                    namespace: service.metadata.namespace.clone().filter(|_| is_external),
                    ..Frontend::new(port.protocol, address, number)
                }
            });
            let key = fingerprint::hash_hex(&(
                &service.metadata.uid,
                &parsed.name,
                port.protocol,
                port.port,
            ));
            if sites.is_some() {
                let shared = SharedPort {
                    service: parsed.name.clone(),
                    protocol: port.protocol,
                    port: port.port,
                };
                shared_ports.insert(key.clone(), shared);
            }
            if port.backends.endpoints.is_empty() {
                // Without a selector, it is not the pod that decides whether its endpoint is ready.
                if service.spec.iter().any(|spec| spec.selector.is_some()) {
                    unready.extend(port.unready.iter().map(|it| (key.clone(), it.clone())));
                }
            }
            let frontends = frontends.collect();
            (key, PortMapping { frontends, ..port.backends.clone() })
        });
        let mut ports: BTreeMap<_, _> = ports.collect();
        if is_over_budget {
            let key = fingerprint::hash_hex(&(&service.metadata.uid, &parsed.name));
            ports.insert(key, build_blocking_port(service, &parsed, &mut blockable));
        }
        Some(StreamedService {
            over_budget: is_over_budget.then(|| name.to_owned()),
            refusal: None,
            sites,
            shared_ports,
            is_candidate: listed.is_some(),
            targets_members: listed.is_some_and(|it| it.targets_members),
            endpoints: endpoint_addresses(slices),
            ports,
            unready,
            cluster_addresses,
        })
    };
    services.iter().filter_map(convert).collect()
}

/// Builds a port without endpoints that covers all of the Service. `blockable` limits its external
/// IPs, which are the only addresses that the cluster does not limit.
fn build_blocking_port(
    service: &Service,
    parsed: &DnatCandidateService,
    blockable: &mut usize,
) -> PortMapping {
    let mut protocols = BTreeSet::new();
    let mut frontends = BTreeSet::new();
    for port in service.spec.iter().flat_map(|it| &it.ports).flatten() {
        if let Some(protocol) = parse_protocol(port.protocol.as_deref()) {
            protocols.insert(protocol);
            let node_port = port.node_port.and_then(port_number);
            frontends.extend(node_port.map(|it| Frontend::new(protocol, None, it)));
        }
    }
    let mut external = BTreeSet::from_iter(&parsed.external_addresses);
    for address in cluster_ips_of_service(service) {
        external.remove(&address);
    }
    for address in &parsed.addresses {
        let is_external = external.contains(address);
        match blockable.checked_sub(protocols.len()) {
            _ if !is_external => {}
            Some(left) => *blockable = left,
            None => continue,
        }
        frontends.extend(protocols.iter().map(|protocol| Frontend {
            namespace: service.metadata.namespace.clone().filter(|_| is_external),
            ..Frontend::new(*protocol, Some(*address), Frontend::ALL_PORTS)
        }));
    }
    PortMapping { frontends, ..PortMapping::default() }
}

pub(crate) fn with_optional_frontends(mut port: PortMapping) -> PortMapping {
    let frontends = port.frontends.into_iter();
    port.frontends = frontends.map(|it| Frontend { optional: true, ..it }).collect();
    port
}
