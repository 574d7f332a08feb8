//! Pods with a sidecar, as far as their status tells.

use std::net::IpAddr;

use crds::node_member::{ANNOTATION, WAIT_CONTAINER};
use crds::pod::{CONTAINER, NO_TUN_DEVICE};
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::labels;
use crate::selection::{PodLabels, Selectors};

/// For how many seconds a new pod may be without keys before that is a fault.
const STARTING_SECONDS: i64 = 60;

/// Reason of a pod, and of its GroupMember, while the agent that should run its member does not run.
pub const NODE_AGENT_UNAVAILABLE: &str = "NodeAgentUnavailable";

/// A pod with a sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberPod {
    pub name: String,
    /// Its identity among pods.
    pub uid: String,
    /// Its address; none before it has one.
    pub address: Option<IpAddr>,
    /// The node it runs on; none before it is scheduled.
    pub node: Option<String>,
    /// When it was made.
    pub made: Option<Time>,
    /// Whether it does its work and ends, as that of a Job does.
    pub ends: bool,
    /// Whether the sidecar says that it holds keys and receives.
    pub ready: bool,
    /// Whether its member runs outside of it, by the agent of its node.
    pub on_node: bool,
    /// Image of the sidecar; none for a pod whose sidecar was taken away.
    pub sidecar_image: Option<String>,
    /// Why the sidecar does not run, in one CamelCase word.
    pub waiting: Option<String>,
    /// Whether the sidecar ended because there is no TUN device.
    pub no_tun_device: bool,
}

/// Those of `members` by which the pod takes part, or is to: it was made with them, or has a sidecar and is chosen by them since.
pub fn concerned<'a>(pod: &Pod, members: &Selectors<'a>) -> Vec<&'a GroupMember> {
    let mut concerned = if labels::role(&pod.metadata) == Some(labels::MEMBER) {
        choosing(&pod.metadata, members)
    } else {
        Vec::new()
    };
    let labels = pod.metadata.labels.iter().flatten();
    let made_with = labels.filter_map(|(label, _)| labels::member_of(label));
    concerned.extend(made_with.filter_map(|name| members.named(name)));
    concerned.sort_by_key(|member| member.metadata.name.as_deref());
    concerned.dedup_by_key(|member| member.metadata.name.as_deref());
    concerned
}

/// Whether the GroupMember called `member` is one of those that [`concerned`] finds.
pub fn is_concerned(pod: &Pod, member: &str, members: &Selectors<'_>) -> bool {
    concerned(pod, members)
        .iter()
        .any(|one| one.metadata.name.as_deref() == Some(member))
}

/// Whether the pod became a member by a GroupMember that is gone, and none of `members` has taken it over. It goes on until it
/// is restarted.
pub fn is_left_behind(pod: &Pod, members: &Selectors<'_>) -> bool {
    labels::role(&pod.metadata) == Some(labels::MEMBER)
        && !is_going(pod)
        && concerned(pod, members).is_empty()
}

/// Whether the pod's member runs outside of it, by the agent of its node.
pub fn has_member_on_node(pod: &Pod) -> bool {
    labels::annotation(&pod.metadata, ANNOTATION).is_some()
}

/// Returns whether the pod has a sidecar with the capability that it needs to encrypt.
pub fn has_sidecar(pod: &Pod) -> bool {
    let sidecars = containers(pod).filter(|container| container.name == CONTAINER);
    let added = sidecars.filter_map(|it| {
        it.security_context
            .as_ref()?
            .capabilities
            .as_ref()?
            .add
            .as_ref()
    });
    added.flatten().any(|capability| capability == "NET_ADMIN")
}

/// Returns whether the pod has an init container that has yet to see its member ready.
fn waits_for_member(pod: &Pod) -> bool {
    let statuses = pod
        .status
        .iter()
        .flat_map(|it| &it.init_container_statuses)
        .flatten();
    // An init container is ready once it has succeeded.
    let mut waiting = statuses.filter(|status| status.name == WAIT_CONTAINER);
    waiting.any(|status| !status.ready)
}

/// Whether everything in a pod has ended for good. One that is being deleted may still work.
pub fn has_ended(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Whether a pod has ended or is being deleted.
pub fn is_going(pod: &Pod) -> bool {
    has_ended(pod) || pod.metadata.deletion_timestamp.is_some()
}

/// Returns whether a pod has an address, and is neither terminating nor finished.
pub fn has_network(pod: &Pod) -> bool {
    !is_going(pod) && !addresses(pod).is_empty()
}

/// Returns the kind and the name of the workload that owns a pod.
pub fn workload(pod: &Pod) -> Option<(&str, &str)> {
    let owners = pod.metadata.owner_references.as_ref()?;
    let owner = owners.iter().find(|it| it.controller == Some(true))?;
    // The ReplicaSet of a Deployment has the Deployment's name and this hash.
    let hash =
        labels::get(&pod.metadata, "pod-template-hash").filter(|_| owner.kind == "ReplicaSet");
    Some(
        match hash.and_then(|it| owner.name.strip_suffix(it)?.strip_suffix('-')) {
            Some(name) => ("Deployment", name),
            None => (&owner.kind, &owner.name),
        },
    )
}

/// Whether the condition `Ready` of a pod holds.
pub fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

/// The addresses of a pod, the primary one first.
pub fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let mut found: Vec<IpAddr> = Vec::new();
    if let Some(status) = &pod.status {
        let many = status.pod_ips.iter().flatten().map(|address| &address.ip);
        for address in status.pod_ip.iter().chain(many) {
            if let Ok(address) = address.parse()
                && !found.contains(&address)
            {
                found.push(address);
            }
        }
    }
    found
}

/// All containers of a pod, in the order in which they start.
pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|it| it.init_containers.iter().flatten().chain(&it.containers))
}

