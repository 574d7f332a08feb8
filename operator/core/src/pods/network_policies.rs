//! Resolves NetworkPolicies to addresses and ports, so that members can enforce the policies on the
//! packets inside ESP.
//!
//! A policy selects local pods and their peers. Encrypted traffic has two kinds of peer:
//!
//! * Member pods. They run in namespaces that share a group with the local pod.
//! * Hosts behind a gateway. Only an `ipBlock` can select them.

pub(crate) mod transport;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::feed::FlowDirection;
use crds::member_config::Ports;
use crds::member_config::network_policies::{Allowed, AllowedPorts, NetworkPolicies};
use crds::pair_keys::Owner;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt};

use crate::objects::fingerprint;
use crate::objects::list_utils::sorted_unique;
use crate::pods::services::parse_protocol;
use crate::workload::Identity;

pub use crate::objects::labels::Labels;
pub use transport::{
    OperatorPods, VpnTrafficPolicyOptions, build_vpn_traffic_policy, filters_encrypted_flows,
};

/// Maximum number of combinations of a peer and a port in the policies that select one pod.
pub const MAX_RULE_COMBINATIONS: usize = 20_000;
/// Maximum number of combinations of a network and a port that those policies resolve to.
pub const MAX_RESOLVED_COMBINATIONS: usize = 250_000;

/// What an `ipBlock` matches, which differs between network plugins.
#[derive(Clone, Copy, Debug, Default)]
pub enum IpBlocks<'a> {
    #[default]
    AllAddresses,
    /// No pod, as on Cilium. The value holds the addresses of all members.
    ExceptMembers(&'a [IpAddr]),
    /// No pod, in groups that encrypt only between pods.
    Nothing,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the NetworkPolicies of this pod have more than {MAX_RULE_COMBINATIONS} combinations of a peer and a port, or resolve to more than {MAX_RESOLVED_COMBINATIONS}; its encrypted connections are denied until they are smaller"
)]
pub struct PoliciesTooLarge;

/// A pod with the data needed to evaluate NetworkPolicies.
#[derive(Clone, Copy, Debug)]
pub struct NetworkPolicyPodInfo<'a> {
    pub pod: &'a Identity,
    /// The labels of the pod's namespace.
    pub namespace: &'a Labels,
}

/// Computes a pod's allowed ingress and egress from the NetworkPolicies in the pod's namespace.
/// `local` is the pod to evaluate, and `members` lists its possible peers.
pub fn compute_allowed_traffic<'a>(
    local: NetworkPolicyPodInfo<'_>,
    policies: impl IntoIterator<Item = &'a NetworkPolicy>,
    members: &[NetworkPolicyPodInfo<'_>],
    ip_blocks: IpBlocks<'_>,
) -> Result<NetworkPolicies, PoliciesTooLarge> {
    let mut allowed = NetworkPolicies::default();
    let resolver = NetworkPolicyResolver { local, members, ip_blocks };
    let mut budget = Budget::default();
    for policy in policies {
        let Some(spec) = &policy.spec else { continue };
        // The generated policies are for the network. Their rules must not open anything inside ESP.
        let applies = !transport::is_getvpn_policy(policy);
        if isolates(policy, local.pod, FlowDirection::Inbound) {
            let side = allowed.ingress.get_or_insert_default();
            for rule in spec.ingress.iter().flatten().filter(|_| applies) {
                budget.add_rule(side, &rule.from, &rule.ports, || {
                    resolver.resolve_ingress_rule(rule)
                })?;
            }
        }
        if isolates(policy, local.pod, FlowDirection::Outbound) {
            let side = allowed.egress.get_or_insert_default();
            for rule in spec.egress.iter().flatten().filter(|_| applies) {
                budget
                    .add_rule(side, &rule.to, &rule.ports, || resolver.resolve_egress_rule(rule))?;
            }
        }
    }
    let sides = [&mut allowed.ingress, &mut allowed.egress];
    for side in sides.into_iter().flatten() {
        // Sort and deduplicate, so that the same policies always produce the same configuration.
        side.sort_unstable();
        side.dedup();
    }
    Ok(allowed)
}

/// The size of one pod's rules so far.
#[derive(Default)]
struct Budget {
    written: usize,
    resolved: usize,
}

impl Budget {
    fn add_rule(
        &mut self,
        side: &mut Vec<Allowed>,
        peers: &Option<Vec<NetworkPolicyPeer>>,
        ports: &Option<Vec<NetworkPolicyPort>>,
        resolve: impl FnOnce() -> Vec<Allowed>,
    ) -> Result<(), PoliciesTooLarge> {
        self.written +=
            peers.iter().flatten().count().max(1) * ports.iter().flatten().count().max(1);
        if self.written > MAX_RULE_COMBINATIONS {
            return Err(PoliciesTooLarge);
        }
        for allowed in resolve() {
            self.resolved +=
                (allowed.networks.len() + allowed.except.len()) * allowed.ports.len().max(1);
            side.push(allowed);
        }
        (self.resolved <= MAX_RESOLVED_COMBINATIONS).then_some(()).ok_or(PoliciesTooLarge)
    }
}

