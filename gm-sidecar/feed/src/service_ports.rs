//! The Service ports of a feed, in less memory than [`FeedState::ports`] takes.
//!
//! Each member holds all ports of its group. A [`PortMapping`] has two B-trees, whose smallest nodes
//! take 1.4 kB, and repeats the name of the node in each endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use crds::feed::{Endpoint, FeedState, Frontend, PortMapping, TopologyHints, Update};
use crds::services::EndpointState;

#[derive(Debug, Default)]
pub(crate) struct ServicePorts {
    ports: BTreeMap<Arc<str>, ServicePort>,
    /// Endpoints on the same node share one of these.
    details: BTreeSet<Arc<EndpointDetails>>,
}

#[derive(Debug)]
pub(crate) struct ServicePort {
    pub(crate) frontends: Box<[Frontend]>,
    endpoints: Box<[(SocketAddr, Arc<EndpointDetails>)]>,
}

/// An [`Endpoint`] without its address.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EndpointDetails {
    state: EndpointState,
    node: Option<Box<str>>,
    hints: Option<Box<TopologyHints>>,
    is_remote: bool,
}

impl ServicePorts {
    /// Replaces all ports. Those that are unchanged stay where they are in memory, so that the
    /// pages of a snapshot can all be returned.
    pub(crate) fn replace(&mut self, ports: &BTreeMap<String, PortMapping>) {
        self.ports.retain(|key, _| ports.contains_key(&**key));
        for (key, port) in ports {
            if self.get(key).is_none_or(|(_, old)| old.to_mapping() != *port) {
                self.insert(key, port);
            }
        }
        self.remove_unused_details();
    }

    pub(crate) fn apply(&mut self, update: &Update) {
        let keys: BTreeSet<_> = update.remove.ports.keys().chain(update.add.ports.keys()).collect();
        if keys.is_empty() {
            return;
        }
        let mut changed = FeedState::default();
        for key in &keys {
            changed
                .ports
                .extend(self.get(key).map(|(_, port)| ((*key).clone(), port.to_mapping())));
        }
        changed.apply(update);
        for key in keys {
            match changed.ports.get(key) {
                Some(port) => self.insert(key, port),
                None => _ = self.ports.remove(key.as_str()),
            }
        }
        self.remove_unused_details();
    }

    pub(crate) fn get(&self, key: &str) -> Option<(&Arc<str>, &ServicePort)> {
        self.ports.get_key_value(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &ServicePort)> {
        self.ports.iter()
    }

    pub(crate) fn to_mappings(&self) -> BTreeMap<String, PortMapping> {
        self.iter().map(|(key, port)| (key.to_string(), port.to_mapping())).collect()
    }

    fn insert(&mut self, key: &str, port: &PortMapping) {
        let endpoints = port.endpoints.iter().cloned().map(|endpoint| {
            let Endpoint { address, state, node, hints, is_remote } = endpoint;
            (address, self.share(EndpointDetails { state, node, hints, is_remote }))
        });
        let port = ServicePort {
            endpoints: endpoints.collect(),
            frontends: port.frontends.iter().cloned().collect(),
        };
        self.ports.insert(key.into(), port);
    }

    fn share(&mut self, details: EndpointDetails) -> Arc<EndpointDetails> {
        if let Some(shared) = self.details.get(&details) {
            return Arc::clone(shared);
        }
        let shared = Arc::new(details);
        self.details.insert(Arc::clone(&shared));
        shared
    }

    fn remove_unused_details(&mut self) {
        self.details.retain(|details| Arc::strong_count(details) > 1);
    }
}

impl ServicePort {
    pub(crate) fn to_mapping(&self) -> PortMapping {
        let endpoints = self.endpoints.iter().map(|(address, details)| Endpoint {
            address: *address,
            state: details.state,
            node: details.node.clone(),
            hints: details.hints.clone(),
            is_remote: details.is_remote,
        });
        PortMapping {
            frontends: self.frontends.iter().cloned().collect(),
            endpoints: endpoints.collect(),
        }
    }
}
