//! Decides on Raft membership changes. One, three or five key servers are voters, and the rest are
//! learners.
//!
//! The leader chooses one change at a time, based on its latest probe of the peers. It chooses only
//! changes that the current voters can commit.
//!
//! A key server that lost its data directory returns with a new node ID. It then replaces the old
//! node of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::transport::IdentityResponse;
use crate::raft_types::{KeyServerNode, NodeId, RemovedNode};

/// Maximum number of key servers in a cluster.
pub(super) const MAX_KEY_SERVERS: usize = 8;
/// Maximum length of the list of removed nodes. The oldest entries are dropped first.
const MAX_REMOVED_NODE_RECORDS: usize = 64;

/// The leader's view of the cluster, from which membership changes are planned.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    pub own_id: NodeId,
    pub voters: BTreeSet<NodeId>,
    pub nodes: BTreeMap<NodeId, KeyServerNode>,
    /// Whether the cluster is in joint consensus, that is, a voter change is incomplete.
    pub joint: bool,
    /// The identity and cluster state of each peer that responded to the latest probe. Includes the
    /// leader itself.
    pub responses: Vec<IdentityResponse>,
    /// Nodes that have replicated all or nearly all of the leader's Raft log.
    pub caught_up: BTreeSet<NodeId>,
    /// How long each unreachable node has failed to respond.
    pub unreachable_for: BTreeMap<NodeId, Duration>,
    /// Time after which an unresponsive voter is replaced by a learner.
    pub voter_replacement: Duration,
}

impl ClusterView {
    /// Returns the ID of the node named `name`.
    pub fn find_node_id(&self, name: &str) -> Option<NodeId> {
        let mut named = self.nodes.iter().filter(|(_, node)| node.name == name);
        named.next().map(|(id, _)| *id)
    }

    /// Returns all nodes that an administrator removed, oldest first.
    fn removed_nodes(&self) -> Vec<RemovedNode> {
        // The list of removed nodes is stored in Raft node metadata, and any node's metadata may
        // hold a part of it. Read the local node's list first, because it is the most complete and
        // is already ordered.
        let own = self.nodes.get(&self.own_id).into_iter();
        let others = self.nodes.iter().filter(|(id, _)| **id != self.own_id);
        let mut all: Vec<RemovedNode> = Vec::new();
        for retired in own.chain(others.map(|(_, node)| node)).flat_map(|node| &node.retired) {
            if !all.contains(retired) {
                all.push(retired.clone());
            }
        }
        all
    }

    fn is_removed_node(&self, id: NodeId) -> bool {
        self.nodes.values().flat_map(|node| &node.retired).any(|retired| retired.node_id == id)
    }

    fn node_names(&self) -> BTreeSet<&str> {
        self.nodes.values().map(|node| node.name.as_str()).collect()
    }

    /// Returns the nodes that responded to the latest probe. Returns `None` unless a majority of
    /// the voters responded.
    fn reachable_nodes_if_quorum(&self) -> Option<BTreeSet<NodeId>> {
        let responding: BTreeSet<NodeId> =
            self.responses.iter().map(|hello| hello.node_id).collect();
        let voting = self.voters.intersection(&responding).count();
        (voting > self.voters.len() / 2).then_some(responding)
    }
}

/// A single Raft membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Complete a joint consensus that a leader left unfinished.
    FinishJoint,
    /// Add a new node as a learner.
    AddLearner(NodeId, KeyServerNode),
    /// Replace a voter that lost its data directory with the new node of the same name.
    ReplaceVoter {
        /// ID of the node whose data directory was lost.
        lost: NodeId,
        /// ID of the replacement node.
        successor: NodeId,
    },
    /// Remove a learner.
    Remove(NodeId),
    /// Set the voters. Demoted voters remain as learners.
    SetVoters(BTreeSet<NodeId>),
    /// Update a node's metadata, such as its addresses and priority.
    UpdateNode(NodeId, KeyServerNode),
    /// Save the list of nodes that an administrator has removed, so that they cannot rejoin.
    ///
    /// Every node's Raft metadata has a field for this list. This step sets the field for the
    /// leader and empties it for the other nodes.
    Retire(Vec<RemovedNode>),
}

