//! Updates the Services of a stale feed. Node agents do this while they have no operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::feed::{FeedState, PortMapping, Update};
use crds::services::EndpointState;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::{StreamedService, build_streamed_services, with_optional_frontends};

/// The Services of all namespaces.
#[derive(Debug)]
pub struct ServiceCatalog {
    /// Each Service, and whether new member pods can start in its namespace.
    services: Vec<(StreamedService, bool)>,
}

impl ServiceCatalog {
    /// `without_injection` holds the namespaces in which no new member pod can start.
    pub fn new<'a>(
        services: impl IntoIterator<Item = &'a Service>,
        slices: impl IntoIterator<Item = &'a EndpointSlice>,
        without_injection: &BTreeSet<String>,
    ) -> Self {
        let mut namespaces = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for service in services {
            let name = service.metadata.namespace.as_deref().unwrap_or_default();
            namespaces.entry(name).or_default().0.push(service);
        }
        for slice in slices {
            let name = slice.metadata.namespace.as_deref().unwrap_or_default();
            namespaces.entry(name).or_default().1.push(slice);
        }
        let services = namespaces.iter().flat_map(|(name, (services, slices))| {
            let built = build_streamed_services(services, slices, &[]).into_iter();
            built.map(|it| (it, !without_injection.contains(*name)))
        });
        Self { services: services.collect() }
    }

    /// Returns the update that brings the Services of `stale` up to date. The roster stays.
    ///
    /// An address that the roster lacks may belong to a member that started after the feed was lost.
    /// Members would send it plaintext, so it becomes neither an endpoint nor a reason to leave a
    /// Service to the node.
    pub fn refresh(&self, stale: &FeedState) -> Update {
        // Host ports do not come from Services.
        let is_host_port = |port: &PortMapping| {
            let mut addresses = port.frontends.iter().map(|it| it.address);
            addresses.all(|it| it.is_some_and(|it| stale.nodes.contains(&it)))
        };
        let mut new = stale.clone();
        new.ports.retain(|_, port| is_host_port(port));
        new.passed.clear();
        for (service, may_have_new_members) in &self.services {
            let is_member = |address: &IpAddr| {
                stale.members.contains(address) || stale.former_members.contains(address)
            };
            let known: Vec<_> =
                service.ports.keys().filter_map(|key| stale.ports.get(key)).collect();
            let leads_to_members = service.endpoints.iter().any(is_member)
                || known.iter().flat_map(|it| &it.frontends).any(|it| !it.optional);
            let was_passed = service.cluster_addresses.iter().all(|it| stale.passed.contains(it));
            if !leads_to_members
                && !stale.service_networks.is_empty()
                && (was_passed || !may_have_new_members)
            {
                new.passed.extend(&service.cluster_addresses);
            }
            if !leads_to_members && known.is_empty() {
                continue;
            }
            let known = known.iter().flat_map(|it| &it.endpoints);
            let mut service = service.clone();
            service.skip_endpoints(|address| stale.former_members.contains(&address));
            // Only the operator knows why a pod is unready, so keep its last choice.
            service.add_fallback_endpoints(|address| {
                known
                    .clone()
                    .any(|it| it.address.ip() == address && it.state != EndpointState::Ready)
            });
            let known: BTreeSet<IpAddr> = known.map(|it| it.address.ip()).collect();
            for (key, mut port) in service.ports {
                if leads_to_members {
                    port.endpoints.retain(|it| {
                        let address = it.address.ip();
                        !may_have_new_members || is_member(&address) || known.contains(&address)
                    });
                    let earlier =
                        stale.ports.get(&key).into_iter().flat_map(|port| &port.endpoints);
                    port.endpoints.extend(earlier.filter(|endpoint| endpoint.is_remote).cloned());
                } else {
                    port = with_optional_frontends(port);
                }
                new.ports.insert(key, port);
            }
        }
        Update::diff(stale, &new)
    }
}
