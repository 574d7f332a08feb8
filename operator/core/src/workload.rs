//! The operator's one description of a member pod, an outsider or a host.

mod driver;
mod member;
mod trim;

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use crds::node_member::PodName;
use crds::v1alpha1::GroupMember;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::objects::labels::{self, Labels};
use crate::resources::group_member::pods::{
    all_containers, group_members_for_labels, has_sidecar, is_finished, pod_ip_addresses,
    runs_member, uses_host_network, uses_node_agent, workload_name,
};
use crate::resources::host;
use crate::resources::pod_selection::{PodLabels, SelectorIndex};

pub use driver::Driver;
pub use member::{MemberState, REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY};

/// Grace period in seconds during which a new pod may be without keys.
const STARTUP_GRACE_SECONDS: i64 = 60;
/// The pod condition that is true while the pod's network exists.
const SANDBOX_CONDITION: &str = "PodReadyToStartContainers";

/// A pod, or a host that a GroupMember describes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Workload {
    pub identity: Identity,
    /// Whether the pod's phase is `Running`, or the host has joined.
    pub is_running: bool,
    /// Whether the kubelet reports that the pod's network does not exist. The pod's status may
    /// still show an earlier address.
    pub has_lost_sandbox: bool,
    /// Unix time, in seconds, of the last start of the pod or one of its containers. If two Pod
    /// objects have the same address, the one that started earlier is stale.
    pub started_at: i64,
    pub member: MemberState,
    /// Kept only for a pod that runs a member or has a role, because outsiders can be very many.
    /// A member pod lacks most of its spec. Before reading another field, keep it in `trim`.
    pub pod: Option<Arc<Pod>>,
}

/// The part of a workload that the configurations of other members depend on. It rarely changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Identity {
    /// A host has the UID and the name of its GroupMember.
    pub uid: String,
    pub namespace: String,
    pub name: String,
    /// The name under which its traffic is summed, such as that of its Deployment.
    pub owner: String,
    pub kind: Kind,
    /// `None` for a host, and for a pod that is not scheduled.
    pub node: Option<String>,
    pub labels: Arc<Labels>,
    /// Only those that name GroupMembers.
    pub annotations: Arc<Labels>,
    /// The primary address comes first. Empty until the kubelet has reported them.
    pub addresses: Vec<IpAddr>,
    /// The addresses of a host and the networks behind it. Empty for a pod.
    pub networks: Vec<IpNet>,
    /// The named ports of a member pod.
    pub ports: Vec<ContainerPort>,
    pub created: Option<Time>,
    pub uses_host_network: bool,
    pub driver: Option<Driver>,
    /// Whether it is being deleted. It may run for hours, or have released its addresses.
    pub is_terminating: bool,
    pub is_finished: bool,
}

/// What runs a workload's member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// A pod without a member.
    #[default]
    Outsider,
    Sidecar,
    OnNode,
    Host,
}

impl Deref for Workload {
    type Target = Identity;

    fn deref(&self) -> &Identity {
        &self.identity
    }
}

impl Workload {
    pub fn from_pod(mut pod: Pod) -> Self {
        let kind = match runs_member(&pod) {
            false => Kind::Outsider,
            true if uses_node_agent(&pod) => Kind::OnNode,
            true => Kind::Sidecar,
        };
        let names_members = [labels::GROUP_MEMBERS_ANNOTATION, labels::INJECTED_ANNOTATION];
        let annotations = pod
            .metadata
            .annotations
            .iter()
            .flatten()
            .filter(|(key, _)| names_members.contains(&key.as_str()))
            .map(|(key, value)| (key.clone(), value.clone()));
        let ports = all_containers(&pod)
            .flat_map(|container| &container.ports)
            .flatten()
            .filter(|port| port.name.is_some() && kind != Kind::Outsider);
        let identity = Identity {
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: pod.metadata.name.clone().unwrap_or_default(),
            owner: workload_name(&pod).to_owned(),
            kind,
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            labels: Arc::new(labels::get_all(&pod.metadata).clone()),
            annotations: Arc::new(annotations.collect()),
            addresses: pod_ip_addresses(&pod),
            networks: Vec::new(),
            ports: ports.cloned().collect(),
            created: pod.metadata.creation_timestamp.clone(),
            uses_host_network: uses_host_network(&pod),
            driver: Driver::from_pod(&pod),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            is_finished: is_finished(&pod),
        };
        if kind != Kind::Outsider {
            trim::trim_member_pod(&mut pod);
        }
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let is_kept = has_sidecar(&pod) || uses_node_agent(&pod) || identity.role().is_some();
        Self {
            identity,
            is_running: phase == Some("Running"),
            has_lost_sandbox: has_lost_sandbox(&pod),
            started_at: last_start_time(&pod),
            member: MemberState::from_pod(&pod),
            pod: is_kept.then(|| Arc::new(pod)),
        }
    }

