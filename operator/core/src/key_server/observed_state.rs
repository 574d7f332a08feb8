//! The observed state of a key server set: the StatefulSet, its pods, and the status that each key
//! server reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::admin::status::{GroupStatus, RefusedPeer, ServerRole, ServerStatus};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::objects::{labels, names};
use crate::resources::group_member::pods::is_ready;

/// The observed state of a group's key servers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedKeyServers {
    pub set: Option<ObservedStatefulSet>,
    /// The key server pods, by ordinal.
    pub pods: BTreeMap<usize, ObservedKeyServerPod>,
    /// The status of each key server that responded, by ordinal.
    pub servers: BTreeMap<usize, ServerStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedStatefulSet {
    pub uid: String,
    /// The StatefulSet's `spec.replicas`.
    pub replicas: usize,
    /// Hash of the StatefulSet's pod template.
    pub template_hash: Option<String>,
    /// Whether the StatefulSet controller has observed the current generation.
    pub generation_observed: bool,
    /// The storage request in the volume claim template.
    pub storage_size: Option<String>,
    /// Whether the StatefulSet is being deleted.
    pub deleting: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedKeyServerPod {
    pub name: String,
    pub uid: String,
    pub address: Option<IpAddr>,
    /// Hash of the template that the pod was created from.
    pub template_hash: Option<String>,
    /// Whether the pod is running and ready.
    pub state: PodState,
    /// Whether the pod is being deleted.
    pub deleting: bool,
    /// The reason why the pod is not running, if known.
    pub problem: Option<PodProblem>,
}

/// The startup progress of a key server pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodState {
    /// The key server container is not running.
    NotRunning,
    /// The key server container is running but not ready.
    Running,
    Ready,
}

/// The reason why a key server pod is not running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodProblem {
    /// The pod cannot be scheduled on any node.
    Unschedulable(String),
    /// The pod's persistent volume is not available.
    WaitingForStorage(String),
    /// The image cannot be pulled, or the container fails to run.
    Container(String),
}

/// The key servers' Raft cluster, as reported by the primary (Raft leader).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftCluster {
    /// Pod ordinal of the primary (Raft leader). `None` if the primary runs outside the
    /// StatefulSet.
    pub primary: Option<usize>,
    pub primary_name: String,
    /// The current Raft term.
    pub term: u64,
    /// All voters and learners in the Raft cluster.
    pub members: Vec<RaftMember>,
}

/// A key server in the Raft cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftMember {
    /// The StatefulSet pod ordinal, or `None` if the key server is not one of the StatefulSet's
    /// pods.
    pub ordinal: Option<usize>,
    pub name: String,
    pub voter: bool,
    /// Whether the Raft leader can reach this key server.
    pub reachable: bool,
    /// Replication lag behind the Raft leader, in log entries.
    pub lag: u64,
}

impl ObservedKeyServers {
    /// Returns whether all key servers support read-only admin clients.
    ///
    /// Older key servers would give a read-only client certificate full access. The operator
    /// therefore issues that certificate only if this method returns true.
    pub fn all_support_read_only_clients(&self) -> bool {
        let supports_readers = |ordinal| {
            let server = self.servers.get(ordinal);
            server.is_some_and(|server| server.knows_readers)
        };
        !self.pods.is_empty() && self.pods.keys().all(supports_readers)
    }

