//! Streams roster and Services from the operator to a group's members. See [`crds::feed`] for the
//! protocol.
//!
//! The updates contain member addresses and Services. They also tell a new pod when it can start.

mod former_members;
mod topic;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::feed::{FeedState, Frontend, LinkState, PortMap, PortMapping};
use crds::v1alpha1::{GroupMember, HeldBackNamespace, MigrationStep};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::objects::fingerprint;
use crate::objects::labels::Labels;
use crate::pods::admissions::{NamespaceAdmissions, current_step};
use crate::pods::network_policies::NamespacePolicies;
use crate::pods::services::shared::RemoteEndpoints;
use crate::pods::services::{
    StreamedService, parse_protocol, port_number, with_optional_frontends,
};
use crate::resources::group_member::pods::{all_containers, pod_ip_addresses};
use crate::resources::group_sharing::GroupKey;
use crate::resources::strictness::is_routed;
use crate::workload::Workload;

pub use former_members::VacantAddress;
pub use topic::{
    KeyWarning, MembershipTopic, POD_START_DELAY_AFTER_ELECTION, PodState, Subscriber,
};

/// The pods, Services and nodes that the operator publishes to group members.
#[derive(Debug, Default)]
pub struct ClusterState {
    pub namespaces: BTreeMap<String, NamespaceState>,
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// The cluster's Service CIDRs. Left empty if the operator cannot see every Service.
    pub service_networks: BTreeSet<IpNet>,
    /// The pods without a member that run, or may still be running.
    pub outsiders: Vec<Arc<Workload>>,
    /// Must be at least as recent as `outsiders`. Left empty if the operator cannot see every pod.
    pub vacant_addresses: Vec<VacantAddress>,
    /// Names of the nodes that are ready. The Pod objects of other nodes may be stale.
    pub ready_nodes: BTreeSet<String>,
    /// Unix time, in seconds, at which this operator replica became the leader.
    pub elected_at: i64,
}

/// What a group's members get of its links.
#[derive(Debug, Default)]
pub struct FeedLinks {
    pub states: BTreeMap<String, LinkState>,
    pub endpoints: RemoteEndpoints,
}

/// One namespace's member pods and Services.
#[derive(Debug, Default)]
pub struct NamespaceState {
    pub pods: Vec<AdmittedWorkload>,
    pub services: Vec<StreamedService>,
    /// The addresses of its Services and load balancers that the Internet routes.
    pub routed_addresses: Vec<IpAddr>,
    /// Whether `unprotect --now` has released the namespace's pods.
    pub is_released: bool,
    /// The `heldBack` entries of the namespace's GroupMembers, each with the group's
    /// `NAMESPACE/NAME`.
    pub held_back: Vec<(String, HeldBackNamespace)>,
    /// The groups in which a migration has made the namespace's pods encrypt, even if it has none.
    pub encrypting_groups: Vec<String>,
    pub labels: Arc<Labels>,
    /// Empty unless the namespace's members enforce them.
    pub policies: Arc<NamespacePolicies>,
    /// Version number of `pods`, used to skip unchanged namespaces. If `None`, the pods are always
    /// processed again.
    pub revision: Option<u64>,
}

/// A member pod that has not terminated or a host that has joined, and the groups that admit it.
#[derive(Clone, Debug, Default)]
pub struct AdmittedWorkload {
    pub workload: Arc<Workload>,
    /// Its groups as `NAMESPACE/NAME`, each with its progress in the migration from plaintext to
    /// encryption.
    pub groups: Vec<(String, MigrationStep)>,
    /// The groups that admitted the pod through a GroupMember that is now deleted or refused. Their
    /// members keep encrypting what they send to the pod.
    pub withdrawn_groups: Vec<String>,
    /// Whether no group accepts it, and all its GroupMembers leave. It cannot take steps then.
    pub is_let_go: bool,
    pub host_ports: Vec<(String, PortMapping)>,
}

impl AdmittedWorkload {
    /// Returns `None` for an outsider and for a finished pod.
    pub fn from_pod(
        workload: &Arc<Workload>,
        admissions: &NamespaceAdmissions<'_>,
    ) -> Option<Self> {
        let pod = workload.member_pod().filter(|_| !workload.is_finished)?;
        let admitted = admissions.for_pod(pod);
        Some(Self {
            workload: Arc::clone(workload),
            is_let_go: admitted.accepted.is_empty() && admissions.stops_encrypting(workload),
            groups: admitted.accepted.into_iter().map(to_group_and_step).collect(),
            withdrawn_groups: admitted
                .withdrawn
                .iter()
                .map(|(group, _)| GroupKey::from_group(group).to_string())
                .collect(),
            host_ports: build_host_port_mappings(pod),
        })
    }

    /// Returns `None` if the host has not joined.
    pub fn from_host((member, host): (&GroupMember, &Arc<Workload>)) -> Option<Self> {
        host.is_running.then(|| Self {
            workload: Arc::clone(host),
            groups: vec![to_group_and_step(member)],
            ..Self::default()
        })
    }
}

fn to_group_and_step(member: &GroupMember) -> (String, MigrationStep) {
    (GroupKey::from_member(member).to_string(), current_step(member))
}

/// Returns whether the node's `Ready` condition is true.
pub fn is_node_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|it| &it.conditions).flatten();
    conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