    /// Describes the host of `member`, with the addresses that the operator has accepted.
    pub fn from_host(member: &GroupMember) -> Self {
        let name = member.metadata.name.clone().unwrap_or_default();
        Self {
            identity: Identity {
                uid: member.metadata.uid.clone().unwrap_or_default(),
                namespace: member.metadata.namespace.clone().unwrap_or_default(),
                owner: name.clone(),
                name,
                kind: Kind::Host,
                addresses: host::addresses(member),
                networks: host::networks(member),
                is_terminating: member.metadata.deletion_timestamp.is_some(),
                ..Identity::default()
            },
            is_running: host::is_on_roster(member),
            ..Self::default()
        }
    }

    /// Returns whether this is a pod that has addresses of its own, and has not released them.
    pub fn holds_addresses(&self) -> bool {
        self.node.is_some()
            && !(self.addresses.is_empty()
                || self.has_lost_sandbox
                || self.is_finished
                || self.uses_host_network)
    }

    /// Returns whether this is a member pod that has not finished and is not shutting down.
    pub fn counts_as_member(&self) -> bool {
        self.is_member_pod()
            && !(self.is_finished || self.is_terminating || self.member.has_completed)
    }

    /// Returns the Pod object if the pod runs a member.
    pub fn member_pod(&self) -> Option<&Pod> {
        self.pod.as_deref().filter(|_| self.is_member_pod())
    }
}

impl Identity {
    pub fn is_member_pod(&self) -> bool {
        matches!(self.kind, Kind::Sidecar | Kind::OnNode)
    }

    /// Returns whether it has an address, and is neither terminating nor finished.
    pub fn is_active(&self) -> bool {
        !(self.is_terminating || self.is_finished || self.addresses.is_empty())
    }

    pub fn role(&self) -> Option<&str> {
        self.labels.get(labels::ROLE_LABEL).map(String::as_str)
    }

    pub fn has_opted_out(&self) -> bool {
        let label = self.labels.get(labels::POD_INJECT_LABEL);
        label.is_some_and(|value| value == labels::INJECT_DISABLED)
    }

    /// Returns whether the pod has opted out and still has its member. A sidecar cannot leave.
    pub fn is_leaving(&self) -> bool {
        self.kind == Kind::OnNode && self.has_opted_out()
    }

    /// Returns whether the pod is too new to be expected to have registered.
    pub fn is_in_startup_grace_period(&self, now: &Time) -> bool {
        self.created.as_ref().is_some_and(|created| {
            now.0.as_second().saturating_sub(created.0.as_second()) < STARTUP_GRACE_SECONDS
        })
    }

    /// Formats the pod's name and node for a message.
    pub fn describe(&self) -> String {
        match &self.node {
            Some(node) => format!("`{}` on node `{node}`", self.name),
            None => format!("`{}`", self.name),
        }
    }

    pub fn pod_name(&self) -> PodName {
        PodName {
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            uid: self.uid.clone(),
        }
    }

    pub fn pod_labels(&self) -> PodLabels<'_> {
        PodLabels { labels: &self.labels, annotations: &self.annotations }
    }

    /// Returns the GroupMembers that select the pod, or that its member was injected for.
    pub fn group_members<'a>(&self, members: &SelectorIndex<'a>) -> Vec<&'a GroupMember> {
        match self.kind {
            Kind::Outsider => members.members_for_pod(self.pod_labels()).unwrap_or_default(),
            Kind::Sidecar | Kind::OnNode => group_members_for_labels(self.pod_labels(), members),
            Kind::Host => Vec::from_iter(members.get(&self.name)),
        }
    }
}

/// See [`Workload::has_lost_sandbox`].
pub fn has_lost_sandbox(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
    conditions.any(|condition| condition.type_ == SANDBOX_CONDITION && condition.status == "False")
}

fn last_start_time(pod: &Pod) -> i64 {
    let status = || pod.status.iter();
    let sandbox = status()
        .flat_map(|it| &it.conditions)
        .flatten()
        .filter(|it| it.type_ == SANDBOX_CONDITION && it.status == "True")
        .filter_map(|it| it.last_transition_time.as_ref());
    let containers = status()
        .flat_map(|it| &it.container_statuses)
        .flatten()
        .filter_map(|it| it.state.as_ref()?.running.as_ref()?.started_at.as_ref());
    let times = sandbox.chain(containers).chain(&pod.metadata.creation_timestamp);
    times.map(|it| it.0.as_second()).max().unwrap_or_default()
}
