//! Plans the next step towards the desired key server count and pod template.
//!
//! Each step is derived from the observed state alone, so the operator can resume at any point. A
//! rollout takes down at most one key server at a time and never breaks the quorum.

use std::collections::BTreeMap;

use super::observed_state::{
    ObservedKeyServerPod, ObservedKeyServers, PodState, RaftCluster, RaftMember,
};

/// Number of Raft log entries by which a key server may trail the leader and still count as caught
/// up.
const MAX_REPLICATION_LAG_ENTRIES: u64 = 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutGoal {
    /// Desired number of key servers.
    pub replicas: usize,
    /// Hash of the desired pod template.
    pub template_hash: String,
    /// Whether the Raft cluster was ever bootstrapped. If so, its quorum must be preserved.
    pub bootstrapped: bool,
    /// The previous number of key servers, inferred from leftover persistent volumes.
    ///
    /// Used only if the StatefulSet was deleted or the volumes predate the group.
    pub retained_replicas: usize,
    /// Whether the Raft cluster has been leaderless for too long to recover on its own.
    pub leaderless: bool,
}

/// The next actions of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutPlan {
    /// The replica count to set on the StatefulSet.
    pub replicas: usize,
    /// The action to take in addition to setting the replica count.
    pub step: RolloutStep,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutStep {
    /// The key servers are in the desired state.
    Done,
    /// No action is needed now. The rollout is waiting for the given reason.
    Wait(WaitReason),
    /// The Raft leader must transfer leadership. The value is the leader's pod ordinal.
    TransferLeadership(usize),
    /// A key server must be removed from the Raft cluster. The value is the key server's pod
    /// ordinal.
    Remove(usize),
    /// The pod must be deleted, so that the StatefulSet recreates it from the new template.
    Replace {
        ordinal: usize,
        /// The pod's UID, which prevents deleting a newer pod with the same name.
        uid: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// The StatefulSet controller has not yet observed the current spec.
    #[error("waiting for the StatefulSet controller to observe the update")]
    StatefulSet,
    #[error("waiting for key server {0} to be created")]
    Pod(usize),
    #[error("waiting for key server {0} to terminate")]
    Termination(usize),
    #[error("waiting for key server {0} to become ready")]
    Ready(usize),
    #[error("waiting for the key servers to elect a primary")]
    Primary,
    #[error(
        "waiting for more key servers to be reachable: stopping key server {0} would break the quorum"
    )]
    Quorum(usize),
    #[error("waiting for key server {0} to catch up with the Raft log")]
    CatchUp(usize),
    /// The key server exists but has not joined the Raft cluster.
    #[error("waiting for key server {0} to join the Raft cluster")]
    Join(usize),
    #[error("waiting for a key server that can take over leadership from key server {0}")]
    Successor(usize),
}

pub fn plan_rollout(group: &str, goal: &RolloutGoal, observed: &ObservedKeyServers) -> RolloutPlan {
    let Some(set) = &observed.set else {
        return RolloutPlan {
            // The StatefulSet does not exist, but an earlier one may have left volumes behind. The
            // Raft cluster stored on those volumes may need all of them for a quorum, so start one
            // key server per volume. Surplus servers are later removed one at a time.
            replicas: goal.replicas.max(goal.retained_replicas),
            step: RolloutStep::Wait(WaitReason::StatefulSet),
        };
    };
    let cluster = observed.raft_cluster(group);
    let bootstrapped =
        goal.bootstrapped || goal.retained_replicas > 0 || observed.has_bootstrapped_server();
    if set.replicas > goal.replicas {
        return plan_scale_down(goal, set.replicas, cluster.as_ref(), bootstrapped);
    }
    let steady = |step| RolloutPlan { replicas: goal.replicas, step };
    let is_current = set.template_hash.as_ref() == Some(&goal.template_hash);
    if set.replicas < goal.replicas || !set.generation_observed || !is_current {
        return steady(RolloutStep::Wait(WaitReason::StatefulSet));
    }
    steady(plan_pod_replacement(goal, observed, cluster.as_ref(), bootstrapped))
}

