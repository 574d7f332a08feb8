//! The operator's side of the feed ([`crds::feed`]). The feed publishes cluster state to a group's
//! members and signals when a new pod may start.

mod topic;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::feed::{Frontend, Items, Port, Ports};
use crds::v1alpha1::MigrationStep;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;

use crate::group_member::pods::{
    addresses, containers, group_members_for_pod, is_finished, is_finished_or_terminating,
};
use crate::selection::SelectorIndex;
use crate::services::{FeedService, parse_protocol, port_number};
use crate::sharing::GroupKey;
use crate::{fingerprint, labels};

pub use topic::{PodState, Subscriber, Topic};

/// The cluster state from which the feeds of all groups are built.
#[derive(Debug, Default)]
pub struct Cluster {
    pub namespaces: BTreeMap<String, Namespace>,
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// The Service CIDRs. Empty unless the operator knows all Services.
    pub service_networks: BTreeSet<IpNet>,
}

/// The member pods and the Services of a namespace.
#[derive(Debug, Default)]
pub struct Namespace {
    pub pods: Vec<RosterPod>,
    pub services: Vec<FeedService>,
    /// Revision of `pods`. If set, a `Topic` skips reprocessing the pods while the revision is
    /// unchanged.
    pub revision: Option<u64>,
}

/// A member pod that has not terminated.
#[derive(Clone, Debug, Default)]
pub struct RosterPod {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub is_terminating: bool,
    pub node: String,
    /// The pod IPs. Empty until the kubelet has reported them.
    pub addresses: Vec<IpAddr>,
    /// The groups (`NAMESPACE/NAME`) that the pod's GroupMembers reference, each with the pod's
    /// migration step.
    ///
    /// Includes groups that do not allow the pod's namespace. Pods of a namespace whose access was
    /// withdrawn therefore lose connectivity instead of being sent unencrypted packets.
    pub groups: Vec<(String, MigrationStep)>,
    pub host_ports: Vec<(String, Port)>,
}

impl RosterPod {
    /// Builds the roster entry for `pod`, or returns `None` if the pod belongs on no roster.
    /// `members` are the GroupMembers of the pod's namespace.
    pub fn new(pod: &Pod, members: &SelectorIndex<'_>) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let is_member = labels::role(&pod.metadata) == Some(labels::MEMBER);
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
            addresses: addresses(pod),
            groups: groups
                .map(|it| {
                    (
                        GroupKey::from_member(it).to_string(),
                        it.migration().map(|it| it.step).unwrap_or_default(),
                    )
                })
                .collect(),
            host_ports: host_ports(pod),
        })
    }
}

/// Returns the pod's host ports on its node's addresses. A `hostIP` that is not a node address is
/// ignored, because a pod author can set any address there.
fn host_ports(pod: &Pod) -> Vec<(String, Port)> {
    let hosts = pod.status.iter().flat_map(|it| &it.host_ips).flatten();
    let declared = containers(pod).flat_map(|it| &it.ports).flatten();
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
        let endpoints = addresses(pod)
            .into_iter()
            .map(|it| SocketAddr::new(it, container_port).into());
        let port = Port {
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

impl Cluster {
    /// Returns the feed items and, separately, the Service ports for a group whose roster is
    /// `members`. `participants` are the namespaces that participate in the group.
    fn items(
        &self,
        members: BTreeSet<IpAddr>,
        participants: &BTreeSet<String>,
    ) -> (Items, Ports<'_>) {
        let mut ports = Ports::new();
        let mut items = Items {
            nodes: self.nodes.clone(),
            service_networks: self.service_networks.clone(),
            ..Items::default()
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
        (Items { members, ..items }, ports)
    }
}