/// Returns whether `policy` restricts the connections of `pod` in `direction`.
pub(crate) fn isolates(policy: &NetworkPolicy, pod: &Identity, direction: FlowDirection) -> bool {
    policy.spec.as_ref().is_some_and(|spec| {
        let (ingress, egress) = policy_types(spec);
        let restricts = match direction {
            FlowDirection::Inbound => ingress,
            FlowDirection::Outbound => egress,
        };
        restricts && selector_matches(spec.pod_selector.as_ref(), &pod.labels)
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

/// Returns whether a change to the pods in `namespace` can affect what `policy` allows for `pod`.
pub fn depends_on_namespace(
    pod: &Identity,
    policy: &NetworkPolicy,
    namespace: &str,
    namespace_labels: &Labels,
) -> bool {
    let applies = |it: &&NetworkPolicySpec| selector_matches(it.pod_selector.as_ref(), &pod.labels);
    let Some(spec) = policy.spec.as_ref().filter(applies) else {
        return false;
    };
    if transport::is_getvpn_policy(policy) {
        return false;
    }
    peers_of(spec).any(|peer| selects_namespace(pod, peer, namespace, namespace_labels))
        || spec.egress.iter().flatten().any(|rule| {
            rule.to.as_ref().is_none_or(Vec::is_empty)
                && rule.ports.iter().flatten().any(is_named_port)
        })
}

/// Returns whether `peer` can match pods in a namespace. `name` and `labels` describe that
/// namespace. Without a `namespaceSelector`, a peer matches only the local pod's namespace.
fn selects_namespace(
    local: &Identity,
    peer: &NetworkPolicyPeer,
    name: &str,
    labels: &Labels,
) -> bool {
    peer.ip_block.is_none()
        && match &peer.namespace_selector {
            Some(selector) => selector_matches(Some(selector), labels),
            None => name == local.namespace,
        }
}

fn is_named_port(port: &NetworkPolicyPort) -> bool {
    matches!(port.port, Some(IntOrString::String(_)))
}

/// Returns `(restricts_ingress, restricts_egress)` for a NetworkPolicy.
fn policy_types(spec: &NetworkPolicySpec) -> (bool, bool) {
    match &spec.policy_types {
        Some(types) if !types.is_empty() => {
            let has_type = |policy_type: &str| types.iter().any(|it| it == policy_type);
            (has_type("Ingress"), has_type("Egress"))
        }
        _ => (true, spec.egress.as_ref().is_some_and(|rules| !rules.is_empty())),
    }
}

/// Returns whether `selector` matches `object_labels`. An absent or empty selector matches
/// everything.
fn selector_matches(selector: Option<&LabelSelector>, object_labels: &Labels) -> bool {
    let Some(selector) = selector else {
        return true;
    };
    // Treat the selector as matching nothing if `matchExpressions` has an unknown operator.
    Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(object_labels))
}

/// The inputs for resolving NetworkPolicy rules: the selected pod and its possible peers.
struct NetworkPolicyResolver<'a> {
    local: NetworkPolicyPodInfo<'a>,
    members: &'a [NetworkPolicyPodInfo<'a>],
    ip_blocks: IpBlocks<'a>,
}

