//! Streams cluster state updates from the operator to a group's members. See [`crds::feed`] for the
//! protocol.
//!
//! The updates contain member addresses and Services. They also tell a new pod when it can start.

mod topic;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::feed::{FeedState, Frontend, PortMap, PortMapping};
use crds::v1alpha1::MigrationStep;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;

use crate::group_member::pods::{
    all_containers, group_members_for_pod, is_finished, is_finished_or_terminating,
    pod_ip_addresses,
};
use crate::group_sharing::GroupKey;
use crate::pod_selection::SelectorIndex;
use crate::services::{StreamedService, parse_protocol, port_number};
use crate::{fingerprint, labels};

pub use topic::{MembershipTopic, PodState, Subscriber};

/// The pods, Services and nodes that the operator publishes to group members.
#[derive(Debug, Default)]
pub struct ClusterState {
    pub namespaces: BTreeMap<String, NamespaceState>,
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// The cluster's Service CIDRs. Left empty if the operator cannot see every Service.
    pub service_networks: BTreeSet<IpNet>,
}

/// One namespace's member pods and Services.
#[derive(Debug, Default)]
pub struct NamespaceState {
    pub pods: Vec<PublishedMemberPod>,
    pub services: Vec<StreamedService>,
    /// Version number of `pods`, used to skip unchanged namespaces. If `None`, the pods are always
    /// processed again.
    pub revision: Option<u64>,
}

/// A member pod that has not terminated.
#[derive(Clone, Debug, Default)]
pub struct PublishedMemberPod {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub is_terminating: bool,
    pub node: String,
    /// The pod IPs. Empty until the kubelet has reported them.
    pub addresses: Vec<IpAddr>,
    /// The pod's groups as `NAMESPACE/NAME`, each with the pod's progress in the migration from
    /// plaintext to encryption.
    ///
    /// A group stays in this list even if it no longer allows the pod's namespace. The pod then
    /// loses connectivity to the group. If the group were omitted, its members would treat the pod
    /// as a non-member and send it plaintext.
    pub groups: Vec<(String, MigrationStep)>,
    pub host_ports: Vec<(String, PortMapping)>,
}

impl PublishedMemberPod {
    /// Extracts the pod details that the operator publishes to other members. Returns `None` for
    /// non-member, finished and `hostNetwork` pods.
    ///
    /// `members` indexes the GroupMembers in the pod's namespace.
    pub fn new(pod: &Pod, members: &SelectorIndex<'_>) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let is_member = labels::role(&pod.metadata) == Some(labels::ROLE_MEMBER);
        if !is_member || is_finished(pod) || spec.host_network == Some(true) {
            return None;
        }
        let groups = group_members_for_pod(pod, members).into_iter();
        Some(Self {
            uid: pod.metadata.uid.clone()?,
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: pod.metadata.name.clone().unwrap_or_default(),
            is_terminating: is_finished_or_terminating(pod),
            node: spec.node_name.clone().unwrap_or_default(),
            addresses: pod_ip_addresses(pod),
            groups: groups
                .map(|it| {
                    (
                        GroupKey::from_member(it).to_string(),
                        it.migration().map(|it| it.step).unwrap_or_default(),
                    )
                })
                .collect(),
            host_ports: build_host_port_mappings(pod),
        })
    }
}

/// Returns the pod's `hostPort` mappings. Ignores a mapping if its `hostIP` does not belong to the
/// pod's node, because a pod spec can claim any address.
fn build_host_port_mappings(pod: &Pod) -> Vec<(String, PortMapping)> {
    let hosts = pod.status.iter().flat_map(|it| &it.host_ips).flatten();
    let declared = all_containers(pod).flat_map(|it| &it.ports).flatten();
    let ports = declared.filter_map(|port| {
        let (host_port, container_port) = (
            port_number(port.host_port?)?,
            port_number(port.container_port)?,
        );
        let protocol = parse_protocol(port.protocol.as_deref())?;
        let host_ip = port
            .host_ip
            .as_ref()
            .and_then(|it| it.parse::<IpAddr>().ok());
        let hosts = hosts.clone().filter_map(|it| it.ip.parse::<IpAddr>().ok());
        let hosts =
            hosts.filter(|host| host_ip.is_none_or(|it| it.is_unspecified() || it == *host));
        let endpoints = pod_ip_addresses(pod)
            .into_iter()
            .map(|it| SocketAddr::new(it, container_port).into());
        let port = PortMapping {
            frontends: hosts
                .map(|host| Frontend::new(protocol, Some(host), host_port))
                .collect(),
            endpoints: endpoints.collect(),
        };
        Some((
            fingerprint::hash_hex(&(&pod.metadata.uid, protocol, host_port, host_ip)),
            port,
        ))
    });
    ports
        .filter(|(_, port)| !port.frontends.is_empty())
        .collect()
}

impl ClusterState {
    /// Selects the cluster state that one group's members need. Returns this state and the Service
    /// port mappings.
    ///
    /// `members` holds the IP addresses of the group's pods. `participants` holds the namespaces
    /// that use the group.
    fn build_state_for_group(
        &self,
        members: BTreeSet<IpAddr>,
        participants: &BTreeSet<String>,
    ) -> (FeedState, PortMap<'_>) {
        let mut ports = PortMap::new();
        let mut items = FeedState {
            nodes: self.nodes.clone(),
            service_networks: self.service_networks.clone(),
            ..FeedState::default()
        };
        for (name, namespace) in &self.namespaces {
            let participates = participants.contains(name);
            for service in &namespace.services {
                let targets_members = (participates && service.targets_members)
                    || service.endpoints.iter().any(|it| members.contains(it));
                if targets_members {
                    ports.extend(
                        service
                            .ports
                            .iter()
                            .map(|(key, port)| (key.as_str(), Cow::Borrowed(port))),
                    );
                    continue;
                }
                if !self.service_networks.is_empty() {
                    items.passed.extend(&service.cluster_addresses);
                }
                if participates && service.is_candidate {
                    for (key, port) in &service.ports {
                        let mut port = port.clone();
                        let frontends = port.frontends.into_iter();
                        port.frontends = frontends
                            .map(|it| Frontend {
                                optional: true,
                                ..it
                            })
                            .collect();
                        ports.insert(key, Cow::Owned(port));
                    }
                }
            }
        }
        (FeedState { members, ..items }, ports)
    }
}
