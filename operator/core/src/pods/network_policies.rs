//! Turns NetworkPolicies into rules that members can enforce on the packets inside ESP.
//!
//! A policy selects local pods and their peers. Encrypted traffic has two kinds of peer:
//!
//! * Member pods. They run in namespaces that share a group with the local pod.
//! * Hosts behind a gateway. Only an `ipBlock` can select them.

mod peers;
pub(crate) mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::feed::{FlowDirection, PeerListId};
use crds::member_config::Ports;
use crds::member_config::network_policies::{Allowed, AllowedPorts, NetworkPolicies};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt};

use crate::objects::list_utils::sorted_unique;
use crate::pods::services::parse_protocol;
use crate::workload::Identity;
use peers::{aggregate_prefixes, compile, find_named_port, to_allowed_ports};

pub use crate::objects::labels::Labels;
pub use peers::{PeerSelector, to_address_rules};
pub use transport::{
    OperatorPods, VpnTrafficPolicyOptions, build_vpn_traffic_policy, filters_encrypted_flows,
    is_getvpn_policy,
};

/// Maximum number of combinations of a peer and a port in the policies that select one pod.
pub const MAX_RULE_COMBINATIONS: usize = 20_000;
/// Maximum number of entries in the peer lists of one namespace. For a member that gets no lists,
/// it limits the combinations of a network and a port.
pub const MAX_RESOLVED_COMBINATIONS: usize = 250_000;

/// What an `ipBlock` matches, which differs between network plugins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IpBlocks {
    #[default]
    AllAddresses,
    /// No member pod, as on Cilium.
    ExceptMembers,
    /// No pod, in groups that encrypt only between pods.
    Nothing,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the NetworkPolicies of this pod have more than {MAX_RULE_COMBINATIONS} combinations of a peer and a port, or resolve to more than {MAX_RESOLVED_COMBINATIONS}; its encrypted connections are denied until they are smaller"
)]
pub struct PoliciesTooLarge;

/// The rules of one pod, and the selectors of the lists that they name.
#[derive(Debug, Default)]
pub struct PodPolicies {
    pub rules: NetworkPolicies,
    pub selectors: BTreeMap<PeerListId, PeerSelector>,
}

impl PodPolicies {
    /// Builds the rules for `pod` from the NetworkPolicies of its namespace.
    pub fn new<'a>(
        pod: &Identity,
        policies: impl IntoIterator<Item = &'a NetworkPolicy>,
        ip_blocks: IpBlocks,
    ) -> Result<Self, PoliciesTooLarge> {
        let mut result = Self::default();
        let mut combinations = 0;
        for policy in policies {
            for direction in [FlowDirection::Inbound, FlowDirection::Outbound] {
                if !isolates(policy, pod, direction) {
                    continue;
                }
                let side = match direction {
                    FlowDirection::Inbound => result.rules.ingress.get_or_insert_default(),
                    FlowDirection::Outbound => result.rules.egress.get_or_insert_default(),
                };
                for rule in list_rules(policy, direction) {
                    combinations += rule.peers.len().max(1) * rule.ports.len().max(1);
                    if combinations > MAX_RULE_COMBINATIONS {
                        return Err(PoliciesTooLarge);
                    }
                    let ports = rule.resolve_ports(pod);
                    for selector in rule.selectors(&pod.namespace) {
                        let has_named_ports = selector.has_named_ports();
                        let ports = if has_named_ports { Some(Vec::new()) } else { ports.clone() };
                        let Some(ports) = ports else { continue };
                        let peer_list = Some(selector.id);
                        side.push(Allowed {
                            peer_list,
                            has_named_ports,
                            ports,
                            ..Allowed::default()
                        });
                        result.selectors.insert(selector.id, selector);
                    }
                    if let Some(ports) = ports {
                        let networks = rule.list_networks(ip_blocks).into_iter();
                        side.extend(networks.map(|rule| Allowed { ports: ports.clone(), ..rule }));
                    }
                }
            }
        }
        sort_rules(&mut result.rules);
        Ok(result)
    }

    /// Replaces the names of lists by addresses. `resolve` returns [`to_address_rules`] of a list.
    pub fn with_addresses(
        mut self,
        resolve: impl Fn(&PeerSelector) -> Arc<[Allowed]>,
        list_members: impl Fn() -> Vec<IpAddr>,
    ) -> Result<NetworkPolicies, PoliciesTooLarge> {
        let members = std::cell::LazyCell::new(list_members);
        let mut combinations = 0;
        for side in [&mut self.rules.ingress, &mut self.rules.egress].into_iter().flatten() {
            for mut rule in std::mem::take(side) {
                let first = side.len();
                if let Some(selector) = rule.peer_list.and_then(|id| self.selectors.get(&id)) {
                    for mut resolved in resolve(selector).iter().cloned() {
                        resolved.ports.extend(rule.ports.iter().cloned());
                        side.push(resolved);
                    }
                } else {
                    if std::mem::take(&mut rule.except_members) {
                        let members = members.iter().copied().map(IpNet::from);
                        let inside = members.filter(|member| {
                            rule.networks.iter().any(|network| network.contains(member))
                        });
                        rule.except = aggregate_prefixes(rule.except.iter().copied().chain(inside));
                    }
                    side.push(rule);
                }
                for rule in side.iter().skip(first) {
                    combinations +=
                        (rule.networks.len() + rule.except.len()) * rule.ports.len().max(1);
                }
                if combinations > MAX_RESOLVED_COMBINATIONS {
                    return Err(PoliciesTooLarge);
                }
            }
        }
        sort_rules(&mut self.rules);
        Ok(self.rules)
    }
}

