//! Snapshots and incremental updates of the member addresses and Services that the operator streams
//! to members.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::peer_lists::{self, PeerListReaders, PeerLists};
use crate::host::single_address;
use crate::is_default;
use crate::link::Scope;
use crate::pair_keys::PeerKey;
use crate::services::{EndpointState, ServiceProtocol, Services};

/// The member addresses and Services that the operator streams to a group. Names and labels of pods
/// and Services are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FeedState {
    /// IP addresses of all pods and hosts in the group.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<IpAddr>,
    /// The addresses of the group's hosts and the networks behind them. Each has its host's address
    /// in `members`, whose step applies to all of it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<IpNet, IpAddr>,
    /// The links to other clusters, by the name of the other site.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, LinkState>,
    /// The public keys for `members` and `hosts`, if the group uses pair keys. An update can replace
    /// a key, but removes it only together with its address.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<IpNet, PeerKey>,
    /// Progress of the members that are turning encryption on or off, by member address. A member
    /// that is not listed encrypts in both directions (`Bidirectional`).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub steps: BTreeMap<IpAddr, MigrationStep>,
    /// Earlier steps for pairs of namespaces whose traffic cannot be encrypted yet. The key is the
    /// namespace whose members use these steps in place of those in `steps`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub held_back: BTreeMap<String, BTreeMap<IpAddr, MigrationStep>>,
    /// Addresses of the pods that do not encrypt although their namespace must, each with that
    /// namespace. Members in other namespaces treat them as members at `Bidirectional`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub must_encrypt: BTreeMap<IpAddr, String>,
    /// Addresses that an encrypting member gave up within the last
    /// [`FORMER_MEMBER_TIMEOUT`](super::FORMER_MEMBER_TIMEOUT), and that have no known new owner.
    /// Members open no unencrypted flow to them. A migration adds the addresses of its namespace's
    /// earlier pods.
    ///
    /// A member also remembers the addresses that it saw leave `members`, so this list may be
    /// incomplete.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former_members: BTreeSet<IpAddr>,
    /// Addresses that may have been a member's, and now belong to a pod outside the group. Members
    /// stop blocking them. An address in `members` is never listed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub reassigned: BTreeSet<IpAddr>,
    /// IP addresses of all nodes. Members use them to DNAT NodePort traffic.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<IpAddr>,
    /// The Service CIDRs. Members DNAT Service traffic themselves, before encrypting it. They drop
    /// packets to an address in these ranges unless it is listed in `ports` or `passed`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub service_networks: BTreeSet<IpNet>,
    /// Cluster IPs of the Services that have no endpoints in the group. Members let packets to
    /// these IPs pass without DNAT.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub passed: BTreeSet<IpAddr>,
    /// The addresses of nodes, Services and load balancers that would otherwise count as public. See
    /// [`PlaintextLimit`](crate::plaintext::PlaintextLimit).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub internal: BTreeSet<IpAddr>,
    /// The Service ports that members DNAT, indexed by an opaque key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, PortMapping>,
    /// The members that the subscriber's NetworkPolicies select. [`Update::diff`] ignores them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peer_lists: PeerLists,
    /// For a node agent, which of its pods may read which list. An update that adds this field
    /// replaces it, and removes the lists without a reader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_list_readers: Option<PeerListReaders>,
    /// Whether the publisher accepts [`Request::Watch`](super::Request::Watch). Only a snapshot sets
    /// this field.
    #[serde(skip_serializing_if = "is_default")]
    pub serves_configuration: bool,
    /// Whether the publisher accepts [`Request::Traffic`](super::Request::Traffic). Set only in snapshots.
    #[serde(skip_serializing_if = "is_default")]
    pub sums_traffic: bool,
    /// Whether the stream from the operator is interrupted, so that the state may be out of date.
    /// An update can set this field, and only a snapshot clears it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stale: bool,
}

/// Service ports by key. The values are `Cow`s, so the operator can compute a diff without cloning
/// the unchanged ports.
pub type PortMap<'a> = BTreeMap<&'a str, Cow<'a, PortMapping>>;

