//! Finds the member pods that a rule selects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::feed::{ListedPeer, PeerListId};
use crds::member_config::Ports;
use crds::member_config::network_policies::{Allowed, AllowedPorts};
use crds::services::ServiceProtocol;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt};
use sha2::{Digest, Sha256};

use crate::objects::fingerprint;
use crate::objects::labels::Labels;
use crate::objects::list_utils::sorted_unique;
use crate::pods::services::parse_protocol;
use crate::workload::Identity;

/// The pod and namespace selectors of one rule. Equal selectors have the same ID in all policies.
#[derive(Debug)]
pub struct PeerSelector {
    pub id: PeerListId,
    alternatives: Vec<(Namespaces, Selector)>,
    /// The named ports of an egress rule, whose numbers can differ between the peers.
    named_ports: Vec<NetworkPolicyPort>,
}

#[derive(Debug)]
enum Namespaces {
    Named(String),
    Matching(Selector),
}

impl Namespaces {
    fn contains(&self, name: &str, labels: &Labels) -> bool {
        match self {
            Self::Named(own) => own == name,
            Self::Matching(selector) => selector.matches(labels),
        }
    }
}

impl PeerSelector {
    /// Returns `None` if `peers`, of a policy in `namespace`, has no selector. Without `peers`, the
    /// result selects every member that has one of the `named_ports`.
    pub(super) fn new(
        namespace: &str,
        peers: &[NetworkPolicyPeer],
        named_ports: Vec<NetworkPolicyPort>,
    ) -> Option<Self> {
        let everything = LabelSelector::default();
        let mut written = Vec::new();
        for peer in peers.iter().filter(|peer| peer.ip_block.is_none()) {
            let pods = peer.pod_selector.as_ref().unwrap_or(&everything);
            written.push((peer.namespace_selector.as_ref().ok_or(namespace), pods));
        }
        if peers.is_empty() && !named_ports.is_empty() {
            written.push((Ok(&everything), &everything));
        }
        let mut alternatives = Vec::new();
        for (namespaces, pods) in &written {
            let namespaces = match *namespaces {
                Ok(selector) => compile(Some(selector)).map(Namespaces::Matching),
                Err(name) => Some(Namespaces::Named(name.to_owned())),
            };
            alternatives.extend(namespaces.zip(compile(Some(pods))));
        }
        if alternatives.is_empty() {
            return None;
        }
        // Tenants write the selectors, and a collision would change another tenant's policy.
        let hash = Sha256::digest(serde_json::to_vec(&(&written, &named_ports)).ok()?);
        Some(Self { id: PeerListId::from_bytes(*hash.first_chunk()?), alternatives, named_ports })
    }

    pub(super) fn has_named_ports(&self) -> bool {
        !self.named_ports.is_empty()
    }

    pub fn selects_namespace(&self, name: &str, labels: &Labels) -> bool {
        self.alternatives.iter().any(|(namespaces, _)| namespaces.contains(name, labels))
    }

    /// Returns the entries for `pod`, which has `addresses` and is in a namespace with `labels`.
    pub fn list(&self, pod: &Identity, addresses: &[IpAddr], labels: &Labels) -> Vec<ListedPeer> {
        let is_selected = self.alternatives.iter().any(|(namespaces, pods)| {
            pods.matches(&pod.labels) && namespaces.contains(&pod.namespace, labels)
        });
        if !is_selected {
            return Vec::new();
        }
        let ports = if self.has_named_ports() {
            let found = self.named_ports.iter().filter_map(|port| find_named_port(port, pod));
            sorted_unique(found.map(Some))
        } else {
            vec![None]
        };
        let owner = fingerprint::owner(&pod.uid);
        let mut entries = Vec::new();
        for address in addresses {
            for port in &ports {
                let mut entry = ListedPeer::new(*address, owner);
                entry.port = *port;
                entries.push(entry);
            }
        }
        entries
    }
}

/// Returns the rules that allow what `list` has, for a member that does not get lists.
pub fn to_address_rules(list: impl IntoIterator<Item = ListedPeer>) -> Vec<Allowed> {
    let mut by_port = BTreeMap::<_, Allowed>::new();
    for peer in list {
        by_port
            .entry(peer.port)
            .or_default()
            .owners
            .entry(peer.address)
            .or_default()
            .push(peer.owner);
    }
    for (port, rule) in &mut by_port {
        rule.networks = aggregate_prefixes(rule.owners.keys().copied().map(IpNet::from));
        rule.ports.extend(port.map(to_allowed_ports));
    }
    by_port.into_values().collect()
}

pub(super) fn aggregate_prefixes(networks: impl Iterator<Item = IpNet>) -> Vec<IpNet> {
    let mut networks = IpNet::aggregate(&networks.collect());
    networks.sort_unstable();
    networks
}

/// An absent selector matches everything. One with an unknown operator matches nothing, and gives
/// `None`.
pub(super) fn compile(selector: Option<&LabelSelector>) -> Option<Selector> {
    Selector::try_from(selector.cloned().unwrap_or_default()).ok()
}

pub(super) fn to_allowed_ports((protocol, port): (ServiceProtocol, u16)) -> AllowedPorts {
    AllowedPorts { protocol, ports: Some(Ports(port..=port)) }
}

pub(super) fn find_named_port(
    port: &NetworkPolicyPort,
    pod: &Identity,
) -> Option<(ServiceProtocol, u16)> {
    let Some(IntOrString::String(name)) = &port.port else {
        return None;
    };
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let found = pod.ports.iter().find(|port| {
        port.name.as_ref() == Some(name) && port.protocol.as_deref().unwrap_or("TCP") == protocol
    })?;
    Some((parse_protocol(Some(protocol))?, u16::try_from(found.container_port).ok()?))
}
