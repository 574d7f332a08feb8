//! Plans the next step towards the desired key server count and pod template.
//!
//! Each step is derived from the observed state alone, so the operator can resume at any point. A
//! rollout takes down at most one key server at a time and never breaks the quorum.

use std::collections::BTreeMap;

use super::observed::{Cooperating, Cooperation, Observed, PodState, PodView};

/// Maximum lag, in Raft log entries, at which a key server still counts as caught up.
const CAUGHT_UP: u64 = 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Goal {
    /// Desired number of key servers.
    pub replicas: usize,
    /// Hash of the desired pod template.
    pub template_hash: String,
    /// Whether the Raft cluster was ever bootstrapped. If so, its quorum must be preserved.
    pub formed: bool,
    /// The previous number of key servers, inferred from their retained volumes. Used when the
    /// StatefulSet is gone or the volumes predate the group, so that neither the StatefulSet nor
    /// the status has the count.
    pub kept: usize,
    /// Whether the Raft cluster has had no primary for so long that it will not recover on its own.
    pub leaderless: bool,
}

/// The next actions of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The replica count to set on the StatefulSet.
    pub replicas: usize,
    /// The action to take in addition to setting the replica count.
    pub step: Step,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The key servers are in the desired state.
    Rest,
    /// The rollout waits for a change that needs no action from the operator.
    Wait(Waiting),
    /// The primary with this ordinal must transfer leadership.
    HandOver(usize),
    /// The primary must remove the key server with this ordinal from the Raft cluster.
    Remove(usize),
    /// The pod must be deleted, so that the StatefulSet recreates it from the new template.
    Replace {
        ordinal: usize,
        /// The pod's UID, which prevents deleting a newer pod with the same name.
        uid: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Waiting {
    /// The StatefulSet controller has not yet observed the current spec.
    #[error("waiting for the StatefulSet controller to observe the update")]
    StatefulSet,
    #[error("waiting for key server {0} to be created")]
    Pod(usize),
    #[error("waiting for key server {0} to terminate")]
    Ending(usize),
    #[error("waiting for key server {0} to become ready")]
    Ready(usize),
    #[error("waiting for the key servers to elect a primary")]
    Primary,
    #[error(
        "waiting for more key servers to be reachable: stopping key server {0} would break the quorum"
    )]
    Majority(usize),
    #[error("waiting for key server {0} to catch up")]
    CatchUp(usize),
    /// The key server exists but has not joined the Raft cluster.
    #[error("waiting for key server {0} to join the Raft cluster")]
    Admission(usize),
    #[error("waiting for a key server that can take over leadership from key server {0}")]
    Successor(usize),
}

pub fn plan(group: &str, goal: &Goal, observed: &Observed) -> Plan {
    let Some(set) = &observed.set else {
        return Plan {
            // Any retained volume may belong to a voter that the quorum needs. Start all of those
            // key servers, then remove the surplus one at a time.
            replicas: goal.replicas.max(goal.kept),
            step: Step::Wait(Waiting::StatefulSet),
        };
    };
    let cooperation = observed.cooperation(group);
    let formed = goal.formed || goal.kept > 0 || observed.any_formed();
    if set.replicas > goal.replicas {
        return scale_down(goal, set.replicas, cooperation.as_ref(), formed);
    }
    let steady = |step| Plan {
        replicas: goal.replicas,
        step,
    };
    let is_current = set.template_hash.as_ref() == Some(&goal.template_hash);
    if set.replicas < goal.replicas || !set.settled || !is_current {
        return steady(Step::Wait(Waiting::StatefulSet));
    }
    steady(replace(goal, observed, cooperation.as_ref(), formed))
}

/// Removes the key server with the highest ordinal, first from the Raft cluster and then from the
/// StatefulSet.
fn scale_down(
    goal: &Goal,
    present: usize,
    cooperation: Option<&Cooperation>,
    formed: bool,
) -> Plan {
    let last = present.saturating_sub(1);
    let stay = |step| Plan {
        replicas: present,
        step,
    };
    let Some(cooperation) = cooperation else {
        if formed {
            return stay(Step::Wait(Waiting::Primary));
        }
        // The Raft cluster was never bootstrapped, so there is no quorum to preserve.
        return Plan {
            replicas: goal.replicas,
            step: Step::Wait(Waiting::StatefulSet),
        };
    };
    let Some(leaving) = cooperation.member(last) else {
        return Plan {
            replicas: last,
            step: if last > goal.replicas {
                Step::Wait(Waiting::Ending(last))
            } else {
                Step::Wait(Waiting::StatefulSet)
            },
        };
    };
    if cooperation.primary == Some(last) {
        return stay(hand_over(cooperation, last));
    }
    let remaining = cooperation.voters().count() - usize::from(leaving.voter);
    if cooperation.reachable_voters(Some(last)) <= remaining / 2 {
        return stay(Step::Wait(Waiting::Majority(last)));
    }
    stay(Step::Remove(last))
}