/// Whether a pod has no member any more: it has ended, or has left while it runs.
pub fn has_departed(pod: &Pod) -> bool {
    let inject = labels::get(&pod.metadata, labels::INJECT);
    let has_left = labels::role(&pod.metadata).is_none() && inject == Some(labels::DISABLED);
    has_left || has_ended(pod)
}

/// Whether a pod is made for work that ends.
fn ends(spec: &PodSpec) -> bool {
    let policy = spec.restart_policy.as_deref();
    matches!(policy, Some("Never" | "OnFailure"))
}

/// Whether a pod's work is done and only its sidecars end.
fn is_ending(pod: &Pod) -> bool {
    if !pod.spec.as_ref().is_some_and(ends) {
        return false;
    }
    let containers = pod.status.as_ref();
    let containers = containers.and_then(|status| status.container_statuses.as_ref());
    let ended = |container: &ContainerStatus| {
        let state = container.state.as_ref();
        state.is_some_and(|state| state.terminated.is_some())
    };
    containers.is_some_and(|all| !all.is_empty() && all.iter().all(ended))
}

/// How many of `pods` the GroupMember called `member`, one of `members`, chooses although they can have no sidecar.
pub fn outsiders<'a>(
    pods: impl IntoIterator<Item = &'a Pod>,
    member: &str,
    members: &Selectors<'_>,
) -> usize {
    let marked = |pod: &Pod| labels::role(&pod.metadata) == Some(labels::OUTSIDER);
    pods.into_iter()
        .filter(|pod| {
            marked(pod) && chooses(member, members, &pod.metadata) && MemberPod::new(pod).is_some()
        })
        .count()
}

/// The names of those of `pods` that the GroupMember called `member`, one of `members`, chooses although the injector never
/// saw them: they were made before there was the GroupMember or the label of the namespace, and send unencrypted.
pub fn without_sidecar<'a>(
    pods: impl IntoIterator<Item = &'a ObjectMeta>,
    member: &str,
    members: &Selectors<'_>,
) -> Vec<String> {
    let mut names: Vec<String> = pods
        .into_iter()
        .filter(|pod| labels::role(pod).is_none() && pod.deletion_timestamp.is_none())
        .filter(|pod| chooses(member, members, pod))
        .filter_map(|pod| pod.name.clone())
        .collect();
    names.sort_unstable();
    names
}

/// Whether the GroupMember called `member`, one of `members`, chooses a pod.
fn chooses(member: &str, members: &Selectors<'_>, pod: &ObjectMeta) -> bool {
    let chosen = choosing(pod, members);
    let mut names = chosen.iter().map(|one| one.metadata.name.as_deref());
    names.any(|name| name == Some(member))
}

/// Those of `members` that choose a pod.
fn choosing<'a>(pod: &ObjectMeta, members: &Selectors<'a>) -> Vec<&'a GroupMember> {
    members.of_pod(PodLabels::of(pod)).unwrap_or_default()
}

impl MemberPod {
    /// The view of a pod; none for one that has ended or is about to.
    pub fn new(pod: &Pod) -> Option<Self> {
        if is_going(pod) || is_ending(pod) {
            return None;
        }
        let status = pod.status.as_ref();
        let spec = pod.spec.as_ref()?;
        let sidecar_image = containers(pod)
            .filter(|container| container.name == CONTAINER)
            .find_map(|container| container.image.clone());
        let container: Option<&ContainerStatus> = status.and_then(|status| {
            let init = status.init_container_statuses.iter().flatten();
            let main = status.container_statuses.iter().flatten();
            init.chain(main).find(|status| status.name == CONTAINER)
        });
        let waiting = container
            .and_then(|container| container.state.as_ref())
            .and_then(|state| state.waiting.as_ref())
            .and_then(|waiting| waiting.reason.clone());
        let on_node = has_member_on_node(pod);
        let address = status
            .and_then(|status| status.pod_ip.as_deref())
            .and_then(|address| address.parse().ok());
        let ready = if on_node {
            address.is_some() && !waits_for_member(pod)
        } else {
            container.is_some_and(|container| container.ready)
        };
        Some(Self {
            name: pod.metadata.name.clone()?,
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            address,
            node: spec.node_name.clone(),
            made: pod.metadata.creation_timestamp.clone(),
            ends: ends(spec),
            ready,
            on_node,
            sidecar_image,
            waiting,
            no_tun_device: !ready && container.is_some_and(found_no_tun_device),
        })
    }

    /// Whether its member is registered. The key servers know best: `listed` is what they say, none while they cannot be
    /// asked. The probe tells whether the keys are there. What the member said of itself counts for nothing here: it may be
    /// older, and another replica of the operator may have heard something newer.
    pub fn is_registered(&self, listed: Option<bool>) -> bool {
        self.ready && listed.unwrap_or(true)
    }

    /// Records that no agent runs on the pod's node, so that its member does not run either.
    pub fn lose_agent(&mut self) {
        self.ready = false;
        self.waiting = Some(NODE_AGENT_UNAVAILABLE.to_owned());
    }

    /// Whether it has not had the time to register yet.
    pub fn is_new(&self, now: &Time) -> bool {
        let made = self.made.as_ref().map(|made| made.0.as_second());
        made.is_some_and(|made| now.0.as_second().saturating_sub(made) < STARTING_SECONDS)
    }
}

/// Whether the last words of a container are about the TUN device.
fn found_no_tun_device(container: &ContainerStatus) -> bool {
    let states = [&container.state, &container.last_state];
    states
        .into_iter()
        .flatten()
        .filter_map(|state| state.terminated.as_ref()?.message.as_deref())
        .any(|message| message.contains(NO_TUN_DEVICE))
}
