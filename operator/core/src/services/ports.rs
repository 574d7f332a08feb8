//! Converts Services into the format of the feed, the update stream that the operator sends to
//! members.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::feed::{Frontend, PortMapping};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::{
    DnatCandidateService, cluster_ips_of_service, endpoint_addresses, group_slices_by_service,
    parse_service,
};
use crate::fingerprint;

/// A Service in the format that the operator streams to members. One is built for every Service
/// with an IP address, even if no endpoint is a member.
#[derive(Clone, Debug)]
pub struct StreamedService {
    /// Whether members may have to perform this Service's DNAT in place of kube-proxy. See
    /// [`super::find_services_for_dnat`].
    pub(crate) is_candidate: bool,
    /// Whether member pods in the Service's namespace are current or potential endpoints.
    pub(crate) targets_members: bool,
    pub(crate) cluster_addresses: Vec<IpAddr>,
    /// The addresses of all endpoints, ready or not.
    pub(crate) endpoints: Vec<IpAddr>,
    pub(crate) ports: BTreeMap<String, PortMapping>,
}

/// Prepares a namespace's Services for streaming to members. `candidates` is the result of
/// `find_services_for_dnat` and must be sorted by name.
pub fn build_streamed_services(
    services: &[&Service],
    slices: &[&EndpointSlice],
    candidates: &[DnatCandidateService],
) -> Vec<StreamedService> {
    let by_service = group_slices_by_service(slices);
    let convert = |service: &&Service| {
        let slices = by_service.get(service.metadata.name.as_deref()?);
        let slices = slices.map(Vec::as_slice).unwrap_or_default();
        let parsed = parse_service(service, slices, false)?;
        let index = candidates.binary_search_by_key(&&parsed.name, |it| &it.name);
        let listed = index.ok().and_then(|index| candidates.get(index));
        let cluster_addresses = cluster_ips_of_service(service);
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
            let frontends = frontends.collect();
            (
                key,
                PortMapping {
                    frontends,
                    ..port.backends.clone()
                },
            )
        });
        Some(StreamedService {
            is_candidate: listed.is_some(),
            targets_members: listed.is_some_and(|it| it.targets_members),
            endpoints: endpoint_addresses(slices),
            ports: ports.collect(),
            cluster_addresses,
        })
    };
    services.iter().filter_map(convert).collect()
}

pub(crate) fn with_optional_frontends(mut port: PortMapping) -> PortMapping {
    let frontends = port.frontends.into_iter();
    port.frontends = frontends
        .map(|it| Frontend {
            optional: true,
            ..it
        })
        .collect();
    port
}