/// Makes the same policies always give the same configuration.
fn sort_rules(policies: &mut NetworkPolicies) {
    for side in [&mut policies.ingress, &mut policies.egress].into_iter().flatten() {
        side.sort_unstable();
        side.dedup();
    }
}

/// The peer lists that the policies of one namespace need.
#[derive(Debug, Default)]
pub struct NamespacePolicies {
    pub selectors: BTreeMap<PeerListId, Arc<PeerSelector>>,
    /// The pods that each policy selects, and its lists.
    policies: Vec<(Selector, Vec<PeerListId>)>,
}

impl NamespacePolicies {
    pub fn new<'a>(namespace: &str, policies: impl IntoIterator<Item = &'a NetworkPolicy>) -> Self {
        let mut result = Self::default();
        for policy in policies {
            let mut lists = Vec::new();
            for direction in [FlowDirection::Inbound, FlowDirection::Outbound] {
                let rules = list_rules(policy, direction).into_iter();
                for selector in rules.flat_map(|rule| rule.selectors(namespace)) {
                    lists.push(selector.id);
                    result.selectors.insert(selector.id, Arc::new(selector));
                }
            }
            let pods = policy.spec.as_ref().and_then(|spec| compile(spec.pod_selector.as_ref()));
            result.policies.extend(pods.filter(|_| !lists.is_empty()).map(|pods| (pods, lists)));
        }
        result
    }

    /// Returns the lists that a pod with `labels` may read.
    pub fn lists_for(&self, labels: &Labels) -> BTreeSet<PeerListId> {
        let selecting = self.policies.iter().filter(|(pods, _)| pods.matches(labels));
        selecting.flat_map(|(_, lists)| lists).copied().collect()
    }
}

/// An ingress or egress rule, as it is written.
struct PolicyRule<'a> {
    direction: FlowDirection,
    peers: &'a [NetworkPolicyPeer],
    ports: &'a [NetworkPolicyPort],
}

/// Returns the rules of `policy` that allow encrypted connections in `direction`.
fn list_rules(policy: &NetworkPolicy, direction: FlowDirection) -> Vec<PolicyRule<'_>> {
    // The generated policies are for the network. Their rules must not open anything inside ESP.
    let Some(spec) = policy.spec.as_ref().filter(|_| !transport::is_getvpn_policy(policy)) else {
        return Vec::new();
    };
    let rules: Vec<_> = match direction {
        _ if !restricts(spec, direction) => Vec::new(),
        FlowDirection::Inbound => {
            spec.ingress.iter().flatten().map(|rule| (&rule.from, &rule.ports)).collect()
        }
        FlowDirection::Outbound => {
            spec.egress.iter().flatten().map(|rule| (&rule.to, &rule.ports)).collect()
        }
    };
    let rules = rules.into_iter().map(|(peers, ports)| PolicyRule {
        direction,
        peers: peers.as_deref().unwrap_or_default(),
        ports: ports.as_deref().unwrap_or_default(),
    });
    rules.collect()
}