/// Removes the key server with the highest ordinal, first from the Raft cluster and then from the
/// StatefulSet.
fn plan_scale_down(
    goal: &RolloutGoal,
    current_replicas: usize,
    cluster: Option<&RaftCluster>,
    bootstrapped: bool,
) -> RolloutPlan {
    let last = current_replicas.saturating_sub(1);
    let keep_replicas = |step| RolloutPlan { replicas: current_replicas, step };
    let Some(cluster) = cluster else {
        if bootstrapped {
            return keep_replicas(RolloutStep::Wait(WaitReason::Primary));
        }
        // Scale down in a single step. The Raft cluster was never bootstrapped, so there is no
        // quorum to preserve.
        return RolloutPlan {
            replicas: goal.replicas,
            step: RolloutStep::Wait(WaitReason::StatefulSet),
        };
    };
    let Some(leaving) = cluster.member(last) else {
        return RolloutPlan {
            replicas: last,
            step: if last > goal.replicas {
                RolloutStep::Wait(WaitReason::Termination(last))
            } else {
                RolloutStep::Wait(WaitReason::StatefulSet)
            },
        };
    };
    if cluster.primary == Some(last) {
        return keep_replicas(plan_leader_transfer(cluster, last));
    }
    let remaining = cluster.voters().count() - usize::from(leaving.voter);
    if cluster.count_reachable_voters(Some(last)) <= remaining / 2 {
        return keep_replicas(RolloutStep::Wait(WaitReason::Quorum(last)));
    }
    keep_replicas(RolloutStep::Remove(last))
}

/// Returns the step that replaces an outdated pod, or the reason to wait.
fn plan_pod_replacement(
    goal: &RolloutGoal,
    observed: &ObservedKeyServers,
    cluster: Option<&RaftCluster>,
    bootstrapped: bool,
) -> RolloutStep {
    let mut pods: BTreeMap<usize, &ObservedKeyServerPod> = BTreeMap::new();
    for ordinal in 0..goal.replicas {
        match observed.pods.get(&ordinal) {
            None => return RolloutStep::Wait(WaitReason::Pod(ordinal)),
            Some(pod) if pod.deleting => {
                return RolloutStep::Wait(WaitReason::Termination(ordinal));
            }
            Some(pod) => pods.insert(ordinal, pod),
        };
    }
    let is_outdated = |pod: &ObservedKeyServerPod| {
        pod.template_hash.as_deref() != Some(goal.template_hash.as_str())
    };
    let step = |ordinal: usize, pod: &ObservedKeyServerPod| RolloutStep::Replace {
        ordinal,
        uid: pod.uid.clone(),
    };
    // First replace outdated pods that are not running, because this cannot reduce availability.
    if let Some((ordinal, pod)) =
        pods.iter().find(|(_, pod)| is_outdated(pod) && pod.state == PodState::NotRunning)
    {
        return step(*ordinal, pod);
    }
    let unready = pods.iter().find(|(_, pod)| pod.state != PodState::Ready);
    let outdated: Vec<usize> =
        pods.iter().filter(|(_, pod)| is_outdated(pod)).map(|(ordinal, _)| *ordinal).collect();
    if outdated.is_empty() {
        return match (unready, cluster) {
            (Some((ordinal, _)), _) => RolloutStep::Wait(WaitReason::Ready(*ordinal)),
            (None, None) => RolloutStep::Wait(WaitReason::Primary),
            (None, Some(cluster)) => match find_server_missing_from_raft(goal, cluster) {
                Some(ordinal) => RolloutStep::Wait(WaitReason::Join(ordinal)),
                None => RolloutStep::Done,
            },
        };
    }
    let Some(cluster) = cluster else {
        // Wait for Raft to elect a leader. If that takes too long, the old pod template may be
        // preventing the election. In that case, replace a pod that is both outdated and unready.
        // Deleting an unready pod cannot reduce availability.
        let first = outdated.iter().find_map(|ordinal| {
            let pod = pods.get(ordinal)?;
            let idle = pod.state != PodState::Ready;
            (!bootstrapped || (goal.leaderless && idle)).then(|| step(*ordinal, pod))
        });
        return first.unwrap_or(RolloutStep::Wait(WaitReason::Primary));
    };
    let Some(next) = select_pod_to_replace(&outdated, &pods, cluster) else {
        return RolloutStep::Done;
    };
    // Wait until all other key servers are ready before replacing this pod.
    let others = pods.iter().filter(|(ordinal, _)| **ordinal != next);
    for (ordinal, pod) in others {
        if pod.state != PodState::Ready {
            return RolloutStep::Wait(WaitReason::Ready(*ordinal));
        }
    }
    if let Some(ordinal) =
        find_server_missing_from_raft(goal, cluster).filter(|ordinal| *ordinal != next)
    {
        return RolloutStep::Wait(WaitReason::Join(ordinal));
    }
    let voters = cluster.voters().count();
    let single_voter = voters == 1;
    if !single_voter && cluster.count_reachable_voters(Some(next)) <= voters / 2 {
        return RolloutStep::Wait(WaitReason::Quorum(next));
    }
    let lagging = |member: &&RaftMember| {
        member.voter && member.ordinal != Some(next) && member.lag > MAX_REPLICATION_LAG_ENTRIES
    };
    let lagging = cluster.members.iter().find(lagging);
    if let Some(ordinal) = lagging.and_then(|member| member.ordinal) {
        return RolloutStep::Wait(WaitReason::CatchUp(ordinal));
    }
    if cluster.primary == Some(next) && !single_voter {
        return plan_leader_transfer(cluster, next);
    }
    pods.get(&next).map_or(RolloutStep::Done, |pod| step(next, pod))
}

