//! Reconciles the Raft membership with the configured key servers.
//!
//! A key server with an empty log bootstraps the cluster or waits to be added
//! ([`super::bootstrap`]). After that only the leader changes the membership, one step of
//! [`super::plan`] at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use runtime::tell;
use tokio::sync::{mpsc, watch};

use super::handles::Links;
use super::plan::{self, Obstacle, Step, View};
use super::removal::{Removal, RemovalError};
use super::role::Role;
use super::roster::Roster;
use super::state_machine::Application;
use super::transport::{CallError, Hello, Introduction, Refusal};
use crate::messages;
use crate::raft_types::{KeyServerNode, Membership, NodeId, Retired, SigningKeys, retired};

const ROUND: Duration = Duration::from_millis(500);
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_millis(1000);
/// Maximum replication lag, in log entries, at which a node counts as caught up.
const LAG: u64 = 100;

pub(super) struct MembershipManager<A: Application> {
    pub(super) links: Links<A>,
    /// The configured key servers, as of the start of the current reconcile pass.
    pub(super) roster: Roster,
    signing_keys: watch::Receiver<SigningKeys>,
    removals: mpsc::Receiver<Removal>,
    pending: VecDeque<Removal>,
    silent_since: BTreeMap<NodeId, Instant>,
}

impl<A: Application> MembershipManager<A> {
    pub(super) fn new(
        links: Links<A>,
        signing_keys: watch::Receiver<SigningKeys>,
        removals: mpsc::Receiver<Removal>,
    ) -> Self {
        let roster = links.roster.borrow().clone();
        Self {
            links,
            roster,
            signing_keys,
            removals,
            pending: VecDeque::new(),
            silent_since: BTreeMap::new(),
        }
    }