impl NetworkPolicyResolver<'_> {
    fn resolve_ingress_rule(&self, rule: &NetworkPolicyIngressRule) -> Vec<Allowed> {
        let rule_ports = rule.ports.as_deref().unwrap_or_default();
        // Look up named ports in the local pod, which is the destination of ingress traffic.
        let Some(ports) = resolve_ports(rule_ports, Some(self.local.pod)) else {
            return Vec::new();
        };
        let peers = rule.from.as_deref().unwrap_or_default();
        self.resolve_peers(peers)
            .into_iter()
            .map(|peer_networks| peer_networks.with_ports(&ports))
            .collect()
    }

    fn resolve_egress_rule(&self, rule: &NetworkPolicyEgressRule) -> Vec<Allowed> {
        let rule_ports = rule.ports.as_deref().unwrap_or_default();
        let peers = rule.to.as_deref().unwrap_or_default();
        let mut found = Vec::new();
        if let Some(ports) = resolve_ports(rule_ports, None) {
            found.extend(
                self.resolve_peers(peers)
                    .into_iter()
                    .map(|peer_networks| peer_networks.with_ports(&ports)),
            );
        }
        // Resolve named ports separately for each peer pod, because the port number can differ
        // between pods.
        let mut named = rule_ports.to_vec();
        named.retain(is_named_port);
        if named.is_empty() {
            return found;
        }
        let mut by_ports: BTreeMap<Vec<AllowedPorts>, Vec<_>> = BTreeMap::new();
        for member in self.selected_members(peers) {
            if let Some(ports) = resolve_ports(&named, Some(member.pod)) {
                by_ports.entry(ports).or_default().push(member);
            }
        }
        found.extend(
            by_ports.into_iter().filter_map(|(ports, pods)| {
                Some(PeerNetworks::from_pods(&pods)?.with_ports(&ports))
            }),
        );
        found
    }

    /// Resolves a rule's `peers` to networks. An empty list matches any address.
    fn resolve_peers(&self, peers: &[NetworkPolicyPeer]) -> Vec<PeerNetworks> {
        if peers.is_empty() {
            return vec![PeerNetworks::default()];
        }
        let blocks = peers.iter().filter_map(|peer| {
            let block = peer.ip_block.as_ref()?;
            let network = block.cidr.parse::<IpNet>().ok()?.trunc();
            let except = block.except.iter().flatten().filter_map(|it| it.parse().ok());
            let members = match self.ip_blocks {
                IpBlocks::AllAddresses => &[],
                IpBlocks::ExceptMembers(addresses) => addresses,
                IpBlocks::Nothing => return None,
            };
            let members = members.iter().filter(|it| network.contains(*it));
            Some(PeerNetworks {
                networks: vec![network],
                except: aggregate_prefixes(except.chain(members.map(|it| IpNet::from(*it)))),
                owners: BTreeMap::new(),
            })
        });
        let selected = PeerNetworks::from_pods(&self.selected_members(peers));
        blocks.chain(selected).collect()
    }

    /// Returns the member pods that match a NetworkPolicy rule's peer list. An empty list matches
    /// all member pods.
    fn selected_members(&self, peers: &[NetworkPolicyPeer]) -> Vec<&NetworkPolicyPodInfo<'_>> {
        let selects_pod = |peer: &NetworkPolicyPeer, member: &NetworkPolicyPodInfo<'_>| {
            selects_namespace(self.local.pod, peer, &member.pod.namespace, member.namespace)
                && selector_matches(peer.pod_selector.as_ref(), &member.pod.labels)
        };
        let members = self.members.iter();
        let selected = members
            .filter(|member| peers.is_empty() || peers.iter().any(|it| selects_pod(it, member)));
        selected.collect()
    }
}

/// The remote addresses of a rule. An empty `networks` matches any address.
#[derive(Clone, Debug, Default)]
struct PeerNetworks {
    networks: Vec<IpNet>,
    except: Vec<IpNet>,
    owners: BTreeMap<IpAddr, Vec<Owner>>,
}

impl PeerNetworks {
    /// Returns `None` if no pod has an address.
    fn from_pods(pods: &[&NetworkPolicyPodInfo<'_>]) -> Option<Self> {
        let mut owners = BTreeMap::<_, Vec<_>>::new();
        for NetworkPolicyPodInfo { pod, .. } in pods {
            for address in &pod.addresses {
                owners.entry(*address).or_default().push(fingerprint::owner(&pod.uid));
            }
        }
        let networks = aggregate_prefixes(owners.keys().copied().map(IpNet::from));
        (!networks.is_empty()).then_some(Self { networks, except: Vec::new(), owners })
    }

    fn with_ports(self, ports: &[AllowedPorts]) -> Allowed {
        Allowed {
            networks: self.networks,
            except: self.except,
            owners: self.owners,
            ports: ports.to_vec(),
        }
    }
}

fn aggregate_prefixes(networks: impl Iterator<Item = IpNet>) -> Vec<IpNet> {
    let mut networks = IpNet::aggregate(&networks.collect());
    networks.sort_unstable();
    networks
}

/// Resolves a rule's ports against `pod`. Without a pod, named ports are skipped. Returns `None` if
/// the rule lists ports but none resolves.
fn resolve_ports(
    rule_ports: &[NetworkPolicyPort],
    pod: Option<&Identity>,
) -> Option<Vec<AllowedPorts>> {
    if rule_ports.is_empty() {
        return Some(Vec::new());
    }
    let found = sorted_unique(rule_ports.iter().filter_map(|port| resolve_port(port, pod)));
    (!found.is_empty()).then_some(found)
}

fn resolve_port(port: &NetworkPolicyPort, pod: Option<&Identity>) -> Option<AllowedPorts> {
    let protocol_name = port.protocol.as_deref().unwrap_or("TCP");
    let protocol = parse_protocol(Some(protocol_name))?;
    let number = |number: i32| u16::try_from(number).ok();
    let ports = match &port.port {
        None => None,
        Some(IntOrString::Int(first)) => {
            let last = port.end_port.unwrap_or(*first);
            Some(Ports(number(*first)?..=number(last)?))
        }
        Some(IntOrString::String(name)) => {
            let port = pod?.ports.iter().find(|port| {
                port.name.as_ref() == Some(name)
                    && port.protocol.as_deref().unwrap_or("TCP") == protocol_name
            })?;
            let port = number(port.container_port)?;
            Some(Ports(port..=port))
        }
    };
    Some(AllowedPorts { protocol, ports })
}