/// Selects the next outdated pod to replace. Unready pods come first, then Raft learners,
/// followers, and finally the leader. Ties go to the highest pod ordinal.
fn select_pod_to_replace(
    outdated: &[usize],
    pods: &BTreeMap<usize, &ObservedKeyServerPod>,
    cluster: &RaftCluster,
) -> Option<usize> {
    let rank = |ordinal: &usize| {
        let ready = pods.get(ordinal).is_some_and(|pod| pod.state == PodState::Ready);
        let is_voter = cluster.voters().any(|voter| voter.ordinal == Some(*ordinal));
        let is_primary = cluster.primary == Some(*ordinal);
        (ready, is_primary, is_voter, std::cmp::Reverse(*ordinal))
    };
    outdated.iter().copied().min_by_key(rank)
}

/// Returns the pod ordinal of the first key server that still has to join the Raft cluster.
///
/// A key server that has lost its data is listed twice until it has taken over its former vote.
fn find_server_missing_from_raft(goal: &RolloutGoal, cluster: &RaftCluster) -> Option<usize> {
    (0..goal.replicas).find(|ordinal| {
        let members = cluster.members.iter();
        members.filter(|member| member.ordinal == Some(*ordinal)).count() != 1
    })
}

/// Plans a Raft leadership transfer. Returns `Wait` if no successor has caught up with the log.
///
/// The successor must normally be a voter. The exception is a cluster of two key servers, which has
/// one voter and one learner. There, the learner takes over and becomes the voter.
fn plan_leader_transfer(cluster: &RaftCluster, primary: usize) -> RolloutStep {
    let single_voter = cluster.voters().count() == 1;
    let has_successor = cluster.members.iter().any(|member| {
        member.ordinal != Some(primary)
            && (member.voter || single_voter)
            && member.reachable
            && member.lag <= MAX_REPLICATION_LAG_ENTRIES
    });
    if has_successor {
        RolloutStep::TransferLeadership(primary)
    } else {
        RolloutStep::Wait(WaitReason::Successor(primary))
    }
}
