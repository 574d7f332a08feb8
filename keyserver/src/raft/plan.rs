//! Plans Raft membership changes. One, three or five key servers are voters, and the rest are
//! learners.
//!
//! The leader plans one step at a time from its latest observations, and only steps that the
//! current voters can commit. A key server that lost its data directory returns with a new node ID
//! and replaces the old node of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::transport::Hello;
use crate::raft_types::{KeyServerNode, NodeId, Retired};

/// Maximum number of key servers in a cluster.
pub(super) const MOST: usize = 8;
/// Maximum length of the list of removed nodes. The oldest entries are dropped first.
const MOST_RETIRED: usize = 64;

/// The leader's view of the cluster, from which membership changes are planned.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub own: NodeId,
    pub voters: BTreeSet<NodeId>,
    pub nodes: BTreeMap<NodeId, KeyServerNode>,
    /// Whether the cluster is in joint consensus, that is, a voter change is incomplete.
    pub joint: bool,
    /// Hello responses from the latest probe, including an entry for the leader itself.
    pub answers: Vec<Hello>,
    /// Members whose log is nearly as long as the leader's.
    pub caught_up: BTreeSet<NodeId>,
    /// How long each unreachable node has failed to respond.
    pub silent: BTreeMap<NodeId, Duration>,
    /// Time after which an unresponsive voter is replaced by a learner.
    pub voter_replacement: Duration,
}

impl View {
    /// Returns the ID of the node named `name`.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        let mut named = self.nodes.iter().filter(|(_, node)| node.name == name);
        named.next().map(|(id, _)| *id)
    }

    /// Returns all nodes that an administrator removed, oldest first.
    fn retired(&self) -> Vec<Retired> {
        // Start with this node's own list, which is the most complete and is already ordered.
        let own = self.nodes.get(&self.own).into_iter();
        let others = self.nodes.iter().filter(|(id, _)| **id != self.own);
        let mut all: Vec<Retired> = Vec::new();
        for retired in own
            .chain(others.map(|(_, node)| node))
            .flat_map(|node| &node.retired)
        {
            if !all.contains(retired) {
                all.push(retired.clone());
            }
        }
        all
    }

    fn is_retired(&self, id: NodeId) -> bool {
        self.nodes
            .values()
            .flat_map(|node| &node.retired)
            .any(|retired| retired.node_id == id)
    }

    fn names(&self) -> BTreeSet<&str> {
        self.nodes.values().map(|node| node.name.as_str()).collect()
    }

    /// Returns the nodes that responded, or `None` if they do not include a majority of the voters.
    fn answering(&self) -> Option<BTreeSet<NodeId>> {
        let answering: BTreeSet<NodeId> = self.answers.iter().map(|hello| hello.node_id).collect();
        let voting = self.voters.intersection(&answering).count();
        (voting > self.voters.len() / 2).then_some(answering)
    }
}

/// A single Raft membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Complete a joint consensus that a leader left unfinished.
    FinishJoint,
    /// Add a new node as a learner.
    AddLearner(NodeId, KeyServerNode),
    /// Replace a voter that lost its data directory with the new node of the same name.
    Succeed {
        /// ID of the node whose data directory was lost.
        lost: NodeId,
        /// ID of the replacement node.
        successor: NodeId,
    },
    /// Remove a learner.
    Remove(NodeId),
    /// Set the voters. Demoted voters remain as learners.
    Voters(BTreeSet<NodeId>),
    /// Update a node's metadata, such as its addresses and priority.
    Describe(NodeId, KeyServerNode),
    /// Store the list of removed nodes in the leader's node record, and clear it from all other
    /// records.
    Retire(Vec<Retired>),
}

/// The reason a node removal cannot proceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node to remove is the leader, which must transfer leadership first.
    Leads,
    /// Too few voters are reachable to commit a change.
    NoMajority,
}

