//! Service load balancing inside a member pod.
//!
//! The pod translates Service addresses to endpoint addresses itself (DNAT), instead of leaving
//! that to the node. This module selects the endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};

use crds::feed::{FeedState, Frontend, PortMapping, SubscriptionSettings};
use crds::services::{EndpointState, ServiceProtocol};

use super::ReplicaChanges;
use crate::ip::Family;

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

/// A change to the pod's DNAT entry for one Service address and port.
///
/// `before` and `after` list the old and new endpoints. With an empty list, the pod rejects
/// connections to the Service. With `None`, the pod has no entry and leaves DNAT to the node.
#[derive(Debug, PartialEq, Eq)]
pub struct DnatChange {
    pub target: ServiceFrontend,
    pub before: Option<Vec<SocketAddr>>,
    pub after: Option<Vec<SocketAddr>>,
    /// The endpoints that remain valid for existing UDP flows. A flow to any other endpoint must be
    /// assigned a new one. `None` leaves all flows unchanged.
    pub keep_flows: Option<BTreeSet<SocketAddr>>,
}

/// A pod's current Service DNAT table.
#[derive(Debug, Default)]
pub struct DnatTable {
    /// This pod's hash seed for choosing an endpoint when a Service has session affinity.
    seed: String,
    entries: BTreeMap<ServiceFrontend, DnatEntry>,
}

#[derive(Debug)]
struct DnatEntry {
    /// The identifier of the Service port that this DNAT entry belongs to.
    port: String,
    /// The endpoints for new connections. The kernel looks them up by index, so updates keep each
    /// endpoint's index where possible.
    slots: Vec<SocketAddr>,
    /// The endpoints that existing UDP flows may keep using. Empty unless the Service port is UDP.
    serving: BTreeSet<SocketAddr>,
}

impl DnatTable {
    pub fn new(seed: String) -> Self {
        Self {
            seed,
            entries: BTreeMap::new(),
        }
    }

    /// Returns each Service address and port with its DNAT endpoints.
    pub fn iter(&self) -> impl Iterator<Item = (ServiceFrontend, &[SocketAddr])> {
        let entries = self.entries.iter();
        entries.map(|(target, entry)| (*target, entry.slots.as_slice()))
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

    /// Updates the DNAT table to match the Services in `sources`, and returns the changes.
    ///
    /// `changed` describes what changed in `sources` since the last call. If several Service ports
    /// share an address, protocol and port number, the first is used.
    pub fn sync_service_ports(
        &mut self,
        sources: &[&FeedState],
        settings: &SubscriptionSettings,
        changed: &ReplicaChanges,
    ) -> Vec<DnatChange> {
        let (mut desired, mut changes) = (BTreeMap::new(), Vec::new());
        let mut add_frontends = |(key, port)| {
            for (target, frontend) in dnat_frontends(port, settings) {
                desired.entry(target).or_insert((key, port, frontend));
            }
        };
        if changed.everything || changed.frontends {
            sources
                .iter()
                .flat_map(|it| &it.ports)
                .for_each(add_frontends);
            let removed = self
                .entries
                .extract_if(.., |it, _| !desired.contains_key(it));
            changes.extend(removed.map(|(target, entry)| DnatChange {
                target,
                before: Some(entry.slots),
                after: None,
                keep_flows: (target.protocol == ServiceProtocol::Udp).then(BTreeSet::new),
            }));
        } else {
            // Only endpoints changed, so every entry still belongs to the same Service port. Visit
            // the changed ports instead of all ports.
            for source in sources {
                let ports = changed
                    .ports
                    .iter()
                    .filter_map(|it| source.ports.get_key_value(it));
                ports.for_each(&mut add_frontends);
            }
            desired.retain(|target, (key, ..)| {
                self.entries.get(target).is_some_and(|it| it.port == **key)
            });
        }
        let has_changed = |key: &str| changed.everything || changed.ports.contains(key);
        for (target, (key, port, frontend)) in desired {
            let old = self.entries.get(&target);
            if old.is_some_and(|old| old.port == *key) && !has_changed(key) {
                continue;
            }
            let old_slots = old.map_or(&[][..], |old| &old.slots);
            let (mut eligible, serving) = select_endpoints(target, port, frontend, settings);
            if frontend.affinity {
                eligible = self
                    .select_affinity_endpoint(&eligible, old_slots)
                    .into_iter()
                    .collect();
            }
            let slots = order_endpoints_stably(old_slots, eligible);
            let lost_flows = old.is_none_or(|old| !old.serving.is_subset(&serving));
            let keep_flows =
                (target.protocol == ServiceProtocol::Udp && lost_flows).then(|| serving.clone());
            let entry = DnatEntry {
                port: key.clone(),
                slots: slots.clone(),
                serving,
            };
            let before = self.entries.insert(target, entry).map(|old| old.slots);
            if before.as_ref() != Some(&slots) || keep_flows.is_some() {
                changes.push(DnatChange {
                    target,
                    before,
                    after: Some(slots),
                    keep_flows,
                });
            }
        }
        changes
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

/// Returns the addresses of one Service port that this pod must translate to endpoints (DNAT).
fn dnat_frontends<'a>(
    port: &'a PortMapping,
    settings: &'a SubscriptionSettings,
) -> impl Iterator<Item = (ServiceFrontend, &'a Frontend)> {
    let own = || {
        let all = port.frontends.iter();
        all.filter(|it| {
            it.namespace
                .as_ref()
                .is_none_or(|name| *name == settings.namespace)
        })
    };
    let mut optional = own().filter(|it| it.optional).filter_map(|it| it.address);
    let is_left_to_node = optional.any(|address| settings.left_to_node.contains(&address));
    own()
        .filter(move |_| !is_left_to_node)
        .flat_map(|frontend| {
            let has_family = |family: &Family| {
                frontend
                    .address
                    .is_none_or(|it| Family::from_address(it) == *family)
            };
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
/// 2. The endpoints that existing UDP flows may keep using.
fn select_endpoints(
    target: ServiceFrontend,
    port: &PortMapping,
    frontend: &Frontend,
    settings: &SubscriptionSettings,
) -> (BTreeSet<SocketAddr>, BTreeSet<SocketAddr>) {
    let mut candidates =
        port.endpoints_for(frontend.local, &settings.node, settings.zone.as_deref());
    candidates.retain(|endpoint| Family::from_address(endpoint.address.ip()) == target.family);
    let any_ready = candidates.iter().any(|it| it.state == EndpointState::Ready);
    let eligible = candidates
        .iter()
        .filter(|it| !any_ready || it.state == EndpointState::Ready);
    let serving = candidates
        .iter()
        .filter(|_| target.protocol == ServiceProtocol::Udp);
    (
        eligible.map(|it| it.address).collect(),
        serving.map(|it| it.address).collect(),
    )
}

/// Arranges `endpoints` in a list. Where possible, each endpoint keeps the index that it had in
/// `old`.
fn order_endpoints_stably(
    old: &[SocketAddr],
    mut endpoints: BTreeSet<SocketAddr>,
) -> Vec<SocketAddr> {
    let kept: Vec<Option<SocketAddr>> = (0..endpoints.len())
        .map(|index| endpoints.take(old.get(index)?))
        .collect();
    let filled = kept
        .into_iter()
        .map(|it| it.or_else(|| endpoints.pop_first()));
    filled.flatten().collect()
}
