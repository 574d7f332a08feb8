//! What is there: the StatefulSet, its pods, and what the key servers say about themselves.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::admin::status::{RefusedPeer, ServerRole, ServerStatus};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::group_member::pods::is_ready;
use crate::{labels, names};

/// Everything that was observed about a set of key servers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    pub set: Option<SetView>,
    /// Its pods, by ordinal.
    pub pods: BTreeMap<usize, PodView>,
    /// What those said that answered, by ordinal.
    pub servers: BTreeMap<usize, ServerStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetView {
    pub uid: String,
    /// Replicas it was told to have.
    pub replicas: usize,
    /// Name of its pod template.
    pub template_hash: Option<String>,
    /// Whether its controller has seen its present form.
    pub settled: bool,
    /// Size of the volumes it makes.
    pub storage_size: Option<String>,
    /// Whether it is being deleted.
    pub deleting: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodView {
    pub name: String,
    pub uid: String,
    pub address: Option<IpAddr>,
    /// Name of the template it was made from.
    pub template_hash: Option<String>,
    /// How far it is.
    pub state: PodState,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// What keeps it from running.
    pub problem: Option<Problem>,
}

/// How far a pod is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodState {
    /// Its container does not run.
    NotRunning,
    /// Its container runs and is not ready.
    Running,
    Ready,
}

/// What keeps a pod from running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// No node takes it.
    Unschedulable(String),
    /// Its volume is not there.
    WaitingForStorage(String),
    /// Its image or its process.
    Container(String),
}

/// How the key servers work together, as their primary sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cooperation {
    /// The primary, if it is one of the set.
    pub primary: Option<usize>,
    pub primary_name: String,
    /// Term of its office.
    pub term: u64,
    /// All that belong to the cooperation.
    pub members: Vec<Cooperating>,
}

/// A key server that belongs to the cooperation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cooperating {
    /// Its ordinal; none for a name that the set does not have.
    pub ordinal: Option<usize>,
    pub name: String,
    pub voter: bool,
    /// Whether it answers the primary.
    pub reachable: bool,
    /// Log entries it is behind.
    pub lag: u64,
}

impl Observed {
    /// Whether every key server that there is tells readers from administrators. To earlier versions a certificate for reading
    /// is one for everything, so none is issued while one of them runs.
    pub fn know_readers(&self) -> bool {
        let knows = |ordinal| {
            let server = self.servers.get(ordinal);
            server.is_some_and(|server| server.knows_readers)
        };
        !self.pods.is_empty() && self.pods.keys().all(knows)
    }

    /// What was observed about the group's key servers.
    pub fn new<'a>(
        group: &str,
        set: Option<&StatefulSet>,
        pods: impl IntoIterator<Item = &'a Pod>,
        servers: BTreeMap<usize, ServerStatus>,
    ) -> Self {
        let pods = pods.into_iter().filter_map(|pod| {
            let name = pod.metadata.name.as_deref()?;
            Some((names::ordinal(group, name)?, PodView::new(pod)))
        });
        Self {
            set: set.map(SetView::new),
            pods: pods.collect(),
            servers,
        }
    }

    /// The answer of the primary: of those that say they are, the one of the latest term. One with the volume of another
    /// group leads itself; the fewest others refuse the right one.
    pub fn primary(&self) -> Option<(usize, &ServerStatus)> {
        let refused_by = |name: &str| {
            let refuses = |status: &&ServerStatus| {
                let mut refused = status.refused_peers.iter();
                refused.any(|peer| peer.name == name)
            };
            self.servers.values().filter(refuses).count()
        };
        let primaries = self
            .servers
            .iter()
            .map(|(ordinal, status)| (*ordinal, status));
        primaries
            .filter(|(_, status)| status.role == ServerRole::Primary)
            .max_by_key(|(_, status)| (Reverse(refused_by(&status.name)), status.term))
    }

    /// Key servers that the primary does not admit; while there is none, whoever refuses whom.
    pub fn refused(&self) -> impl Iterator<Item = &RefusedPeer> {
        let primary = self.primary().map(|(ordinal, _)| ordinal);
        let judges = self
            .servers
            .iter()
            .filter(move |(ordinal, _)| primary.is_none_or(|primary| primary == **ordinal));
        judges.flat_map(|(_, status)| &status.refused_peers)
    }

    /// How the key servers work together; none while there is no primary that answers.
    pub fn cooperation(&self, group: &str) -> Option<Cooperation> {
        let (_, status) = self.primary()?;
        let members = status.peers.iter().map(|peer| Cooperating {
            ordinal: names::ordinal(group, &peer.name),
            name: peer.name.clone(),
            voter: peer.voter,
            reachable: peer.primary || peer.name == status.name || peer.reachable == Some(true),
            lag: peer.lag.unwrap_or(0),
        });
        Some(Cooperation {
            primary: names::ordinal(group, &status.name),
            primary_name: status.name.clone(),
            term: status.term,
            members: members.collect(),
        })
    }

    /// Names of key servers that answer, that the primary does not reach, and that reach no quorum themselves.
    pub fn cut_off(&self, cooperation: &Cooperation) -> Vec<&str> {
        let unreached = cooperation
            .members
            .iter()
            .filter(|member| !member.reachable);
        unreached
            .filter_map(|member| self.servers.get(&member.ordinal?))
            .filter(|status| status.role == ServerRole::NoQuorum)
            .map(|status| status.name.as_str())
            .collect()
    }

    /// How many key servers serve members.
    pub fn ready(&self) -> usize {
        let ready = |pod: &&PodView| pod.state == PodState::Ready && !pod.deleting;
        self.pods.values().filter(ready).count()
    }

    /// Whether any key server that answered belongs to a cooperation.
    pub fn any_formed(&self) -> bool {
        self.servers.values().any(|status| !status.peers.is_empty())
    }
}

