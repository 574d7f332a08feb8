//! A per-node relay for the operator's updates about one group. It forwards each update to the
//! group members on the node.

use std::collections::{BTreeMap, VecDeque};

use crds::feed::{
    EncodedMessage, FeedState, JoinRequest, Publisher, Request, Response, TrafficReport, Update,
    encode,
};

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
    outputs: Vec<RelayOutput>,
}

impl Relay {
    pub fn subscribe(&mut self, id: u64) {
        let snapshot = self.publisher.subscribe(id);
        self.outputs
            .extend(snapshot.map(|line| RelayOutput::Member(id, line)));
    }

    pub fn unsubscribe(&mut self, id: u64) {
        self.publisher.unsubscribe(id);
        self.watchers.remove(&id);
        if let Some(JoinRequest { pod, .. }) = self.pods.remove(&id)
            && self.pods.values().all(|other| other.pod != pod)
        {
            self.outputs
                .push(RelayOutput::Operator(Request::Leave(pod)));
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
                self.outputs
                    .push(RelayOutput::Operator(Request::Join(join)));
            }
            Request::Report(report) => {
                if let Some(pod) = self.pods.get(&id).map(|join| join.pod.clone()) {
                    self.outputs
                        .push(RelayOutput::Operator(Request::Report(TrafficReport {
                            pod,
                            ..report
                        })));
                }
            }
            Request::Traffic(mut counts) => {
                // The operator may have been replaced by an older one.
                let is_accepted = self
                    .state()
                    .is_some_and(|it| it.sums_traffic && !it.is_stale);
                if let Some(join) = self.pods.get(&id).filter(|_| is_accepted) {
                    counts.pod.clone_from(&join.pod);
                    self.outputs
                        .push(RelayOutput::Operator(Request::Traffic(counts)));
                }
            }
            Request::Watch(watch) => {
                self.watchers.insert(id, watch.pod.uid.clone());
                self.outputs
                    .push(RelayOutput::Operator(Request::Watch(watch)));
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

    /// Handles a message from the operator.
    pub fn handle_response(&mut self, response: Response) {
        let line = match response {
            Response::Snapshot(items) => Some(self.publisher.publish_snapshot(items)),
            Response::Update(update) => self.publisher.publish_update(update),
            Response::Admitted {
                ref pod,
                ref behind,
            } => {
                for (id, join) in self.pods.iter_mut().filter(|(_, join)| join.pod == *pod) {
                    join.confirmed = behind.is_empty();
                    self.outputs
                        .push(RelayOutput::Member(*id, encode(&response)));
                }
                None
            }
            Response::Configured { ref pod, .. } => {
                for (id, _) in self.watchers.extract_if(.., |_, uid| uid == pod) {
                    self.outputs
                        .push(RelayOutput::Member(id, encode(&response)));
                }
                None
            }
        };
        if let Some(line) = line {
            self.broadcast(&line);
            self.unacknowledged
                .push_back(self.publisher.last_sequence());
            self.acknowledge_applied_updates();
        }
    }

    /// Handles the loss of the connection to the operator.
    pub fn handle_disconnect(&mut self) {
        if self.state().is_some_and(|it| !it.is_stale) {
            self.publish_local_update(Update::stale());
        }
    }

    /// Starts from the state that a previous agent saved. Call this before the first connection.
    pub fn restore(&mut self, state: FeedState) {
        let line = self.publisher.publish_snapshot(FeedState {
            is_stale: true,
            ..state
        });
        self.broadcast(&line);
    }

    pub fn state(&self) -> Option<&FeedState> {
        self.publisher.published_state()
    }

    /// Sends the members an update that does not come from the operator.
    pub fn publish_local_update(&mut self, update: Update) {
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
        self.outputs
            .extend(all.map(|id| RelayOutput::Member(id, line.clone())));
    }

    fn acknowledge_applied_updates(&mut self) {
        let applied = self
            .pods
            .keys()
            .map(|id| self.publisher.last_acked_sequence(*id))
            .min();
        let is_applied = |sequence: &mut u64| applied.is_none_or(|applied| *sequence <= applied);
        while self.unacknowledged.pop_front_if(is_applied).is_some() {
            self.outputs.push(RelayOutput::Operator(Request::Ack));
        }
    }
}

#[cfg(test)]
mod tests {
    use crds::enrolment::RejectionBody;
    use crds::feed::ConfigurationWatch;

    use super::*;

    #[test]
    fn updates_without_the_operator_are_stale_and_not_acknowledged_to_it() {
        let mut relay = Relay::default();
        relay.subscribe(1);
        relay.handle_response(Response::Snapshot(FeedState::default()));
        relay.take_outputs();
        relay.handle_disconnect();
        relay.handle_disconnect();
        relay.handle_request(1, Request::Ack);
        let stale = encode(&Response::Update(Update::stale()));
        assert_eq!(relay.take_outputs(), [RelayOutput::Member(1, stale)]);
        assert!(relay.state().is_some_and(|it| it.is_stale));
        relay.handle_response(Response::Snapshot(FeedState::default()));
        assert!(relay.state().is_some_and(|it| !it.is_stale));
    }

    #[test]
    fn a_configuration_goes_only_to_the_member_that_requested_it() {
        let mut relay = Relay::default();
        for (id, uid) in [(1, "a"), (2, "b")] {
            let mut watch = Box::<ConfigurationWatch>::default();
            watch.pod.uid = uid.to_owned();
            relay.subscribe(id);
            relay.handle_request(id, Request::Watch(watch.clone()));
            assert_eq!(
                relay.take_outputs(),
                [RelayOutput::Operator(Request::Watch(watch))]
            );
        }
        let response = Response::Configured {
            pod: "b".to_owned(),
            result: Err(RejectionBody {
                reason: "NotSelected".to_owned(),
                message: String::new(),
            }),
        };
        relay.handle_response(response.clone());
        relay.handle_response(response.clone());
        assert_eq!(
            relay.take_outputs(),
            [RelayOutput::Member(2, encode(&response))]
        );
    }
}