    /// Builds the observed state from the group's StatefulSet, pods and key server statuses.
    pub fn new<'a>(
        group: &str,
        set: Option<&StatefulSet>,
        pods: impl IntoIterator<Item = &'a Pod>,
        servers: BTreeMap<usize, ServerStatus>,
    ) -> Self {
        let pods = pods.into_iter().filter_map(|pod| {
            let name = pod.metadata.name.as_deref()?;
            Some((names::parse_pod_ordinal(group, name)?, ObservedKeyServerPod::new(pod)))
        });
        Self { set: set.map(ObservedStatefulSet::new), pods: pods.collect(), servers }
    }

    /// Returns the pod ordinal and status of the primary (Raft leader).
    ///
    /// Several key servers can claim to be the leader, for example if one has mounted another
    /// group's volume. The other key servers reject that server as a Raft peer. This method
    /// therefore picks the leader that the fewest key servers reject. The highest Raft term breaks
    /// a tie.
    pub fn primary(&self) -> Option<(usize, &ServerStatus)> {
        let rejection_count = |name: &str| {
            let rejects = |status: &&ServerStatus| {
                let mut rejected = status.refused_peers.iter();
                rejected.any(|peer| peer.name == name)
            };
            self.servers.values().filter(rejects).count()
        };
        let primaries = self.servers.iter().map(|(ordinal, status)| (*ordinal, status));
        primaries
            .filter(|(_, status)| status.role == ServerRole::Primary)
            .max_by_key(|(_, status)| (Reverse(rejection_count(&status.name)), status.term))
    }

    /// Returns the ID of the primary's Raft cluster.
    pub fn formation(&self) -> Option<&str> {
        self.primary()?.1.formation.as_deref()
    }

    /// Returns the primary's status of the group `name`.
    pub fn find_group(&self, name: &str) -> Option<&GroupStatus> {
        self.primary()?.1.groups.iter().find(|group| group.name == name)
    }

    /// Records a status that the primary has returned.
    pub(crate) fn replace_group(&mut self, status: GroupStatus) {
        if let Some((ordinal, _)) = self.primary()
            && let Some(server) = self.servers.get_mut(&ordinal)
        {
            server.groups.retain(|group| group.name != status.name);
            server.groups.push(status);
        }
    }

    /// Returns the key servers that are refused as Raft peers, according to the leader. If there is
    /// no leader, combines the lists of all key servers.
    pub fn rejected_peers(&self) -> impl Iterator<Item = &RefusedPeer> {
        let primary = self.primary().map(|(ordinal, _)| ordinal);
        let reporters = self
            .servers
            .iter()
            .filter(move |(ordinal, _)| primary.is_none_or(|primary| primary == **ordinal));
        reporters.flat_map(|(_, status)| &status.refused_peers)
    }

    /// Returns the Raft leader's view of the cluster, or `None` if no leader responded.
    pub fn raft_cluster(&self, group: &str) -> Option<RaftCluster> {
        let (_, status) = self.primary()?;
        let members = status.peers.iter().map(|peer| RaftMember {
            ordinal: names::parse_pod_ordinal(group, &peer.name),
            name: peer.name.clone(),
            voter: peer.voter,
            reachable: peer.primary || peer.name == status.name || peer.reachable == Some(true),
            lag: peer.lag.unwrap_or(0),
        });
        Some(RaftCluster {
            primary: names::parse_pod_ordinal(group, &status.name),
            primary_name: status.name.clone(),
            term: status.term,
            members: members.collect(),
        })
    }

    /// Returns the names of key servers that are partitioned from the Raft leader. These servers
    /// still respond to the operator and report that they have no quorum.
    pub fn partitioned_servers(&self, cluster: &RaftCluster) -> Vec<&str> {
        let unreachable = cluster.members.iter().filter(|member| !member.reachable);
        unreachable
            .filter_map(|member| self.servers.get(&member.ordinal?))
            .filter(|status| status.role == ServerRole::NoQuorum)
            .map(|status| status.name.as_str())
            .collect()
    }

    /// Returns the number of key servers that are ready and not being deleted.
    pub fn ready_count(&self) -> usize {
        let ready = |pod: &&ObservedKeyServerPod| pod.state == PodState::Ready && !pod.deleting;
        self.pods.values().filter(ready).count()
    }

    /// Returns whether any key server that responded belongs to a Raft cluster.
    pub fn has_bootstrapped_server(&self) -> bool {
        self.servers.values().any(|status| !status.peers.is_empty())
    }
}

impl RaftCluster {
    pub fn voters(&self) -> impl Iterator<Item = &RaftMember> {
        self.members.iter().filter(|member| member.voter)
    }