impl Cooperation {
    pub fn voters(&self) -> impl Iterator<Item = &Cooperating> {
        self.members.iter().filter(|member| member.voter)
    }

    /// Voters that answer, `without` one of the set.
    pub fn reachable_voters(&self, without: Option<usize>) -> usize {
        self.voters()
            .filter(|voter| voter.reachable && (without.is_none() || voter.ordinal != without))
            .count()
    }

    /// A key server of the set, if it belongs to the cooperation.
    pub fn member(&self, ordinal: usize) -> Option<&Cooperating> {
        self.members.iter().find(|it| it.ordinal == Some(ordinal))
    }
}

impl SetView {
    fn new(set: &StatefulSet) -> Self {
        let spec = set.spec.as_ref();
        let claim = spec
            .and_then(|spec| spec.volume_claim_templates.as_ref())
            .and_then(|claims| claims.first())
            .and_then(|claim| claim.spec.as_ref())
            .and_then(|spec| spec.resources.as_ref())
            .and_then(|resources| resources.requests.as_ref());
        let seen = set.status.as_ref().and_then(|it| it.observed_generation);
        Self {
            uid: set.metadata.uid.clone().unwrap_or_default(),
            replicas: spec
                .and_then(|spec| spec.replicas)
                .and_then(|replicas| usize::try_from(replicas).ok())
                .unwrap_or(1),
            template_hash: spec.and_then(|spec| template_hash(spec.template.metadata.as_ref()?)),
            settled: seen.is_some() && seen == set.metadata.generation,
            storage_size: claim
                .and_then(|requests| requests.get("storage"))
                .map(|quantity| quantity.0.clone()),
            deleting: set.metadata.deletion_timestamp.is_some(),
        }
    }
}

impl PodView {
    /// The view of a pod.
    pub fn new(pod: &Pod) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let runs = container(&status).and_then(|it| it.state.as_ref()?.running.as_ref());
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
            problem: problem(&status).filter(|_| state == PodState::NotRunning),
        }
    }
}

fn container(status: &PodStatus) -> Option<&ContainerStatus> {
    status.container_statuses.as_ref()?.first()
}

fn template_hash(pod: &ObjectMeta) -> Option<String> {
    labels::annotation(pod, labels::TEMPLATE_HASH).map(str::to_owned)
}

fn problem(status: &PodStatus) -> Option<Problem> {
    let mut conditions = status.conditions.iter().flatten();
    let scheduled = conditions.find(|condition| condition.type_ == "PodScheduled");
    if let Some(scheduled) = scheduled
        && scheduled.status == "False"
    {
        let message = scheduled.message.clone().unwrap_or_default();
        // The scheduler says both in one condition; what is missing is in its words.
        let words = message.to_ascii_lowercase();
        let storage = ["persistentvolume", "volume binding", "storageclass"];
        return Some(if storage.iter().any(|word| words.contains(word)) {
            Problem::WaitingForStorage(message)
        } else {
            Problem::Unschedulable(message)
        });
    }
    let waiting = container(status)?.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.clone().unwrap_or_default();
    if ["ContainerCreating", "PodInitializing"].contains(&reason.as_str()) {
        return None;
    }
    Some(Problem::Container(match &waiting.message {
        Some(message) => format!("{reason}: {message}"),
        None => reason,
    }))
}
