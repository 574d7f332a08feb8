//! Reconciles the Raft membership with the configured key servers.
//!
//! A key server with an empty log bootstraps the cluster or waits to be added
//! ([`super::bootstrap`]). After that, only the leader changes the membership. It makes one change
//! at a time, as chosen by [`super::membership_changes`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use runtime::log_event;
use tokio::sync::{mpsc, watch};

use super::configured_servers::ConfiguredKeyServers;
use super::handles::RaftHandle;
use super::membership_changes::{self, ClusterView, MembershipStep, RemovalBlocker};
use super::recovery::is_majority_lost;
use super::removal::{RemovalError, RemovalRequest};
use super::role::Role;
use super::state_machine::Application;
use super::transport::{AdvertisedNodeInfo, CallError, IdentityResponse, PeerRejection};
use crate::messages;
use crate::raft_types::{
    KeyServerNode, Membership, NodeId, RemovedNode, SigningKeyFingerprints, iter_removed_nodes,
};
use crate::shared::send_if_changed;

const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
pub(super) const PEER_PROBE_TIMEOUT: Duration = Duration::from_millis(1000);
/// Maximum replication lag, in log entries, at which a node counts as caught up.
const MAX_REPLICATION_LAG: u64 = 100;

pub(super) struct MembershipManager<A: Application> {
    pub(super) handle: RaftHandle<A>,
    /// The configured key servers. This copy is refreshed at the start of each reconciliation.
    pub(super) configured_servers: ConfiguredKeyServers,
    signing_keys: watch::Receiver<SigningKeyFingerprints>,
    removals: mpsc::Receiver<RemovalRequest>,
    pending_removals: VecDeque<RemovalRequest>,
    unreachable_since: BTreeMap<NodeId, Instant>,
}

impl<A: Application> MembershipManager<A> {
    pub(super) fn new(
        handle: RaftHandle<A>,
        signing_keys: watch::Receiver<SigningKeyFingerprints>,
        removals: mpsc::Receiver<RemovalRequest>,
    ) -> Self {
        let configured_servers = handle.configured_servers.borrow().clone();
        Self {
            handle,
            configured_servers,
            signing_keys,
            removals,
            pending_removals: VecDeque::new(),
            unreachable_since: BTreeMap::new(),
        }
    }

