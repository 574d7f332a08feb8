//! A per-node relay for the operator's updates about one group. It forwards each update to the
//! group members on the node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use crds::feed::{
    EncodedMessage, FeedState, JoinRequest, Publisher, Request, Response, TrafficReport, Update,
    encode,
};

/// Time without the operator after which the agent adds its own watches to the API server's load.
/// It covers two lost fast heartbeats, and an orderly change of the leader.
const OWN_SERVICES_DELAY: Duration = Duration::from_secs(3);

/// Stores a message before it applies. It also gets the state to which the message applies.
pub trait Save: FnMut(&Response, Option<&FeedState>) {}

impl<F: FnMut(&Response, Option<&FeedState>)> Save for F {}

/// A message that a [`Relay`] sends to a member or to the operator.
#[derive(Debug, PartialEq, Eq)]
pub enum RelayOutput {
    /// A message to send to a local member. The number identifies the member's subscription.
    Member(u64, EncodedMessage),
    /// A request to send to the operator. The caller discards it if there is no connection to the
    /// operator.
    Operator(Request),
}

/// A relay that forwards one group's updates from the operator to local members. It waits for every
/// local member to acknowledge an update before acknowledging it to the operator.
#[derive(Debug, Default)]
pub struct Relay {
    publisher: Publisher,
    /// The join request of each pod on this node, keyed by the ID of the pod's connection to this
    /// relay.
    pods: BTreeMap<u64, JoinRequest>,
    /// The pod UID of each connection that the agent has opened for a pod.
    readers: BTreeMap<u64, String>,
    /// The pod UID of each connection that waits for a configuration.
    watchers: BTreeMap<u64, String>,
    /// Sequence numbers of the updates that still await a local member's acknowledgement.
    ///
    /// The relay assigns these numbers to the operator's updates. Once all local members have
    /// acknowledged an update, the relay acknowledges it to the operator.
    unacknowledged: VecDeque<u64>,
    /// The stream's sequence number at the previous heartbeat tick. If the number has not advanced
    /// by the next tick, the stream is idle and the relay sends a keepalive.
    heartbeat: u64,
    /// Whether the present connection has carried a fast heartbeat. An older operator sends none.
    has_fast_heartbeats: bool,
    own_services_from: Option<Instant>,
    /// The state as a connected but silent operator last sent it, once the published one differs.
    operator_state: Option<FeedState>,
    outputs: Vec<RelayOutput>,
}

impl Relay {
    /// `pod` is the UID of the pod whose peer lists the connection gets.
    pub fn subscribe(&mut self, id: u64, pod: Option<String>) {
        let snapshot = self.publisher.subscribe(id);
        self.outputs.extend(snapshot.map(|line| RelayOutput::Member(id, line)));
        self.readers.extend(pod.map(|uid| (id, uid)));
        self.select_peer_lists();
    }

    /// Gives each member the lists that the operator lets it read.
    fn select_peer_lists(&mut self) {
        for (id, uid) in &self.readers {
            let state = self.publisher.published_state();
            let readers = state.and_then(|state| state.peer_list_readers.as_ref());
            let lists: BTreeSet<_> =
                readers.and_then(|readers| readers.get(uid)).cloned().unwrap_or_default();
            let messages = self.publisher.select_peer_lists(*id, &lists);
            self.outputs.extend(messages.into_iter().map(|line| RelayOutput::Member(*id, line)));
        }
    }

    fn publish_peer_lists(&mut self, update: &Update) {
        let messages = self.publisher.publish_peer_lists(update);
        self.outputs.extend(messages.into_iter().map(|(id, line)| RelayOutput::Member(id, line)));
        let has_whole_list = update.remove.peer_lists.values().any(BTreeSet::is_empty);
        if has_whole_list || update.add.peer_list_readers.is_some() {
            self.select_peer_lists();
        }
        self.unacknowledged.push_back(self.publisher.last_sequence());
        self.acknowledge_applied_updates();
    }

    pub fn unsubscribe(&mut self, id: u64) {
        self.publisher.unsubscribe(id);
        self.readers.remove(&id);
        self.watchers.remove(&id);
        if let Some(JoinRequest { pod, .. }) = self.pods.remove(&id)
            && self.pods.values().all(|other| other.pod != pod)
        {
            self.outputs.push(RelayOutput::Operator(Request::Leave(pod)));
        }
        self.acknowledge_applied_updates();
    }

    /// Handles a request from a member.
    pub fn handle_request(&mut self, id: u64, request: Request) {
        match request {
            Request::Ack => {
                self.publisher.ack(id);
                self.acknowledge_applied_updates();
            }
            Request::Join(join) => {
                self.pods.insert(id, join.clone());
                self.outputs.push(RelayOutput::Operator(Request::Join(join)));
            }
            Request::Report(report) => {
                if let Some(pod) = self.pods.get(&id).map(|join| join.pod.clone()) {
                    self.outputs.push(RelayOutput::Operator(Request::Report(TrafficReport {
                        pod,
                        ..report
                    })));
                }
            }
            Request::Traffic(mut counts) => {
                // The operator may have been replaced by an older one.
                let is_accepted = self.state().is_some_and(|it| it.sums_traffic && !it.is_stale);
                if let Some(join) = self.pods.get(&id).filter(|_| is_accepted) {
                    counts.pod.clone_from(&join.pod);
                    self.outputs.push(RelayOutput::Operator(Request::Traffic(counts)));
                }
            }
            Request::Watch(watch) => {
                self.watchers.insert(id, watch.pod.uid.clone());
                self.outputs.push(RelayOutput::Operator(Request::Watch(watch)));
            }
            // Ignore explicit leave requests. A local member leaves by closing its connection to
            // the relay.
            Request::Leave(_) => {}
        }
    }

