//! Service load balancing inside a member pod.
//!
//! The pod translates Service addresses to endpoint addresses itself (DNAT), instead of leaving
//! that to the node. This module selects the endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crds::feed::{Endpoint, FeedState, Frontend, PortMapping, SubscriptionSettings};
use crds::services::{EndpointState, ServiceProtocol};

use super::{GroupState, ReplicaChanges, SharedMap};
use gm_core::ip::Family;
use gm_core::spd::AddressRange;

/// A Service address, protocol and port that clients connect to. The pod translates it to one of
/// the Service's endpoints (DNAT).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceFrontend {
    pub family: Family,
    /// The Service address, or `None` for any node address (NodePort).
    pub address: Option<IpAddr>,
    pub protocol: ServiceProtocol,
    pub port: u16,
}

impl Hash for ServiceFrontend {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.address, self.port).hash(hasher);
    }
}

/// A pod's current Service DNAT table.
#[derive(Debug, Default)]
pub struct DnatTable {
    /// This pod's hash seed for choosing an endpoint when a Service has session affinity.
    seed: String,
    entries: SharedMap<ServiceFrontend, DnatEntry>,
    /// The destinations that the policy protects by address.
    protected: Vec<AddressRange>,
    /// The external IPs of Services in other namespaces.
    foreign_addresses: BTreeSet<IpAddr>,
    /// The frontends that several Service ports claim, or a Service in another namespace.
    contested: BTreeSet<ServiceFrontend>,
    /// Endpoints that do not respond. They get new connections only if no other endpoint is left. A
    /// change takes effect with the next full resync.
    pub silent_endpoints: BTreeSet<SocketAddr>,
    /// Whether the member may use endpoints in linked clusters, which accept no plaintext. A change
    /// takes effect with the next full resync.
    pub uses_links: bool,
}

/// The endpoints of one frontend. Without an entry, the pod leaves DNAT to the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnatEntry {
    /// The identifier of the Service port that this DNAT entry belongs to.
    port: Arc<str>,
    /// The endpoints for new connections, which are rejected if there is none. The kernel looks
    /// them up by index, so updates keep each endpoint's index where possible.
    pub slots: Vec<SocketAddr>,
    /// The endpoints that existing UDP flows may keep using. Empty unless the Service port is UDP.
    pub serving: BTreeSet<SocketAddr>,
}

impl DnatTable {
    pub fn new(seed: String) -> Self {
        Self { seed, ..Self::default() }
    }

    pub fn entries(&self) -> &SharedMap<ServiceFrontend, DnatEntry> {
        &self.entries
    }

    /// Sets the destinations that the policy protects by address. Returns whether the frontends
    /// must be synchronized again.
    pub fn set_protected_ranges(&mut self, ranges: Vec<AddressRange>) -> bool {
        std::mem::replace(&mut self.protected, ranges) != self.protected
    }

    /// Returns the DNAT endpoints for new TCP connections to `address`, or `None` if the table has
    /// no matching entry.
    pub fn tcp_endpoints(
        &self,
        address: SocketAddr,
        nodes: &BTreeSet<IpAddr>,
    ) -> Option<&[SocketAddr]> {
        let find = |at| {
            self.entries.get(&ServiceFrontend {
                family: Family::from_address(address.ip()),
                address: at,
                protocol: ServiceProtocol::Tcp,
                port: address.port(),
            })
        };
        let node_port = || find(None).filter(|_| nodes.contains(&address.ip()));
        Some(&find(Some(address.ip())).or_else(node_port)?.slots)
    }