    /// Counts the voters that the Raft leader can reach. Skips the voter whose pod ordinal equals
    /// `excluded`.
    pub fn count_reachable_voters(&self, excluded: Option<usize>) -> usize {
        self.voters()
            .filter(|voter| voter.reachable && (excluded.is_none() || voter.ordinal != excluded))
            .count()
    }

    /// Returns the key server with `ordinal`, if it is in the Raft cluster.
    pub fn member(&self, ordinal: usize) -> Option<&RaftMember> {
        self.members.iter().find(|it| it.ordinal == Some(ordinal))
    }
}

impl ObservedStatefulSet {
    fn new(set: &StatefulSet) -> Self {
        let spec = set.spec.as_ref();
        let claim = spec
            .and_then(|spec| spec.volume_claim_templates.as_ref())
            .and_then(|claims| claims.first())
            .and_then(|claim| claim.spec.as_ref())
            .and_then(|spec| spec.resources.as_ref())
            .and_then(|resources| resources.requests.as_ref());
        let observed_generation = set.status.as_ref().and_then(|it| it.observed_generation);
        Self {
            uid: set.metadata.uid.clone().unwrap_or_default(),
            replicas: spec
                .and_then(|spec| spec.replicas)
                .and_then(|replicas| usize::try_from(replicas).ok())
                .unwrap_or(1),
            template_hash: spec.and_then(|spec| template_hash(spec.template.metadata.as_ref()?)),
            generation_observed: observed_generation.is_some()
                && observed_generation == set.metadata.generation,
            storage_size: claim
                .and_then(|requests| requests.get("storage"))
                .map(|quantity| quantity.0.clone()),
            deleting: set.metadata.deletion_timestamp.is_some(),
        }
    }
}

impl ObservedKeyServerPod {
    /// Extracts the state of a key server from its `pod`.
    pub fn new(pod: &Pod) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let runs =
            first_container_status(&status).and_then(|it| it.state.as_ref()?.running.as_ref());
        let state = if is_ready(pod) {
            PodState::Ready
        } else if runs.is_some() {
            PodState::Running
        } else {
            PodState::NotRunning
        };
        Self {
            name: pod.metadata.name.clone().unwrap_or_default(),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            address: status.pod_ip.as_ref().and_then(|it| it.parse().ok()),
            template_hash: template_hash(&pod.metadata),
            state,
            deleting: pod.metadata.deletion_timestamp.is_some(),
            problem: find_pod_startup_problem(&status).filter(|_| state == PodState::NotRunning),
        }
    }
}

fn first_container_status(status: &PodStatus) -> Option<&ContainerStatus> {
    status.container_statuses.as_ref()?.first()
}

fn template_hash(pod: &ObjectMeta) -> Option<String> {
    labels::annotation(pod, labels::TEMPLATE_HASH_ANNOTATION).map(str::to_owned)
}

fn find_pod_startup_problem(status: &PodStatus) -> Option<PodProblem> {
    let mut conditions = status.conditions.iter().flatten();
    let scheduled = conditions.find(|condition| condition.type_ == "PodScheduled");
    if let Some(scheduled) = scheduled
        && scheduled.status == "False"
    {
        let message = scheduled.message.clone().unwrap_or_default();
        // Inspect the message to tell a storage problem from other scheduling failures. The
        // scheduler reports both as `PodScheduled=False`.
        let lowercase = message.to_ascii_lowercase();
        let storage_keywords = ["persistentvolume", "volume binding", "storageclass"];
        return Some(if storage_keywords.iter().any(|word| lowercase.contains(word)) {
            PodProblem::WaitingForStorage(message)
        } else {
            PodProblem::Unschedulable(message)
        });
    }
    let waiting = first_container_status(status)?.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.clone().unwrap_or_default();
    if ["ContainerCreating", "PodInitializing"].contains(&reason.as_str()) {
        return None;
    }
    Some(PodProblem::Container(match &waiting.message {
        Some(message) => format!("{reason}: {message}"),
        None => reason,
    }))
}