impl PolicyRule<'_> {
    /// Returns a selector for the ports that are the same for all peers, and one for the others.
    fn selectors(&self, namespace: &str) -> Vec<PeerSelector> {
        let mut named = self.ports.to_vec();
        named.retain(|port| {
            self.direction == FlowDirection::Outbound
                && matches!(port.port, Some(IntOrString::String(_)))
        });
        let mut selectors = Vec::new();
        if named.is_empty() || named.len() < self.ports.len() {
            selectors.extend(PeerSelector::new(namespace, self.peers, Vec::new()));
        }
        if !named.is_empty() {
            selectors.extend(PeerSelector::new(namespace, self.peers, named));
        }
        selectors
    }

    /// Returns a rule without ports for each `ipBlock`, or one for any peer.
    fn list_networks(&self, ip_blocks: IpBlocks) -> Vec<Allowed> {
        if self.peers.is_empty() {
            return vec![Allowed::default()];
        }
        let blocks = self.peers.iter().filter_map(|peer| {
            let block = peer.ip_block.as_ref().filter(|_| ip_blocks != IpBlocks::Nothing)?;
            let except = block.except.iter().flatten().filter_map(|text| text.parse().ok());
            Some(Allowed {
                networks: vec![block.cidr.parse::<IpNet>().ok()?.trunc()],
                except: aggregate_prefixes(except),
                except_members: ip_blocks == IpBlocks::ExceptMembers,
                ..Allowed::default()
            })
        });
        blocks.collect()
    }

    /// Returns the ports that are the same for all peers of `pod`, or `None` if the rule lists only
    /// others. A named port is the destination's.
    fn resolve_ports(&self, pod: &Identity) -> Option<Vec<AllowedPorts>> {
        let destination = (self.direction == FlowDirection::Inbound).then_some(pod);
        let found =
            sorted_unique(self.ports.iter().filter_map(|port| resolve_port(port, destination)));
        (self.ports.is_empty() || !found.is_empty()).then_some(found)
    }
}

fn resolve_port(port: &NetworkPolicyPort, pod: Option<&Identity>) -> Option<AllowedPorts> {
    let protocol = parse_protocol(Some(port.protocol.as_deref().unwrap_or("TCP")))?;
    let number = |number: i32| u16::try_from(number).ok();
    let ports = match &port.port {
        None => None,
        Some(IntOrString::Int(first)) => {
            let last = port.end_port.unwrap_or(*first);
            Some(Ports(number(*first)?..=number(last)?))
        }
        Some(IntOrString::String(_)) => return find_named_port(port, pod?).map(to_allowed_ports),
    };
    Some(AllowedPorts { protocol, ports })
}

/// Returns whether `policy` restricts the connections of `pod` in `direction`.
pub(crate) fn isolates(policy: &NetworkPolicy, pod: &Identity, direction: FlowDirection) -> bool {
    policy.spec.as_ref().is_some_and(|spec| {
        restricts(spec, direction)
            && compile(spec.pod_selector.as_ref()).is_some_and(|pods| pods.matches(&pod.labels))
    })
}

/// Returns whether any rule of `policy` has an `ipBlock`.
pub fn has_ip_block(policy: &NetworkPolicy) -> bool {
    policy.spec.iter().flat_map(peers_of).any(|it| it.ip_block.is_some())
}

fn peers_of(spec: &NetworkPolicySpec) -> impl Iterator<Item = &NetworkPolicyPeer> {
    let sources = spec.ingress.iter().flatten().flat_map(|it| &it.from);
    let destinations = spec.egress.iter().flatten().flat_map(|it| &it.to);
    sources.chain(destinations).flatten()
}

fn restricts(spec: &NetworkPolicySpec, direction: FlowDirection) -> bool {
    let types = spec.policy_types.as_deref().unwrap_or_default();
    let has_type = |policy_type: &str| types.iter().any(|listed| listed == policy_type);
    match direction {
        FlowDirection::Inbound => types.is_empty() || has_type("Ingress"),
        FlowDirection::Outbound if types.is_empty() => {
            spec.egress.iter().flatten().next().is_some()
        }
        FlowDirection::Outbound => has_type("Egress"),
    }
}