/// The frontends and endpoints of one Service port, or of a member pod's `hostPort`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortMapping {
    /// The addresses that clients connect to.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub frontends: BTreeSet<Frontend>,
    /// The backends that connections are forwarded to.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub endpoints: BTreeSet<Endpoint>,
}

/// An address and port that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Frontend {
    /// The transport protocol.
    pub protocol: ServiceProtocol,
    /// The frontend's IP address. `None` for a NodePort, which is reachable at every address in
    /// [`FeedState::nodes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The port.
    pub port: u16,
    /// Whether clients use only the endpoints on their own node (`internalTrafficPolicy: Local`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub local: bool,
    /// Whether session affinity is enabled (`sessionAffinity: ClientIP`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub affinity: bool,
    /// Whether the client pod may skip DNAT and let its node translate the address. A node cannot
    /// translate encrypted packets. This is therefore false if any of the Service's endpoints is a
    /// group member, because packets to members are encrypted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
    /// The namespace of the Service, if the address is one of its `externalIPs`. A Service can list
    /// any address there. Clients in other namespaces therefore ignore the frontend if it would
    /// take over the address of a member, a protected network or another Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

impl Frontend {
    /// The `port` of a frontend that blocks new connections to all ports that no other frontend
    /// has.
    pub const ALL_PORTS: u16 = 0;

    /// Creates a frontend with all options disabled.
    pub const fn new(protocol: ServiceProtocol, address: Option<IpAddr>, port: u16) -> Self {
        Self {
            protocol,
            address,
            port,
            local: false,
            affinity: false,
            optional: false,
            namespace: None,
        }
    }
}

/// A backend of a Service port or `hostPort`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// The address and port.
    pub address: SocketAddr,
    /// Whether the endpoint accepts new connections.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state: EndpointState,
    /// The name of the endpoint's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Box<str>>,
    /// The topology hints from the EndpointSlice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hints: Option<Box<TopologyHints>>,
    /// Whether the endpoint is in a linked cluster, and so accepts only encrypted connections.
    #[serde(default, rename = "remote", skip_serializing_if = "is_default")]
    pub is_remote: bool,
}

constructors! {
    Endpoint(address: SocketAddr) { state, node, hints, is_remote }
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self::new(address)
    }
}

/// Topology hints of an endpoint: the nodes and zones whose clients should use it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct TopologyHints {
    /// Names of nodes.
    pub nodes: Vec<String>,
    /// Names of zones.
    pub zones: Vec<String>,
}

impl PortMapping {
    /// Returns the endpoints that kube-proxy would use on `node`.
    ///
    /// If `local` is true, these are the endpoints on `node`. Otherwise, they are the ready
    /// endpoints whose topology hints match `node` or `zone`. If none matches, or if a ready
    /// endpoint lacks hints, all endpoints are returned.
    pub fn endpoints_for(&self, local: bool, node: &str, zone: Option<&str>) -> Vec<&Endpoint> {
        let all = || self.endpoints.iter();
        if local {
            return all().filter(|it| it.node.as_deref() == Some(node)).collect();
        }
        let hinted = |names: fn(&TopologyHints) -> &[String], target: &str| {
            let mut selected = Vec::new();
            for endpoint in all().filter(|it| it.state == EndpointState::Ready) {
                let names = endpoint.hints.as_deref().map(names);
                if names.filter(|it| !it.is_empty())?.iter().any(|it| it == target) {
                    selected.push(endpoint);
                }
            }
            (!selected.is_empty()).then_some(selected)
        };
        hinted(|hints| &hints.nodes, node)
            .or_else(|| hinted(|hints| &hints.zones, zone?))
            .unwrap_or_else(|| all().collect())
    }

    fn difference(&self, other: &Self) -> Self {
        Self {
            frontends: &self.frontends - &other.frontends,
            endpoints: &self.endpoints - &other.endpoints,
        }
    }

    fn is_empty(&self) -> bool {
        self.frontends.is_empty() && self.endpoints.is_empty()
    }
}

/// An incremental change to a group's member addresses and Services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Update {
    /// The entries to remove.
    #[serde(skip_serializing_if = "is_default")]
    pub remove: FeedState,
    /// The entries to add.
    #[serde(skip_serializing_if = "is_default")]
    pub add: FeedState,
}

