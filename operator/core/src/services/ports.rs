//! Converts Services to their representation in the feed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::feed::{Frontend, Port};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::{Candidate, by_service, candidate, cluster_addresses, endpoint_addresses};
use crate::fingerprint;

/// A Service with at least one IP address, whether or not its endpoints are members.
#[derive(Clone, Debug)]
pub struct FeedService {
    /// Whether the Service is one of its namespace's [`super::candidates`].
    pub(crate) is_candidate: bool,
    /// Whether member pods in the Service's namespace are, or may become, its endpoints.
    pub(crate) leads_to_members: bool,
    pub(crate) cluster_addresses: Vec<IpAddr>,
    /// The addresses of all endpoints, ready or not.
    pub(crate) endpoints: Vec<IpAddr>,
    pub(crate) ports: BTreeMap<String, Port>,
}

/// Converts all Services of a namespace for the feed. `candidates` must be sorted by name.
pub fn feed_services(
    services: &[&Service],
    slices: &[&EndpointSlice],
    candidates: &[Candidate],
) -> Vec<FeedService> {
    let by_service = by_service(slices);
    let convert = |service: &&Service| {
        let slices = by_service.get(service.metadata.name.as_deref()?);
        let slices = slices.map(Vec::as_slice).unwrap_or_default();
        let own = candidate(service, slices, false)?;
        let index = candidates.binary_search_by_key(&&own.name, |it| &it.name);
        let listed = index.ok().and_then(|index| candidates.get(index));
        let cluster_addresses = cluster_addresses(service);
        let ports = own.ports.iter().map(|port| {
            let addresses = own.addresses.iter().map(|it| (Some(*it), port.port));
            let places = addresses.chain(port.node_port.map(|number| (None, number)));
            let frontends = places.map(|(address, number)| {
                let is_in = |list: &[IpAddr]| address.is_some_and(|it| list.contains(&it));
                let is_external = is_in(&own.external_addresses) && !is_in(&cluster_addresses);
                Frontend {
                    // kube-proxy applies `internalTrafficPolicy` to cluster IPs only.
                    local: own.only_this_node && is_in(&cluster_addresses),
                    affinity: own.affinity_seconds.is_some(),
                    namespace: service.metadata.namespace.clone().filter(|_| is_external),
                    ..Frontend::new(port.protocol, address, number)
                }
            });
            let key =
                fingerprint::of(&(&service.metadata.uid, &own.name, port.protocol, port.port));
            let frontends = frontends.collect();
            (
                key,
                Port {
                    frontends,
                    ..port.served_by.clone()
                },
            )
        });
        Some(FeedService {
            is_candidate: listed.is_some(),
            leads_to_members: listed.is_some_and(|it| it.leads_to_members),
            endpoints: endpoint_addresses(slices),
            ports: ports.collect(),
            cluster_addresses,
        })
    };
    services.iter().filter_map(convert).collect()
}