    /// Updates the DNAT table to match the Services in `sources`.
    ///
    /// `changed` describes what changed in `sources` since the last call. If several Service ports
    /// share an address, protocol and port number, the first is used.
    pub fn sync_service_ports(
        &mut self,
        sources: &[&GroupState],
        settings: &SubscriptionSettings,
        changed: &ReplicaChanges,
    ) {
        let mut desired = BTreeMap::new();
        let mut foreign = BTreeMap::new();
        let has_new_owner = if changed.addresses {
            !self.foreign_addresses.is_empty()
        } else {
            !self.foreign_addresses.is_disjoint(&changed.peers)
        };
        let needs_all = changed.everything
            || has_new_owner
            || (changed.frontends && !self.remove_uncontested(sources, settings, changed));
        if needs_all {
            self.contested.clear();
            for (key, port) in sources.iter().flat_map(|it| it.ports.iter()) {
                for (target, frontend) in dnat_frontends(&port.frontends, settings) {
                    let map =
                        if is_foreign(frontend, settings) { &mut foreign } else { &mut desired };
                    if map.contains_key(&target) {
                        self.contested.insert(target);
                    }
                    map.entry(target).or_insert((key, port, frontend));
                }
            }
            self.contested.extend(foreign.keys());
            self.foreign_addresses = foreign.keys().filter_map(|it| it.address).collect();
            for (target, value) in foreign {
                let node_port = ServiceFrontend { address: None, ..target };
                let has_node_port =
                    target.port == Frontend::ALL_PORTS || desired.contains_key(&node_port);
                if !target
                    .address
                    .is_some_and(|it| self.is_reserved(it, has_node_port, sources, settings))
                {
                    desired.entry(target).or_insert(value);
                }
            }
            for (target, _) in self.entries.clone().iter() {
                if !desired.contains_key(target) {
                    self.entries.set(*target, None);
                }
            }
        } else {
            // No frontend passes from one Service port to another, so only the changed ports matter.
            for source in sources {
                let ports = changed.ports.iter().filter_map(|it| source.ports.get(it));
                for (key, port) in ports {
                    for (target, frontend) in dnat_frontends(&port.frontends, settings) {
                        let is_own = match self.entries.get(&target) {
                            Some(entry) => entry.port == *key,
                            None => !self.contested.contains(&target),
                        };
                        if is_own {
                            desired.entry(target).or_insert((key, port, frontend));
                        }
                    }
                }
            }
        }
        let has_changed = |key: &str| changed.everything || changed.ports.contains(key);
        for (target, (key, port, frontend)) in desired {
            let old = self.entries.get(&target);
            if old.is_some_and(|old| old.port == *key) && !has_changed(key) {
                continue;
            }
            let old_slots = old.map_or(&[][..], |old| &old.slots);
            let (mut eligible, serving) =
                select_endpoints(target, &port.to_mapping(), frontend, settings, self.uses_links);
            if !eligible.is_subset(&self.silent_endpoints) {
                eligible.retain(|it| !self.silent_endpoints.contains(it));
            }
            if frontend.affinity {
                eligible =
                    self.select_affinity_endpoint(&eligible, old_slots).into_iter().collect();
            }
            let entry = DnatEntry {
                port: Arc::clone(key),
                slots: order_endpoints_stably(old_slots, eligible),
                serving,
            };
            self.entries.set(target, Some(entry));
        }
    }

    /// Removes the frontends that the changed ports have lost. Returns `false` instead, and changes
    /// nothing, if one of their old or new frontends could concern another port.
    fn remove_uncontested(
        &mut self,
        sources: &[&GroupState],
        settings: &SubscriptionSettings,
        changed: &ReplicaChanges,
    ) -> bool {
        // A node port decides whether an external IP may be a node's address.
        let is_contested = |target: &ServiceFrontend| {
            self.contested.contains(target)
                || (target.address.is_none() && !self.foreign_addresses.is_empty())
        };
        let mut claimed = BTreeSet::new();
        for source in sources {
            for (key, port) in changed.ports.iter().filter_map(|key| source.ports.get(key)) {
                for (target, frontend) in dnat_frontends(&port.frontends, settings) {
                    if is_foreign(frontend, settings)
                        || is_contested(&target)
                        || self.entries.get(&target).is_some_and(|entry| entry.port != *key)
                        || !claimed.insert(target)
                    {
                        return false;
                    }
                }
            }
        }
        let lost = self.entries.iter().filter(|(target, entry)| {
            changed.ports.contains(&*entry.port) && !claimed.contains(target)
        });
        let lost: Vec<ServiceFrontend> = lost.map(|(target, _)| *target).collect();
        if lost.iter().any(is_contested) {
            return false;
        }
        for target in lost {
            self.entries.set(target, None);
        }
        true
    }