    /// Handles a new connection to the operator. Resends each local pod's request to join the
    /// group. Discards the acknowledgements that the relay still owed on the previous connection.
    pub fn handle_connect(&mut self) {
        self.unacknowledged.clear();
        let joins = self.pods.values().cloned().map(Request::Join);
        self.outputs.extend(joins.map(RelayOutput::Operator));
    }

    /// Handles a line from the operator. `None` is a fast heartbeat.
    pub fn handle_message(&mut self, message: Option<Response>, now: Instant, mut save: impl Save) {
        self.has_fast_heartbeats |= message.is_none();
        // The operator's updates apply to the state that it has sent.
        if let Some(sent) = self.operator_state.take() {
            self.refresh(|published| Update::diff(published, &sent), &mut save);
        }
        if let Some(response) = message {
            let response =
                response.with_known_keys(self.state()).with_known_peer_lists(self.state());
            save(&response, self.state());
            self.handle_response(response);
        }
        if self.state().is_some_and(|state| !state.is_stale) {
            self.own_services_from = self.has_fast_heartbeats.then(|| now + OWN_SERVICES_DELAY);
        }
    }

    fn handle_response(&mut self, response: Response) {
        let line = match response {
            Response::Snapshot(items) => Some(self.publisher.publish_snapshot(items)),
            Response::Update(update) if update.changes_peer_lists() => {
                return self.publish_peer_lists(&update);
            }
            Response::Update(update) => self.publisher.publish_update(update),
            Response::Admitted { ref pod, ref behind } => {
                for (id, join) in self.pods.iter_mut().filter(|(_, join)| join.pod == *pod) {
                    join.confirmed = behind.is_empty();
                    self.outputs.push(RelayOutput::Member(*id, encode(&response)));
                }
                None
            }
            Response::Configured { ref pod, .. } => {
                for (id, _) in self.watchers.extract_if(.., |_, uid| uid == pod) {
                    self.outputs.push(RelayOutput::Member(id, encode(&response)));
                }
                None
            }
        };
        if let Some(line) = line {
            self.broadcast(&line);
            self.unacknowledged.push_back(self.publisher.last_sequence());
            self.acknowledge_applied_updates();
        }
    }

    /// Handles the loss of the connection to the operator.
    pub fn handle_disconnect(&mut self, now: Instant) {
        self.has_fast_heartbeats = false;
        self.operator_state = None;
        self.own_services_from.get_or_insert(now + OWN_SERVICES_DELAY);
        if self.state().is_some_and(|it| !it.is_stale) {
            self.publish_local_update(Update::stale());
        }
    }

    /// Starts from the state that a previous agent saved. Call this before the first connection.
    pub fn restore(&mut self, state: FeedState, now: Instant) {
        self.own_services_from = Some(now + OWN_SERVICES_DELAY);
        let line = self.publisher.publish_snapshot(FeedState { is_stale: true, ..state });
        self.broadcast(&line);
        self.select_peer_lists();
    }

    pub fn state(&self) -> Option<&FeedState> {
        self.publisher.published_state()
    }

    /// Returns the time from which the caller must watch the Services itself, and pass each change
    /// to [`Self::refresh_services`].
    ///
    /// A silent operator keeps its connection, and the roster stays current. If the agent gave up
    /// on it early, the operator would admit new members without waiting for this node.
    pub fn own_services_from(&self) -> Option<Instant> {
        self.own_services_from
    }

    /// Publishes the update that `refresh` builds from the present state, if the operator is still
    /// away.
    pub fn refresh_services(
        &mut self,
        refresh: impl FnOnce(&FeedState) -> Update,
        now: Instant,
        save: impl Save,
    ) {
        if self.own_services_from.is_none_or(|from| now < from) {
            return;
        }
        if self.operator_state.is_none() {
            self.operator_state = self.state().filter(|state| !state.is_stale).cloned();
        }
        self.refresh(refresh, save);
    }

    fn refresh(&mut self, refresh: impl FnOnce(&FeedState) -> Update, mut save: impl Save) {
        if let Some(update) = self.state().map(refresh).filter(|update| !update.is_empty()) {
            save(&Response::Update(update.clone()), self.state());
            self.publish_local_update(update);
        }
    }

    /// Sends the members an update that does not come from the operator.
    fn publish_local_update(&mut self, update: Update) {
        if let Some(line) = self.publisher.publish_update(update) {
            self.broadcast(&line);
        }
    }

    /// Sends an empty update to the members as a keepalive. Does nothing if an update was forwarded
    /// since the last call.
    pub fn send_heartbeat_if_idle(&mut self) {
        if self.heartbeat == self.publisher.last_sequence() {
            self.publish_local_update(Update::default());
        }
        self.heartbeat = self.publisher.last_sequence();
    }

    pub fn take_outputs(&mut self) -> Vec<RelayOutput> {
        std::mem::take(&mut self.outputs)
    }

    fn broadcast(&mut self, line: &EncodedMessage) {
        let all = self.publisher.subscribers();
        self.outputs.extend(all.map(|id| RelayOutput::Member(id, line.clone())));
    }

    fn acknowledge_applied_updates(&mut self) {
        let applied = self.pods.keys().map(|id| self.publisher.last_acked_sequence(*id)).min();
        let is_applied = |sequence: &mut u64| applied.is_none_or(|applied| *sequence <= applied);
        while self.unacknowledged.pop_front_if(is_applied).is_some() {
            self.outputs.push(RelayOutput::Operator(Request::Ack));
        }
    }
}

#[cfg(test)]
mod tests;