impl Update {
    /// Returns the update that turns `old` into `new`.
    pub fn diff(old: &FeedState, new: &FeedState) -> Self {
        Self::diff_with_ports(
            old,
            new,
            new.ports.iter().map(|(key, port)| (key.as_str(), Cow::Borrowed(port))).collect(),
        )
    }

    /// Returns the update that turns `old` into `new`. Unlike [`Self::diff`], uses the `ports`
    /// argument in place of `new.ports`.
    pub fn diff_with_ports(old: &FeedState, new: &FeedState, ports: PortMap<'_>) -> Self {
        let mut remove = old.difference(new);
        let mut add = new.difference(old);
        add.keys = map_difference(&new.keys, &old.keys);
        let mut ports = ports.into_iter().peekable();
        for (key, before) in &old.ports {
            while let Some((key, port)) = ports.next_if(|(new, _)| *new < key.as_str()) {
                add.ports.insert(key.to_owned(), port.into_owned());
            }
            let (_, after) = ports.next_if(|(new, _)| new == key).unwrap_or_default();
            if *after != *before {
                remove.ports.insert(key.clone(), before.difference(&after));
                add.ports.insert(key.clone(), after.difference(before));
            }
        }
        add.ports.extend(ports.map(|(key, port)| (key.to_owned(), port.into_owned())));
        for items in [&mut remove, &mut add] {
            items.ports.retain(|_, port| !port.is_empty());
        }
        Self { remove, add }
    }

    /// Returns the update that sets [`FeedState::is_stale`].
    pub fn stale() -> Self {
        let mut update = Self::default();
        update.add.is_stale = true;
        update
    }

    /// Returns whether the update is about peer lists, and so about nothing else.
    pub fn changes_peer_lists(&self) -> bool {
        self.add.peer_list_readers.is_some()
            || !(self.add.peer_lists.is_empty() && self.remove.peer_lists.is_empty())
    }

    /// Returns whether the update changes nothing.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }
}

impl FeedState {
    pub(super) fn lists(&self, network: &IpNet) -> bool {
        self.hosts.contains_key(network)
            || single_address(network).is_some_and(|it| self.members.contains(&it))
    }

    /// Applies an update.
    pub fn apply(&mut self, Update { remove, add }: &Update) {
        self.is_stale |= add.is_stale;
        apply_set_diff(&mut self.members, &remove.members, &add.members);
        apply_map_diff(&mut self.hosts, &remove.hosts, &add.hosts);
        apply_map_diff(&mut self.links, &remove.links, &add.links);
        self.keys.extend(&add.keys);
        let removed = remove.members.iter().copied().map(IpNet::from);
        for network in removed.chain(remove.hosts.keys().copied()) {
            if !self.lists(&network) {
                self.keys.remove(&network);
            }
        }
        apply_map_diff(&mut self.steps, &remove.steps, &add.steps);
        apply_map_diff(&mut self.held_back, &remove.held_back, &add.held_back);
        apply_map_diff(&mut self.must_encrypt, &remove.must_encrypt, &add.must_encrypt);
        apply_set_diff(&mut self.former_members, &remove.former_members, &add.former_members);
        apply_set_diff(&mut self.reassigned, &remove.reassigned, &add.reassigned);
        apply_set_diff(&mut self.nodes, &remove.nodes, &add.nodes);
        apply_set_diff(&mut self.passed, &remove.passed, &add.passed);
        apply_set_diff(&mut self.internal, &remove.internal, &add.internal);
        apply_set_diff(&mut self.service_networks, &remove.service_networks, &add.service_networks);
        if let Some(readers) = &add.peer_list_readers {
            let read: BTreeSet<_> = readers.values().flatten().collect();
            self.peer_lists.retain(|id, _| read.contains(id));
            self.peer_list_readers = Some(readers.clone());
        }
        peer_lists::apply(&mut self.peer_lists, &remove.peer_lists, &add.peer_lists);
        let unchanged = PortMapping::default();
        let only_added = add.ports.keys().filter(|key| !remove.ports.contains_key(*key));
        for key in remove.ports.keys().chain(only_added) {
            let [remove, add] = [remove, add].map(|it| it.ports.get(key).unwrap_or(&unchanged));
            let port = self.ports.entry(key.clone()).or_default();
            apply_set_diff(&mut port.frontends, &remove.frontends, &add.frontends);
            apply_set_diff(&mut port.endpoints, &remove.endpoints, &add.endpoints);
            if port.is_empty() {
                self.ports.remove(key);
            }
        }
    }