/// Returns for how much longer the pods of a node that has become unready stay fallback endpoints.
/// Kubernetes needs about as long to take that node's other pods out of their Services.
pub fn remaining_node_grace(node: &Node, since_epoch: Duration) -> Option<Duration> {
    const GRACE: Duration = Duration::from_secs(30);
    let mut conditions = node.status.iter().flat_map(|it| &it.conditions).flatten();
    let unready = conditions.find(|it| it.type_ == "Ready" && it.status != "True")?;
    let since = unready.last_transition_time.as_ref()?.0.as_second();
    (Duration::from_secs(since.try_into().ok()?) + GRACE).checked_sub(since_epoch)
}

/// Returns the pod's `hostPort` mappings. Ignores a mapping if its `hostIP` does not belong to the
/// pod's node, because a pod spec can claim any address.
fn build_host_port_mappings(pod: &Pod) -> Vec<(String, PortMapping)> {
    let hosts = pod.status.iter().flat_map(|it| &it.host_ips).flatten();
    let declared = all_containers(pod).flat_map(|it| &it.ports).flatten();
    let ports = declared.filter_map(|port| {
        let host_port = port_number(port.host_port?)?;
        let container_port = port_number(port.container_port)?;
        let protocol = parse_protocol(port.protocol.as_deref())?;
        let host_ip = port.host_ip.as_ref().and_then(|it| it.parse::<IpAddr>().ok());
        let hosts = hosts.clone().filter_map(|it| it.ip.parse::<IpAddr>().ok());
        let hosts =
            hosts.filter(|host| host_ip.is_none_or(|it| it.is_unspecified() || it == *host));
        let endpoints =
            pod_ip_addresses(pod).into_iter().map(|it| SocketAddr::new(it, container_port).into());
        let port = PortMapping {
            frontends: hosts.map(|host| Frontend::new(protocol, Some(host), host_port)).collect(),
            endpoints: endpoints.collect(),
        };
        Some((fingerprint::hash_hex(&(&pod.metadata.uid, protocol, host_port, host_ip)), port))
    });
    ports.filter(|(_, port)| !port.frontends.is_empty()).collect()
}

impl ClusterState {
    /// Returns the pods that can be trusted to hold their addresses.
    fn address_owners(&self) -> impl Iterator<Item = &Workload> {
        let members = self.namespaces.values().flat_map(|it| &it.pods);
        // A pod without a group may be in one whose GroupMember is not indexed yet.
        let members = members.filter(|member| !member.groups.is_empty());
        let all = members.map(|member| &member.workload).chain(&self.outsiders);
        all.map(AsRef::as_ref).filter(|pod| {
            pod.holds_addresses()
                && !pod.is_terminating
                && pod.node.as_ref().is_some_and(|node| self.ready_nodes.contains(node))
        })
    }

    /// Adds the nodes and Service addresses to a group's `items`, which already list its pods.
    /// Returns the Service ports that its members translate.
    ///
    /// `participants` holds the namespaces that use the group. The node must not translate any
    /// Service of the `locked` namespaces, because it would send plaintext to their pods.
    fn add_services(
        &self,
        items: &mut FeedState,
        published: Option<&FeedState>,
        participants: &BTreeSet<String>,
        locked: &BTreeSet<String>,
        remote: &RemoteEndpoints,
    ) -> PortMap<'_> {
        let mut ports = PortMap::new();
        items.nodes.clone_from(&self.nodes);
        items.service_networks.clone_from(&self.service_networks);
        items.internal.extend(self.nodes.iter().filter(|address| is_routed(**address)));
        let routed = self.namespaces.values().flat_map(|namespace| &namespace.routed_addresses);
        items.internal.extend(routed.filter(|address| {
            !self.service_networks.iter().any(|network| network.contains(*address))
        }));
        let led_to_members = |key| {
            let port = published.and_then(|it| it.ports.get(key));
            port.is_some_and(|it| it.frontends.iter().any(|it| !it.optional))
        };
        for (name, namespace) in &self.namespaces {
            let participates = participants.contains(name);
            for service in &namespace.services {
                // A Service is not left to the node just because its last member is gone. The node
                // may still have that endpoint, or learn of the next one first.
                let import = |key| service.import(key, remote).filter(|_| participates);
                let targets_members = (participates && service.targets_members)
                    || service.ports.keys().any(|key| import(key).is_some())
                    || locked.contains(name)
                    || service
                        .endpoints
                        .iter()
                        .any(|it| items.members.contains(it) || items.former_members.contains(it))
                    || items
                        .hosts
                        .keys()
                        .any(|network| service.endpoints.iter().any(|it| network.contains(it)))
                    || (service.endpoints.is_empty() && service.ports.keys().any(led_to_members));
                if targets_members {
                    ports.extend(service.ports.iter().map(|(key, port)| {
                        (key.as_str(), import(key).map_or(Cow::Borrowed(port), Cow::Owned))
                    }));
                    continue;
                }
                if !participates && let Some((key, port)) = service.block_for(&items.members) {
                    ports.insert(key, Cow::Borrowed(port));
                    continue;
                }
                if !self.service_networks.is_empty() {
                    items.passed.extend(&service.cluster_addresses);
                }
                if participates && service.is_candidate {
                    for (key, port) in &service.ports {
                        ports.insert(key, Cow::Owned(with_optional_frontends(port.clone())));
                    }
                }
            }
        }
        ports
    }
}