/// The reason a node removal cannot proceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalBlocker {
    /// The node to remove is the leader, which must transfer leadership first.
    IsLeader,
    /// Too few voters are reachable to commit a change.
    NoMajority,
}

/// Returns how many voters a cluster of the given size should have.
pub const fn desired_voter_count(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

/// Returns the next membership change, if any is needed and the current voters can commit it.
pub fn next_membership_change(view: &ClusterView) -> Option<MembershipStep> {
    let responding = view.reachable_nodes_if_quorum()?;
    if view.joint {
        return Some(MembershipStep::FinishJoint);
    }
    plan_removed_nodes_update(view)
        .or_else(|| plan_node_join(view, &responding))
        .or_else(|| plan_node_update(view))
        .or_else(|| plan_learner_promotion(view, &responding))
        .or_else(|| plan_voter_replacement(view, &responding))
}

/// Returns the next membership change needed to remove the named key server. Returns `None` once
/// the removal is complete.
pub fn next_removal_step(
    view: &ClusterView,
    name: &str,
) -> Result<Option<MembershipStep>, RemovalBlocker> {
    let responding = view.reachable_nodes_if_quorum().ok_or(RemovalBlocker::NoMajority)?;
    if view.joint {
        return Ok(Some(MembershipStep::FinishJoint));
    }
    let Some(id) = view.find_node_id(name) else {
        return Ok(None);
    };
    if id == view.own_id {
        return Err(RemovalBlocker::IsLeader);
    }
    if view.voters.contains(&id) {
        return Ok(Some(MembershipStep::SetVoters(choose_voters_excluding(
            view,
            &responding,
            name,
        ))));
    }
    if !view.is_removed_node(id) {
        let mut retired = view.removed_nodes();
        retired.push(RemovedNode { node_id: id, name: name.to_owned() });
        return Ok(Some(MembershipStep::Retire(truncate_removed_nodes(retired))));
    }
    Ok(Some(MembershipStep::Remove(id)))
}

/// Chooses new Raft voters, excluding the named key server. The number of voters is odd, and the
/// leader is always included. Reachable nodes are preferred.
fn choose_voters_excluding(
    view: &ClusterView,
    responding: &BTreeSet<NodeId>,
    name: &str,
) -> BTreeSet<NodeId> {
    let is_retained = |id: &NodeId| view.nodes.get(id).is_some_and(|node| node.name != name);
    let mut candidates: Vec<NodeId> =
        view.voters.iter().copied().filter(|id| is_retained(id) && *id != view.own_id).collect();
    candidates.sort_by_key(|id| {
        let priority = view.nodes.get(id).map_or(0, |node| node.priority);
        (!responding.contains(id), std::cmp::Reverse(priority), *id)
    });
    let learners = list_promotable_learners(view, responding);
    candidates.extend(learners.into_iter().filter(is_retained));
    let possible = candidates.len() + 1;
    let desired = desired_voter_count(view.node_names().len().saturating_sub(1));
    let size = [5, 3, 1].into_iter().find(|size| *size <= possible.min(desired)).unwrap_or(1);
    let mut voters: BTreeSet<NodeId> = candidates.into_iter().take(size - 1).collect();
    voters.insert(view.own_id);
    voters
}

/// Plans to move the list of removed nodes into the leader's Raft metadata, if another node holds
/// any of it.
///
/// Any node but the leader can be removed. Its metadata is then deleted, and its part of the list
/// would be lost.
fn plan_removed_nodes_update(view: &ClusterView) -> Option<MembershipStep> {
    view.nodes
        .iter()
        .any(|(id, node)| *id != view.own_id && !node.retired.is_empty())
        .then(|| MembershipStep::Retire(truncate_removed_nodes(view.removed_nodes())))
}

fn truncate_removed_nodes(mut retired: Vec<RemovedNode>) -> Vec<RemovedNode> {
    let surplus = retired.len().saturating_sub(MAX_REMOVED_NODE_RECORDS);
    retired.split_off(surplus)
}

fn plan_node_join(view: &ClusterView, responding: &BTreeSet<NodeId>) -> Option<MembershipStep> {
    let named = |name: &str| -> Vec<NodeId> {
        let same = view.nodes.iter().filter(|(_, node)| node.name == name);
        same.map(|(id, _)| *id).collect()
    };
    for hello in &view.responses {
        let previous_ids: Vec<NodeId> =
            named(&hello.node.name).into_iter().filter(|id| *id != hello.node_id).collect();
        if previous_ids.iter().any(|id| responding.contains(id)) {
            // Skip a peer if another live node has the same name. This is a misconfiguration. A
            // name may only be reused after the old node has lost its volume.
            continue;
        }
        if !view.nodes.contains_key(&hello.node_id) {
            let names = view.node_names();
            let full = names.len() >= MAX_KEY_SERVERS && !names.contains(hello.node.name.as_str());
            if view.is_removed_node(hello.node_id) || full {
                continue;
            }
            return Some(MembershipStep::AddLearner(hello.node_id, hello.node.clone()));
        }
        let Some(lost) = previous_ids.first() else {
            continue;
        };
        if !view.voters.contains(lost) {
            return Some(MembershipStep::Remove(*lost));
        }
        if view.caught_up.contains(&hello.node_id) {
            return Some(MembershipStep::ReplaceVoter { lost: *lost, successor: hello.node_id });
        }
    }
    None
}

fn plan_node_update(view: &ClusterView) -> Option<MembershipStep> {
    view.responses.iter().find_map(|hello| {
        let known = view.nodes.get(&hello.node_id)?;
        // Update the node's metadata if it changed. This includes a new Raft address, because the
        // node has just responded at that address.
        (!known.eq_ignoring_removed_nodes(&hello.node) && known.name == hello.node.name).then(
            || {
                let node = KeyServerNode { retired: known.retired.clone(), ..hello.node.clone() };
                MembershipStep::UpdateNode(hello.node_id, node)
            },
        )
    })
}

fn plan_learner_promotion(
    view: &ClusterView,
    responding: &BTreeSet<NodeId>,
) -> Option<MembershipStep> {
    let names = view.node_names();
    let ready = list_promotable_learners(view, responding);
    let possible = desired_voter_count(names.len()).min(view.voters.len() + ready.len());
    let size = [5, 3].into_iter().find(|size| *size <= possible)?;
    if size <= view.voters.len() {
        return None;
    }
    let mut voters = view.voters.clone();
    voters.extend(ready.iter().take(size - view.voters.len()));
    Some(MembershipStep::SetVoters(voters))
}

fn plan_voter_replacement(
    view: &ClusterView,
    responding: &BTreeSet<NodeId>,
) -> Option<MembershipStep> {
    let lost = view.voters.iter().find(|id| {
        view.unreachable_for.get(id).is_some_and(|silent| *silent >= view.voter_replacement)
    })?;
    let substitute = *list_promotable_learners(view, responding).first()?;
    let mut voters = view.voters.clone();
    voters.remove(lost);
    voters.insert(substitute);
    Some(MembershipStep::SetVoters(voters))
}

/// Returns the learners that are reachable and caught up, highest priority first.
fn list_promotable_learners(view: &ClusterView, responding: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut ready: Vec<(&NodeId, &KeyServerNode)> = view
        .nodes
        .iter()
        .filter(|(id, _)| {
            !view.voters.contains(id) && view.caught_up.contains(id) && responding.contains(id)
        })
        .collect();
    ready.sort_by_key(|(id, node)| (std::cmp::Reverse(node.priority), **id));
    ready.into_iter().map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests;