    /// Returns the entries that are in `self` but not in `other`. Service ports are not compared,
    /// so the result has no ports.
    fn difference(&self, other: &Self) -> Self {
        Self {
            members: &self.members - &other.members,
            hosts: map_difference(&self.hosts, &other.hosts),
            links: map_difference(&self.links, &other.links),
            steps: map_difference(&self.steps, &other.steps),
            held_back: map_difference(&self.held_back, &other.held_back),
            must_encrypt: map_difference(&self.must_encrypt, &other.must_encrypt),
            former_members: &self.former_members - &other.former_members,
            reassigned: &self.reassigned - &other.reassigned,
            nodes: &self.nodes - &other.nodes,
            service_networks: &self.service_networks - &other.service_networks,
            passed: &self.passed - &other.passed,
            internal: &self.internal - &other.internal,
            ..Self::default()
        }
    }
}

fn map_difference<K: Ord + Clone, V: PartialEq + Clone>(
    map: &BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let mut others = other.iter().peekable();
    let changed = map.iter().filter(|entry| {
        while others.next_if(|other| other.0 < entry.0).is_some() {}
        others.peek() != Some(entry)
    });
    changed.map(|(key, it)| (key.clone(), it.clone())).collect()
}

fn apply_map_diff<K: Ord + Clone, V: Clone>(
    map: &mut BTreeMap<K, V>,
    remove: &BTreeMap<K, V>,
    add: &BTreeMap<K, V>,
) {
    for key in remove.keys() {
        map.remove(key);
    }
    map.extend(add.clone());
}

fn apply_set_diff<T: Ord + Clone>(set: &mut BTreeSet<T>, remove: &BTreeSet<T>, add: &BTreeSet<T>) {
    for item in remove {
        set.remove(item);
    }
    set.extend(add.iter().cloned());
}

/// Converts the `services` section of a member's configuration into a `FeedState`.
impl From<&Services> for FeedState {
    fn from(services: &Services) -> Self {
        let mut ports = BTreeMap::new();
        for service in &services.services {
            for port in &service.ports {
                let addresses = service.addresses.iter().map(|it| (Some(*it), port.port));
                let node_port = port.node_port.map(|number| (None, number));
                let frontends = addresses.chain(node_port).map(|(address, number)| Frontend {
                    affinity: service.affinity_seconds.is_some(),
                    ..Frontend::new(port.protocol, address, number)
                });
                let endpoints = port.endpoints.iter().map(|endpoint| Endpoint {
                    state: endpoint.state,
                    ..SocketAddr::new(endpoint.address, endpoint.port).into()
                });
                let key = format!("{}/{:?}/{}", service.name, port.protocol, port.port);
                let port =
                    PortMapping { frontends: frontends.collect(), endpoints: endpoints.collect() };
                ports.insert(key, port);
            }
        }
        Self { nodes: services.node_addresses.iter().copied().collect(), ports, ..Self::default() }
    }
}

/// A step in the rollout of encryption, in order from plaintext to fully encrypted. Two pods at
/// different steps communicate as if both were at the earlier step.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum MigrationStep {
    /// Members send plaintext. They accept both encrypted and unencrypted packets.
    InboundOnly,
    /// Members send encrypted packets. They accept both encrypted and unencrypted packets.
    InboundOptional,
    /// Members send encrypted packets. They drop unencrypted packets from other members.
    #[default]
    Bidirectional,
    /// Like `Bidirectional`, but members also reject connections from non-members.
    Strict,
}

/// A link in the feed. Members treat every address in the remote networks as a member at `step`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkState {
    /// The ID of the group whose keys protect the link.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// The networks at both ends.
    pub scope: Scope,
    /// The step that applies to all traffic with the remote networks.
    pub step: MigrationStep,
    /// Some remote members, which are probed even without traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub probe_targets: Vec<IpAddr>,
}

constructors! {
    LinkState(group_id: u32, scope: Scope, step: MigrationStep) { probe_targets }
}