/// Returns the number of voters for a cluster of `members` key servers.
pub const fn desired_voters(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

/// Returns the next membership change, if any is needed and the current voters can commit it.
pub fn next_step(view: &View) -> Option<Step> {
    let answering = view.answering()?;
    if view.joint {
        return Some(Step::FinishJoint);
    }
    consolidation(view)
        .or_else(|| newcomer(view, &answering))
        .or_else(|| description(view))
        .or_else(|| promotion(view, &answering))
        .or_else(|| substitution(view, &answering))
}

/// Returns the next step in removing the key server `name`, or `None` once it is no longer a
/// member.
pub fn removal_step(view: &View, name: &str) -> Result<Option<Step>, Obstacle> {
    let answering = view.answering().ok_or(Obstacle::NoMajority)?;
    if view.joint {
        return Ok(Some(Step::FinishJoint));
    }
    let Some(id) = view.id_of(name) else {
        return Ok(None);
    };
    if id == view.own {
        return Err(Obstacle::Leads);
    }
    if view.voters.contains(&id) {
        return Ok(Some(Step::Voters(voters_without(view, &answering, name))));
    }
    if !view.is_retired(id) {
        let mut retired = view.retired();
        retired.push(Retired {
            node_id: id,
            name: name.to_owned(),
        });
        return Ok(Some(Step::Retire(newest(retired))));
    }
    Ok(Some(Step::Remove(id)))
}

/// Chooses an odd number of voters that excludes `name`. The leader is always included, and
/// responding voters are preferred.
fn voters_without(view: &View, answering: &BTreeSet<NodeId>, name: &str) -> BTreeSet<NodeId> {
    let stays = |id: &NodeId| view.nodes.get(id).is_some_and(|node| node.name != name);
    let mut able: Vec<NodeId> = view
        .voters
        .iter()
        .copied()
        .filter(|id| stays(id) && *id != view.own)
        .collect();
    able.sort_by_key(|id| {
        let priority = view.nodes.get(id).map_or(0, |node| node.priority);
        (!answering.contains(id), std::cmp::Reverse(priority), *id)
    });
    let learners = ready_learners(view, answering);
    able.extend(learners.into_iter().filter(stays));
    let possible = able.len() + 1;
    let desired = desired_voters(view.names().len().saturating_sub(1));
    let size = [5, 3, 1]
        .into_iter()
        .find(|size| *size <= possible.min(desired))
        .unwrap_or(1);
    let mut voters: BTreeSet<NodeId> = able.into_iter().take(size - 1).collect();
    voters.insert(view.own);
    voters
}

/// Plans to move the list of removed nodes into the leader's record, so that the list is not lost
/// when the node holding it is removed.
fn consolidation(view: &View) -> Option<Step> {
    view.nodes
        .iter()
        .any(|(id, node)| *id != view.own && !node.retired.is_empty())
        .then(|| Step::Retire(newest(view.retired())))
}

fn newest(mut retired: Vec<Retired>) -> Vec<Retired> {
    let surplus = retired.len().saturating_sub(MOST_RETIRED);
    retired.split_off(surplus)
}

fn newcomer(view: &View, answering: &BTreeSet<NodeId>) -> Option<Step> {
    let named = |name: &str| -> Vec<NodeId> {
        let same = view.nodes.iter().filter(|(_, node)| node.name == name);
        same.map(|(id, _)| *id).collect()
    };
    for hello in &view.answers {
        let earlier: Vec<NodeId> = named(&hello.node.name)
            .into_iter()
            .filter(|id| *id != hello.node_id)
            .collect();
        if earlier.iter().any(|id| answering.contains(id)) {
            // Two live nodes with the same name indicate a misconfiguration rather than a lost
            // volume, so replace neither.
            continue;
        }
        if !view.nodes.contains_key(&hello.node_id) {
            let names = view.names();
            let full = names.len() >= MOST && !names.contains(hello.node.name.as_str());
            if view.is_retired(hello.node_id) || full {
                continue;
            }
            return Some(Step::AddLearner(hello.node_id, hello.node.clone()));
        }
        let Some(lost) = earlier.first() else {
            continue;
        };
        if !view.voters.contains(lost) {
            return Some(Step::Remove(*lost));
        }
        if view.caught_up.contains(&hello.node_id) {
            return Some(Step::Succeed {
                lost: *lost,
                successor: hello.node_id,
            });
        }
    }
    None
}

fn description(view: &View) -> Option<Step> {
    view.answers.iter().find_map(|hello| {
        let known = view.nodes.get(&hello.node_id)?;
        // The Raft address may be updated too, because a node that moved has just responded at its
        // new address.
        (!known.describes_the_same(&hello.node) && known.name == hello.node.name).then(|| {
            let node = KeyServerNode {
                retired: known.retired.clone(),
                ..hello.node.clone()
            };
            Step::Describe(hello.node_id, node)
        })
    })
}

fn promotion(view: &View, answering: &BTreeSet<NodeId>) -> Option<Step> {
    let names = view.names();
    let ready = ready_learners(view, answering);
    let possible = desired_voters(names.len()).min(view.voters.len() + ready.len());
    let size = [5, 3].into_iter().find(|size| *size <= possible)?;
    if size <= view.voters.len() {
        return None;
    }
    let mut voters = view.voters.clone();
    voters.extend(ready.iter().take(size - view.voters.len()));
    Some(Step::Voters(voters))
}

fn substitution(view: &View, answering: &BTreeSet<NodeId>) -> Option<Step> {
    let lost = view.voters.iter().find(|id| {
        view.silent
            .get(id)
            .is_some_and(|silent| *silent >= view.voter_replacement)
    })?;
    let substitute = *ready_learners(view, answering).first()?;
    let mut voters = view.voters.clone();
    voters.remove(lost);
    voters.insert(substitute);
    Some(Step::Voters(voters))
}

/// Returns the learners that are reachable and caught up, highest priority first.
fn ready_learners(view: &View, answering: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut ready: Vec<(&NodeId, &KeyServerNode)> = view
        .nodes
        .iter()
        .filter(|(id, _)| {
            !view.voters.contains(id) && view.caught_up.contains(id) && answering.contains(id)
        })
        .collect();
    ready.sort_by_key(|(id, node)| (std::cmp::Reverse(node.priority), **id));
    ready.into_iter().map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests;