    /// Reconciles the membership periodically until Raft stops.
    pub(super) async fn run(mut self) {
        loop {
            self.roster = self.links.roster.borrow().clone();
            let more = match self.links.raft.is_initialized().await {
                Err(_) => return,
                Ok(false) => {
                    self.form().await;
                    false
                }
                Ok(true) => self.work().await,
            };
            let pause = if more { Duration::ZERO } else { ROUND };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                // The channel never closes, because `RaftHandle` holds the sender.
                Some(removal) = self.removals.recv() => self.pending.push_back(removal),
            }
        }
    }

    /// Runs one reconcile pass in an initialized cluster. Returns whether the next pass should
    /// start immediately.
    async fn work(&mut self) -> bool {
        self.introduce(false);
        let role = self.links.role.borrow().clone();
        if matches!(role, Role::Primary { .. }) {
            self.say(None);
            return self.lead().await;
        }
        self.silent_since.clear();
        for removal in self.pending.drain(..) {
            drop(removal.reply.send(Err(RemovalError::NotPrimary)));
        }
        if matches!(role, Role::Replica { primary: Some(_) }) {
            self.say(None);
            self.links.peers.retain(&self.addresses(false));
        } else {
            self.explain().await;
        }
        false
    }

    /// Sets the node information sent in hello requests. `wants_to_join` marks them as join
    /// requests.
    pub(super) fn introduce(&self, newcomer: bool) {
        self.links.peers.introduce(Introduction {
            node: self.roster.own.clone(),
            newcomer,
            signing_keys: self.signing_keys.borrow().clone(),
        });
    }

    pub(super) fn say(&self, what: Option<String>) {
        self.links.waiting.send_if_modified(|current| {
            let differs = *current != what;
            if differs {
                if let Some(what) = &what {
                    tell!(&messages::NOT_COOPERATING, what);
                }
                *current = what;
            }
            differs
        });
    }

    /// Returns the Raft addresses of all known peers. Includes key servers that requested to join
    /// if `include_joining` is set.
    fn addresses(&self, join_requests: bool) -> BTreeSet<String> {
        let membership = self.membership();
        let mut addresses = self.roster.addresses();
        let nodes = membership.nodes();
        addresses.extend(nodes.map(|(_, node)| node.raft_address.clone()));
        if join_requests {
            let removed: BTreeSet<&str> = retired(&membership)
                .map(|retired| retired.name.as_str())
                .collect();
            // A removed key server may rejoin only if the configuration lists it.
            let recent = self.links.join_requests.recent(runtime::clock::now());
            addresses.extend(recent.into_iter().filter_map(|(address, name)| {
                (self.roster.names(&name) || !removed.contains(name.as_str())).then_some(address)
            }));
        }
        addresses.remove(&self.roster.own.raft_address);
        addresses
    }

    /// Sends a hello request to each of `addresses`, and closes the connections to all other peers.
    async fn ask(&self, addresses: &BTreeSet<String>) -> Vec<Result<Hello, CallError>> {
        let peers = &self.links.peers;
        peers.retain(addresses);
        join_all(addresses.iter().map(|it| peers.hello(it, HELLO_TIMEOUT))).await
    }

    /// Probes the peers to determine why there is no primary, and publishes the reason.
    async fn explain(&self) {
        let addresses = self.addresses(false);
        let answers = self.ask(&addresses).await;
        let mut silent = Vec::new();
        for (address, answer) in addresses.iter().zip(answers) {
            match answer {
                Err(CallError::Refused(refusal @ (Refusal::Removed | Refusal::Incarnation(_)))) => {
                    self.say(Some(format!("rejected by {address}: {refusal}")));
                    return;
                }
                Err(error) => silent.push(format!("{address} ({error})")),
                Ok(_) => {}
            }
        }
        // If all peers respond, there is nothing to report: an election is in progress or this key
        // server is catching up.
        self.say((!silent.is_empty()).then(|| format!("no answer from {}", silent.join(", "))));
    }

    /// Runs one reconcile pass on the leader. Returns whether the next pass should start
    /// immediately.
    async fn lead(&mut self) -> bool {
        let membership = self.membership();
        let addresses = self.addresses(true);
        let answers = self.ask(&addresses).await;
        let own_incarnation = self.links.store.identity().incarnation;
        let mut answers: Vec<Hello> = answers
            .into_iter()
            .flatten()
            .filter(|hello| hello.incarnation.is_none() || hello.incarnation == own_incarnation)
            .filter(|hello| self.may_take_part(&membership, hello))
            .collect();
        answers.push(Hello {
            node_id: self.links.store.node_id(),
            node: self.roster.own.clone(),
            incarnation: own_incarnation,
            initialised: true,
            founder: self.roster.founder().to_owned(),
        });
        let view = self.view(&membership, answers);
        if !self.pending.is_empty() {
            return self.remove(&view).await;
        }
        if let Some(step) = plan::next_step(&view) {
            self.take(step, &view).await;
        }
        false
    }

    /// Returns whether the peer may be a cluster member. Existing members stay until an
    /// administrator removes them. New members must be allowed by the configuration.
    fn may_take_part(&self, membership: &Membership, hello: &Hello) -> bool {
        let known = |(id, node): (&NodeId, &KeyServerNode)| {
            *id == hello.node_id || node.name == hello.node.name
        };
        let node = &hello.node;
        membership.nodes().any(known) || self.roster.admits(&node.name, &node.raft_address)
    }

    /// Performs one step of the oldest pending removal. Returns whether more work remains.
    async fn remove(&mut self, view: &View) -> bool {
        let Some(mut removal) = self.pending.pop_front() else {
            return false;
        };
        if removal.reply.is_closed() {
            return !self.pending.is_empty();
        }
        let result = match plan::removal_step(view, &removal.name) {
            Ok(None) if removal.begun => Ok(()),
            Ok(None) => Err(RemovalError::Unknown(removal.name)),
            Err(Obstacle::Leads) => Err(RemovalError::Leads(removal.name)),
            Err(Obstacle::NoMajority) => Err(RemovalError::Unfinished(
                "no majority of the key servers is reachable".to_owned(),
            )),
            Ok(Some(step)) => {
                removal.begun = true;
                let taken = self.take(step, view).await;
                self.pending.push_front(removal);
                return taken;
            }
        };
        drop(removal.reply.send(result));
        !self.pending.is_empty()
    }

    fn membership(&self) -> Membership {
        let metrics = self.links.raft.metrics();
        metrics
            .borrow_watched()
            .membership_config
            .membership()
            .clone()
    }

    fn view(&mut self, membership: &Membership, answers: Vec<Hello>) -> View {
        let now = runtime::clock::now();
        let answering: BTreeSet<NodeId> = answers.iter().map(|hello| hello.node_id).collect();
        self.silent_since.retain(|id, _| !answering.contains(id));
        for (id, _) in membership.nodes() {
            if !answering.contains(id) {
                self.silent_since.entry(*id).or_insert(now);
            }
        }
        let own = self.links.store.node_id();
        let mut caught_up = BTreeSet::from([own]);
        let metrics = self.links.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        for (id, matched) in metrics.replication.iter().flatten() {
            if matched.is_some_and(|it| it.index().saturating_add(LAG) >= last) {
                caught_up.insert(*id);
            }
        }
        let nodes = membership.nodes().map(|(id, node)| (*id, node.clone()));
        let silent = self.silent_since.iter();
        let silent = silent.map(|(id, since)| (*id, now.duration_since(*since)));
        View {
            own,
            voters: membership.voter_ids().collect(),
            nodes: nodes.collect(),
            joint: membership.get_joint_config().len() > 1,
            answers,
            caught_up,
            silent: silent.collect(),
            voter_replacement: self.links.timing.voter_replacement,
        }
    }

    /// Applies one membership change and returns whether it was committed.
    async fn take(&self, step: Step, view: &View) -> bool {
        tell!(&messages::COOPERATION_CHANGED, ?step);
        let raft = &self.links.raft;
        // Retain demoted voters as learners.
        let change = |members| raft.change_membership(members, true);
        let result = match step {
            Step::FinishJoint => {
                let goal = self.membership().get_joint_config().last().cloned();
                change(ChangeMembers::ReplaceAllVoters(goal.unwrap_or_default())).await
            }
            Step::AddLearner(id, node) => raft.add_learner(id, node, false).await,
            Step::Succeed { lost, successor } => {
                let mut voters = view.voters.clone();
                voters.remove(&lost);
                voters.insert(successor);
                raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false)
                    .await
            }
            Step::Remove(id) => change(ChangeMembers::RemoveNodes([id].into())).await,
            Step::Voters(voters) => change(ChangeMembers::ReplaceAllVoters(voters)).await,
            Step::Describe(id, node) => change(ChangeMembers::SetNodes([(id, node)].into())).await,
            Step::Retire(retired) => change(ChangeMembers::SetNodes(records(view, retired))).await,
        };
        // The change can fail if leadership is lost. The next leader then plans again from the
        // current state.
        if let Err(error) = &result {
            tracing::info!(%error, "Raft membership change failed; retrying");
        }
        result.is_ok()
    }
}

/// Returns the node records to update so that only the leader's record holds the list of removed
/// nodes.
fn records(view: &View, retired: Vec<Retired>) -> BTreeMap<NodeId, KeyServerNode> {
    let mut changed = view.nodes.clone();
    changed.retain(|id, node| *id == view.own || !node.retired.is_empty());
    changed.values_mut().for_each(|node| node.retired.clear());
    if let Some(own) = changed.get_mut(&view.own) {
        own.retired = retired;
    }
    changed
}