    /// Reconciles the membership periodically until Raft stops.
    pub(super) async fn run(mut self) {
        loop {
            self.configured_servers = self.handle.configured_servers.borrow().clone();
            let run_again = match self.handle.raft.is_initialized().await {
                Err(_) => return,
                Ok(false) => {
                    self.try_bootstrap().await;
                    false
                }
                Ok(true) => self.reconcile().await,
            };
            let delay = if run_again { Duration::ZERO } else { RECONCILE_INTERVAL };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                // Queue a request to remove a key server. The channel never closes, because
                // `RaftHandle` holds the sender.
                Some(removal) = self.removals.recv() => self.pending_removals.push_back(removal),
            }
        }
    }

    /// Reconciles the membership of an initialized cluster once. Returns whether to reconcile again
    /// immediately.
    async fn reconcile(&mut self) -> bool {
        self.update_advertised_node_info(false);
        let role = self.handle.role.borrow().clone();
        if let Role::Primary { term, .. } = role {
            self.set_no_leader_reason(None);
            return self.handle.application.accepts_commands(term)
                && self.reconcile_as_leader().await;
        }
        self.unreachable_since.clear();
        for removal in self.pending_removals.drain(..) {
            drop(removal.reply.send(Err(RemovalError::NotPrimary)));
        }
        if matches!(role, Role::Replica { primary: Some(_) }) {
            self.set_no_leader_reason(None);
            self.handle.peers.retain_connections(&self.peer_addresses(false));
        } else {
            self.diagnose_missing_primary().await;
        }
        false
    }

    /// Sets what this key server reports about itself when it polls its peers. With
    /// `wants_to_join`, each poll also requests to join the Raft cluster.
    pub(super) fn update_advertised_node_info(&self, wants_to_join: bool) {
        self.handle.peers.set_advertised_node_info(AdvertisedNodeInfo {
            node: self.configured_servers.local_node.clone(),
            newcomer: wants_to_join,
            signing_keys: self.signing_keys.borrow().clone(),
        });
    }

    pub(super) fn set_no_leader_reason(&self, what: Option<String>) {
        self.handle.wait_reason.send_if_modified(|current| {
            let differs = *current != what;
            if differs {
                if let Some(what) = &what {
                    log_event!(&messages::WAITING_FOR_CLUSTER, what);
                }
                *current = what;
            }
            differs
        });
    }

    /// Returns the Raft addresses of all known peers. Includes key servers that requested to join
    /// if `include_joining` is set.
    fn peer_addresses(&self, include_joining: bool) -> BTreeSet<String> {
        let membership = self.membership();
        let mut addresses = self.configured_servers.peer_addresses();
        let nodes = membership.nodes();
        addresses.extend(nodes.map(|(_, node)| node.raft_address.clone()));
        if include_joining {
            let removed: BTreeSet<&str> =
                iter_removed_nodes(&membership).map(|retired| retired.name.as_str()).collect();
            // Ignore a join request from a removed key server, unless that server is in the
            // configuration.
            let recent = self.handle.join_requests.recent_requesters(runtime::clock::now());
            addresses.extend(recent.into_iter().filter_map(|(address, name)| {
                (self.configured_servers.contains(&name) || !removed.contains(name.as_str()))
                    .then_some(address)
            }));
        }
        addresses.remove(&self.configured_servers.local_node.raft_address);
        addresses
    }

    /// Queries the identity and cluster state of the peers at the given addresses. Also closes the
    /// connections to all other peers.
    async fn probe_peers(
        &self,
        addresses: &BTreeSet<String>,
    ) -> Vec<Result<IdentityResponse, CallError>> {
        let peers = &self.handle.peers;
        peers.retain_connections(addresses);
        join_all(addresses.iter().map(|it| peers.query_identity(it, PEER_PROBE_TIMEOUT))).await
    }

    /// Probes the peers to determine why there is no primary (Raft leader), and publishes the
    /// reason.
    async fn diagnose_missing_primary(&self) {
        let addresses = self.peer_addresses(false);
        let responses = self.probe_peers(&addresses).await;
        let identities: Vec<_> = responses.iter().flatten().cloned().collect();
        if is_majority_lost(&self.membership(), &identities) {
            let reason = Some(messages::MAJORITY_LOST.text.to_owned());
            if send_if_changed(&self.handle.wait_reason, reason) {
                log_event!(&messages::MAJORITY_LOST);
            }
            return;
        }
        let mut silent = Vec::new();
        for (address, response) in addresses.iter().zip(responses) {
            match response {
                Err(CallError::Rejected(
                    rejection @ (PeerRejection::Removed | PeerRejection::Incarnation(_)),
                )) => {
                    self.set_no_leader_reason(Some(format!("rejected by {address}: {rejection}")));
                    return;
                }
                Err(error) => silent.push(format!("{address} ({error})")),
                Ok(_) => {}
            }
        }
        // Report unresponsive peers as the reason why there is no leader. If all peers responded,
        // there is nothing to report: an election is running, or this node is still catching up.
        self.set_no_leader_reason(
            (!silent.is_empty()).then(|| format!("no answer from {}", silent.join(", "))),
        );
    }

    /// Reconciles the Raft membership once, on the leader. Returns whether to reconcile again
    /// immediately.
    async fn reconcile_as_leader(&mut self) -> bool {
        let membership = self.membership();
        let addresses = self.peer_addresses(true);
        let responses = self.probe_peers(&addresses).await;
        let own_incarnation = self.handle.store.identity().incarnation;
        let mut responses: Vec<IdentityResponse> = responses
            .into_iter()
            .flatten()
            .filter(|hello| hello.incarnation.is_none() || hello.incarnation == own_incarnation)
            .filter(|hello| self.is_allowed_raft_peer(&membership, hello))
            .collect();
        responses.push(IdentityResponse {
            node_id: self.handle.store.node_id(),
            node: self.configured_servers.local_node.clone(),
            incarnation: own_incarnation,
            initialised: true,
            founder: self.configured_servers.bootstrap_node_name().to_owned(),
        });
        let view = self.build_cluster_view(&membership, responses);
        if !self.pending_removals.is_empty() {
            return self.continue_peer_removal(&view).await;
        }
        if let Some(step) = membership_changes::next_membership_change(&view) {
            self.apply_membership_change(step, &view).await;
        }
        false
    }

    /// Returns whether a peer may be part of the Raft cluster. An existing node may stay until an
    /// administrator removes it. A new node may join only if the configuration allows it.
    fn is_allowed_raft_peer(&self, membership: &Membership, hello: &IdentityResponse) -> bool {
        let known = |(id, node): (&NodeId, &KeyServerNode)| {
            *id == hello.node_id || node.name == hello.node.name
        };
        let node = &hello.node;
        membership.nodes().any(known)
            || self.configured_servers.allows_peer(&node.name, &node.raft_address)
    }

    /// Works on the oldest request to remove a key server, making at most one Raft membership
    /// change. Returns whether more work remains.
    async fn continue_peer_removal(&mut self, view: &ClusterView) -> bool {
        let Some(mut removal) = self.pending_removals.pop_front() else {
            return false;
        };
        if removal.reply.is_closed() {
            return !self.pending_removals.is_empty();
        }
        let result = match membership_changes::next_removal_step(view, &removal.name) {
            Ok(None) if removal.started => Ok(()),
            Ok(None) => Err(RemovalError::NotFound(removal.name)),
            Err(RemovalBlocker::IsLeader) => Err(RemovalError::IsLeader(removal.name)),
            Err(RemovalBlocker::NoMajority) => Err(RemovalError::Unfinished(
                "no majority of the key servers is reachable".to_owned(),
            )),
            Ok(Some(step)) => {
                removal.started = true;
                let committed = self.apply_membership_change(step, view).await;
                self.pending_removals.push_front(removal);
                return committed;
            }
        };
        drop(removal.reply.send(result));
        !self.pending_removals.is_empty()
    }

    fn membership(&self) -> Membership {
        let metrics = self.handle.raft.metrics();
        metrics.borrow_watched().membership_config.membership().clone()
    }

    fn build_cluster_view(
        &mut self,
        membership: &Membership,
        responses: Vec<IdentityResponse>,
    ) -> ClusterView {
        let now = runtime::clock::now();
        let responding: BTreeSet<NodeId> = responses.iter().map(|hello| hello.node_id).collect();
        self.unreachable_since.retain(|id, _| !responding.contains(id));
        for (id, _) in membership.nodes() {
            if !responding.contains(id) {
                self.unreachable_since.entry(*id).or_insert(now);
            }
        }
        let own = self.handle.store.node_id();
        let mut caught_up = BTreeSet::from([own]);
        let metrics = self.handle.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        for (id, matched) in metrics.replication.iter().flatten() {
            if matched.is_some_and(|it| it.index().saturating_add(MAX_REPLICATION_LAG) >= last) {
                caught_up.insert(*id);
            }
        }
        let nodes = membership.nodes().map(|(id, node)| (*id, node.clone()));
        let silent = self.unreachable_since.iter();
        let silent = silent.map(|(id, since)| (*id, now.duration_since(*since)));
        ClusterView {
            own_id: own,
            voters: membership.voter_ids().collect(),
            nodes: nodes.collect(),
            joint: membership.get_joint_config().len() > 1,
            responses,
            caught_up,
            unreachable_for: silent.collect(),
            voter_replacement: self.handle.timing.voter_replacement,
        }
    }

    /// Applies one membership change and returns whether it was committed.
    async fn apply_membership_change(&self, step: MembershipStep, view: &ClusterView) -> bool {
        log_event!(&messages::MEMBERSHIP_CHANGED, ?step);
        let raft = &self.handle.raft;
        // Retain demoted voters as learners.
        let change = |members| raft.change_membership(members, true);
        let result = match step {
            MembershipStep::FinishJoint => {
                let goal = self.membership().get_joint_config().last().cloned();
                change(ChangeMembers::ReplaceAllVoters(goal.unwrap_or_default())).await
            }
            MembershipStep::AddLearner(id, node) => raft.add_learner(id, node, false).await,
            MembershipStep::ReplaceVoter { lost, successor } => {
                let mut voters = view.voters.clone();
                voters.remove(&lost);
                voters.insert(successor);
                raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await
            }
            MembershipStep::Remove(id) => change(ChangeMembers::RemoveNodes([id].into())).await,
            MembershipStep::SetVoters(voters) => {
                change(ChangeMembers::ReplaceAllVoters(voters)).await
            }
            MembershipStep::UpdateNode(id, node) => {
                change(ChangeMembers::SetNodes([(id, node)].into())).await
            }
            MembershipStep::Retire(retired) => {
                change(ChangeMembers::SetNodes(build_removed_nodes_update(view, retired))).await
            }
        };
        // Log a failed membership change and continue. If this node lost leadership, the next
        // leader plans the change again.
        if let Err(error) = &result {
            tracing::info!(%error, "Raft membership change failed; retrying");
        }
        result.is_ok()
    }
}

/// Builds the Raft membership update that saves the list of removed key servers.
///
/// Every node's metadata has a field for this list. The update sets the field for the leader and
/// empties it for the other nodes.
fn build_removed_nodes_update(
    view: &ClusterView,
    retired: Vec<RemovedNode>,
) -> BTreeMap<NodeId, KeyServerNode> {
    let mut changed = view.nodes.clone();
    changed.retain(|id, node| *id == view.own_id || !node.retired.is_empty());
    changed.values_mut().for_each(|node| node.retired.clear());
    if let Some(own) = changed.get_mut(&view.own_id) {
        own.retired = retired;
    }
    changed
}