/// Returns the step that replaces an outdated pod, or the reason to wait.
fn replace(
    goal: &Goal,
    observed: &Observed,
    cooperation: Option<&Cooperation>,
    formed: bool,
) -> Step {
    let mut pods: BTreeMap<usize, &PodView> = BTreeMap::new();
    for ordinal in 0..goal.replicas {
        match observed.pods.get(&ordinal) {
            None => return Step::Wait(Waiting::Pod(ordinal)),
            Some(pod) if pod.deleting => return Step::Wait(Waiting::Ending(ordinal)),
            Some(pod) => pods.insert(ordinal, pod),
        };
    }
    let is_old = |pod: &PodView| pod.template_hash.as_deref() != Some(goal.template_hash.as_str());
    let step = |ordinal: usize, pod: &PodView| Step::Replace {
        ordinal,
        uid: pod.uid.clone(),
    };
    // Replacing a pod that is not running cannot reduce availability.
    if let Some((ordinal, pod)) = pods
        .iter()
        .find(|(_, pod)| is_old(pod) && pod.state == PodState::NotRunning)
    {
        return step(*ordinal, pod);
    }
    let unready = pods.iter().find(|(_, pod)| pod.state != PodState::Ready);
    let old: Vec<usize> = pods
        .iter()
        .filter(|(_, pod)| is_old(pod))
        .map(|(ordinal, _)| *ordinal)
        .collect();
    if old.is_empty() {
        return match (unready, cooperation) {
            (Some((ordinal, _)), _) => Step::Wait(Waiting::Ready(*ordinal)),
            (None, None) => Step::Wait(Waiting::Primary),
            (None, Some(cooperation)) => match absent(goal, cooperation) {
                Some(ordinal) => Step::Wait(Waiting::Admission(ordinal)),
                None => Step::Rest,
            },
        };
    }
    let Some(cooperation) = cooperation else {
        // Do not disturb a quorum that may recover on its own. If the cluster stays leaderless, a
        // bad template may be the cause, and replacing an unready pod cannot reduce availability.
        let first = old.iter().find_map(|ordinal| {
            let pod = pods.get(ordinal)?;
            let idle = pod.state != PodState::Ready;
            (!formed || (goal.leaderless && idle)).then(|| step(*ordinal, pod))
        });
        return first.unwrap_or(Step::Wait(Waiting::Primary));
    };
    let Some(next) = next_to_go(&old, &pods, cooperation) else {
        return Step::Rest;
    };
    // All other key servers must be ready before this pod is taken down.
    let others = pods.iter().filter(|(ordinal, _)| **ordinal != next);
    for (ordinal, pod) in others {
        if pod.state != PodState::Ready {
            return Step::Wait(Waiting::Ready(*ordinal));
        }
    }
    if let Some(ordinal) = absent(goal, cooperation).filter(|ordinal| *ordinal != next) {
        return Step::Wait(Waiting::Admission(ordinal));
    }
    let voters = cooperation.voters().count();
    let alone = voters == 1;
    if !alone && cooperation.reachable_voters(Some(next)) <= voters / 2 {
        return Step::Wait(Waiting::Majority(next));
    }
    let behind = |member: &&Cooperating| {
        member.voter && member.ordinal != Some(next) && member.lag > CAUGHT_UP
    };
    let behind = cooperation.members.iter().find(behind);
    if let Some(ordinal) = behind.and_then(|member| member.ordinal) {
        return Step::Wait(Waiting::CatchUp(ordinal));
    }
    if cooperation.primary == Some(next) && !alone {
        return hand_over(cooperation, next);
    }
    pods.get(&next).map_or(Step::Rest, |pod| step(next, pod))
}

/// Returns the outdated pod to replace first. The order is unready pods, learners, followers, and
/// finally the primary. Ties go to the highest ordinal.
fn next_to_go(
    old: &[usize],
    pods: &BTreeMap<usize, &PodView>,
    cooperation: &Cooperation,
) -> Option<usize> {
    let rank = |ordinal: &usize| {
        let ready = pods
            .get(ordinal)
            .is_some_and(|pod| pod.state == PodState::Ready);
        let votes = cooperation
            .voters()
            .any(|voter| voter.ordinal == Some(*ordinal));
        let leads = cooperation.primary == Some(*ordinal);
        (ready, leads, votes, std::cmp::Reverse(*ordinal))
    };
    old.iter().copied().min_by_key(rank)
}

/// Returns the ordinal of a desired key server that is not in the Raft cluster.
fn absent(goal: &Goal, cooperation: &Cooperation) -> Option<usize> {
    (0..goal.replicas).find(|ordinal| cooperation.member(*ordinal).is_none())
}

/// Plans a leader transfer, or waits until a successor has caught up. A primary that is the only
/// voter, as in a set of two, transfers its vote too.
fn hand_over(cooperation: &Cooperation, primary: usize) -> Step {
    let alone = cooperation.voters().count() == 1;
    let has_successor = cooperation.members.iter().any(|member| {
        member.ordinal != Some(primary)
            && (member.voter || alone)
            && member.reachable
            && member.lag <= CAUGHT_UP
    });
    if has_successor {
        Step::HandOver(primary)
    } else {
        Step::Wait(Waiting::Successor(primary))
    }
}
