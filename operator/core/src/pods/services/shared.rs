//! Services that have endpoints in linked clusters too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crds::feed::{Endpoint, PortMapping};
use crds::services::EndpointState;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::sites::{SharedPort, Sites};
use super::{StreamedService, build_streamed_services};

/// The endpoints in all linked sites, by [`SharedPort`].
#[derive(Debug, Default)]
pub struct RemoteEndpoints {
    pub current: BTreeMap<String, Vec<SocketAddr>>,
    /// Those of the sites that do not respond. They are the last resort.
    pub stale: BTreeMap<String, Vec<SocketAddr>>,
}

/// `slices` is called only if a Service is shared.
pub fn list_shared_services<'a>(
    mut services: Vec<&Service>,
    slices: impl FnOnce() -> Vec<&'a EndpointSlice>,
) -> Vec<StreamedService> {
    services.retain(|service| Sites::parse(service).is_some());
    if services.is_empty() {
        Vec::new()
    } else {
        build_streamed_services(&services, &slices(), &[])
    }
}

fn is_ready(endpoint: &&Endpoint) -> bool {
    endpoint.state == EndpointState::Ready
}

impl StreamedService {
    /// Returns the ready endpoints of each shared port.
    pub fn export(&self) -> impl Iterator<Item = (SharedPort, BTreeSet<SocketAddr>)> {
        self.shared_ports.iter().filter_map(|(key, shared)| {
            let ready = self.ports.get(key)?.endpoints.iter().filter(is_ready);
            Some((shared.clone(), ready.map(|endpoint| endpoint.address).collect()))
        })
    }

    /// Returns the port `key` with the remote endpoints, or `None` if it gets none.
    pub(crate) fn import(&self, key: &str, remote: &RemoteEndpoints) -> Option<PortMapping> {
        let name = self.shared_ports.get(key)?.to_string();
        let mut port = self.ports.get(key)?.clone();
        let has_local = port.endpoints.iter().any(|endpoint| is_ready(&endpoint));
        let addresses = match (has_local, self.sites?) {
            (true, Sites::PreferLocal) => None,
            (true, Sites::All) => remote.current.get(&name),
            (false, _) => remote.current.get(&name).or(remote.stale.get(&name)),
        };
        port.endpoints.extend(
            addresses?
                .iter()
                .map(|address| Endpoint { is_remote: true, ..Endpoint::new(*address) }),
        );
        Some(port)
    }
}