    /// Returns whether another namespace must not claim `address` as an external IP.
    ///
    /// The pod translates external IPs as kube-proxy would, so that the traffic is encrypted. But a
    /// Service can list any address, and must not attract traffic that encryption hides from
    /// kube-proxy or that belongs to another Service.
    fn is_reserved(
        &self,
        address: IpAddr,
        has_node_port: bool,
        sources: &[&GroupState],
        settings: &SubscriptionSettings,
    ) -> bool {
        let is_listed = |source: &FeedState| {
            source.members.contains(&address)
                || source.former_members.contains(&address)
                || source.service_networks.iter().any(|it| it.contains(&address))
                || (has_node_port && source.nodes.contains(&address))
        };
        sources.iter().any(|source| is_listed(&source.items))
            || settings.left_to_node.contains(&address)
            || self.protected.iter().any(|it| it.contains(address))
    }

    /// Selects the endpoint for a Service with session affinity. Keeps the current endpoint if it
    /// is still eligible. Otherwise picks a new one by rendezvous hashing.
    fn select_affinity_endpoint(
        &self,
        eligible: &BTreeSet<SocketAddr>,
        current: &[SocketAddr],
    ) -> Option<SocketAddr> {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let rank = |it: &&SocketAddr| (current == [**it], hasher.hash_one((&self.seed, it.ip())));
        eligible.iter().max_by_key(rank).copied()
    }
}

/// Returns whether `frontend` is an external IP of a Service in another namespace.
fn is_foreign(frontend: &Frontend, settings: &SubscriptionSettings) -> bool {
    frontend.namespace.as_ref().is_some_and(|it| *it != settings.namespace)
}

/// Returns the addresses of one Service port that this pod must translate to endpoints (DNAT).
fn dnat_frontends<'a>(
    frontends: &'a [Frontend],
    settings: &'a SubscriptionSettings,
) -> impl Iterator<Item = (ServiceFrontend, &'a Frontend)> {
    let own = || frontends.iter().filter(|it| !(it.optional && is_foreign(it, settings)));
    let mut optional = own().filter(|it| it.optional).filter_map(|it| it.address);
    let is_left_to_node = optional.any(|address| settings.left_to_node.contains(&address));
    own().filter(move |_| !is_left_to_node).flat_map(|frontend| {
        let has_family =
            |family: &Family| frontend.address.is_none_or(|it| Family::from_address(it) == *family);
        let families = [Family::V4, Family::V6].into_iter().filter(has_family);
        families.map(move |family| {
            let target = ServiceFrontend {
                family,
                address: frontend.address,
                protocol: frontend.protocol,
                port: frontend.port,
            };
            (target, frontend)
        })
    })
}

/// Returns two sets of Service endpoints:
///
/// 1. The endpoints for new connections. Terminating endpoints are used only if none is ready.
/// 2. The endpoints that existing UDP flows may keep using. As in kube-proxy, traffic policies and
///    topology hints do not apply to these.
fn select_endpoints(
    target: ServiceFrontend,
    port: &PortMapping,
    frontend: &Frontend,
    settings: &SubscriptionSettings,
    uses_links: bool,
) -> (BTreeSet<SocketAddr>, BTreeSet<SocketAddr>) {
    let is_usable = |endpoint: &&Endpoint| {
        Family::from_address(endpoint.address.ip()) == target.family
            && (uses_links || !endpoint.is_remote)
    };
    let mut candidates =
        port.endpoints_for(frontend.local, &settings.node, settings.zone.as_deref());
    candidates.retain(is_usable);
    let any_ready = candidates.iter().any(|it| it.state == EndpointState::Ready);
    let eligible = candidates.iter().filter(|it| !any_ready || it.state == EndpointState::Ready);
    let serving =
        port.endpoints.iter().filter(|it| target.protocol == ServiceProtocol::Udp && is_usable(it));
    (eligible.map(|it| it.address).collect(), serving.map(|it| it.address).collect())
}

/// Arranges `endpoints` in a list. Where possible, each endpoint keeps the index that it had in
/// `old`.
fn order_endpoints_stably(
    old: &[SocketAddr],
    mut endpoints: BTreeSet<SocketAddr>,
) -> Vec<SocketAddr> {
    let kept: Vec<Option<SocketAddr>> =
        (0..endpoints.len()).map(|index| endpoints.take(old.get(index)?)).collect();
    let mut slots = Vec::with_capacity(kept.len());
    slots.extend(kept.into_iter().filter_map(|it| it.or_else(|| endpoints.pop_first())));
    slots
}
