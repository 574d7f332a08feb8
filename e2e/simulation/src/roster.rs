//! Simulates the feed of one group, using the production operator, relay and member logic.
//!
//! Pods start and stop, streams stall and disconnect, and the operator's leader changes. The kernel
//! is modelled by one rule: a member encrypts traffic to addresses on its roster and to addresses
//! learned from a hello packet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{EncodedMessage, JoinRequest, MigrationStep, Request, Response};
use gm_core::feed::{GroupReplica, LEARNED_MEMBER_TIMEOUT, Peer, Relay, RelayOutput};
use operator_core::feed::{
    AdmittedWorkload, ClusterState, MembershipTopic, NamespaceState, Subscriber,
};
use operator_core::workload::{Identity, Workload};

use super::rng::Rng;

const GROUP: &str = "shop/wan";
const NAMESPACE: &str = "shop";
const NODES: usize = 2;
const STEP_DURATION: Duration = Duration::from_millis(50);
/// The numbers of steps with faults (60 s) and without (45 s). Recovery must cover a stall of up to
/// 20 s.
const FAULTY_STEPS: usize = 1200;
const RECOVERY_STEPS: usize = 900;

/// A bug that can be injected to verify that the roster simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RosterBug {
    /// Pods start on their first roster snapshot, without waiting to be admitted.
    NoBarrier,
    /// All hello packets are dropped.
    NoHellos,
}

/// A simulated bidirectional feed stream.
#[derive(Default)]
struct Stream {
    id: u64,
    responses: VecDeque<EncodedMessage>,
    requests: VecDeque<Request>,
    stalled_until: Option<Instant>,
}

struct Pod {
    listed: Identity,
    address: IpAddr,
    /// The index of the relay on the pod's node, or `None` for a pod with a sidecar.
    relay: Option<usize>,
    /// The time at which the pod's IP address appears in the operator's watch.
    address_visible_at: Instant,
    stream: Stream,
    has_joined: bool,
    replica: GroupReplica,
    learned: BTreeMap<IpAddr, Instant>,
    /// Every address that has been on this pod's roster.
    seen: BTreeSet<IpAddr>,
}

struct RosterSimulation {
    now: Instant,
    rng: Rng,
    bug: Option<RosterBug>,
    last_id: u64,
    topic: MembershipTopic,
    relays: Vec<(Relay, Stream)>,
    pods: Vec<Pod>,
    hellos: usize,
}

/// Runs the simulation for one seed. Returns the number of hello packets that were needed, or a
/// description of the violation.
pub fn run(seed: u64, bug: Option<RosterBug>) -> Result<usize, String> {
    let now = Instant::now();
    let mut simulation = RosterSimulation {
        now,
        rng: Rng::new(seed, 0),
        bug,
        last_id: 0,
        topic: MembershipTopic::new(GROUP.to_owned(), now, now),
        relays: (0..NODES).map(|_| Default::default()).collect(),
        pods: Vec::new(),
        hellos: 0,
    };
    (0..NODES).for_each(|node| simulation.connect_relay(node));
    for step in 0..FAULTY_STEPS + RECOVERY_STEPS {
        simulation.now += STEP_DURATION;
        if step < FAULTY_STEPS {
            simulation.inject_fault();
        }
        simulation.run_operator();
        simulation.run_relays();
        simulation.run_members();
        simulation
            .check()
            .map_err(|violation| format!("seed {seed}, step {step}: {violation}"))?;
    }
    let all: BTreeSet<IpAddr> = simulation.pods.iter().map(|it| it.address).collect();
    for pod in &simulation.pods {
        // The run is shorter than the block of a former member's address.
        if let Some(to) = pod
            .seen
            .iter()
            .find(|it| pod.replica.peer(**it) < Some(Peer::Former))
        {
            return Err(format!(
                "seed {seed}: {} forgot the former member {to}",
                pod.address
            ));
        }
        if !pod.replica.is_known_to_all_members()
            || pod.replica.group_state().is_none_or(|it| it.members != all)
        {
            return Err(format!("seed {seed}: {} has not recovered", pod.address));
        }
    }
    Ok(simulation.hellos)
}

impl Stream {
    fn is_stalled(&self, now: Instant) -> bool {
        self.stalled_until.is_some_and(|until| now < until)
    }

    fn receive(&mut self, now: Instant) -> Option<Response> {
        let is_stalled = self.is_stalled(now);
        let line = self.responses.pop_front_if(|_| !is_stalled)?;
        Some(serde_json::from_slice(&line).expect("a response"))
    }

    fn take_requests(&mut self, now: Instant) -> VecDeque<Request> {
        match self.is_stalled(now) {
            true => VecDeque::new(),
            false => std::mem::take(&mut self.requests),
        }
    }

    /// Reconnects with a new stream ID and empty queues. An ongoing stall also affects the new
    /// stream.
    fn reconnect(&mut self, last_id: &mut u64) -> u64 {
        *last_id += 1;
        (self.id, self.responses, self.requests) = (*last_id, VecDeque::new(), VecDeque::new());
        self.id
    }
}

impl RosterSimulation {
    fn connect_relay(&mut self, node: usize) {
        let (relay, stream) = &mut self.relays[node];
        self.topic.unsubscribe(stream.id);
        let agent = Subscriber::Agent {
            node: node.to_string(),
        };
        self.topic
            .subscribe(stream.reconnect(&mut self.last_id), agent);
        relay.handle_connect();
    }

    fn disconnect_pod(&mut self, index: usize) {
        let pod = &self.pods[index];
        match pod.relay {
            Some(node) => self.relays[node].0.unsubscribe(pod.stream.id),
            None => self.topic.unsubscribe(pod.stream.id),
        }
    }

    fn connect_pod(&mut self, index: usize) {
        self.disconnect_pod(index);
        let pod = &mut self.pods[index];
        let (id, uid) = (
            pod.stream.reconnect(&mut self.last_id),
            pod.listed.uid.clone(),
        );
        pod.has_joined = false;
        let namespace = NAMESPACE.to_owned();
        match pod.relay {
            Some(node) => self.relays[node].0.subscribe(id),
            None => self
                .topic
                .subscribe(id, Subscriber::Sidecar { uid, namespace }),
        }
    }

    fn start_pod(&mut self) {
        let (node, number) = (self.rng.below(NODES), self.last_id.to_be_bytes());
        self.pods.push(Pod {
            listed: Identity {
                uid: self.last_id.to_string(),
                namespace: NAMESPACE.to_owned(),
                node: Some(node.to_string()),
                ..Identity::default()
            },
            address: [10, 0, number[6], number[7]].into(),
            relay: self.rng.chance_per_mille(600).then_some(node),
            address_visible_at: self.now + self.rng.millis_between(0, 2500),
            stream: Stream::default(),
            has_joined: false,
            replica: GroupReplica::default(),
            learned: BTreeMap::new(),
            seen: BTreeSet::new(),
        });
        self.connect_pod(self.pods.len() - 1);
    }

    fn inject_fault(&mut self) {
        if self.pods.len() < 3 || (self.pods.len() < 10 && self.rng.chance_per_mille(60)) {
            return self.start_pod();
        }
        let (pod, node) = (self.rng.below(self.pods.len()), self.rng.below(NODES));
        let until = Some(self.now + self.rng.millis_between(100, 20_000));
        match self.rng.below(500) {
            0..15 => {
                self.disconnect_pod(pod);
                self.pods.remove(pod);
            }
            15..18 => self.pods[pod].stream.stalled_until = until,
            18..20 => self.relays[node].1.stalled_until = until,
            20..25 => self.connect_pod(pod),
            25..28 => self.connect_relay(node),
            28 => {
                self.topic = MembershipTopic::new(GROUP.to_owned(), self.now, self.now);
                (0..NODES).for_each(|node| self.connect_relay(node));
                for pod in 0..self.pods.len() {
                    if self.pods[pod].relay.is_none() {
                        self.connect_pod(pod);
                    }
                }
            }
            _ => {}
        }
    }

    fn run_operator(&mut self) {
        let listed = self.pods.iter().map(|pod| Identity {
            addresses: (pod.address_visible_at <= self.now)
                .then_some(pod.address)
                .into_iter()
                .collect(),
            ..pod.listed.clone()
        });
        let pods: Vec<Identity> = listed.collect();
        let content: Vec<_> = pods.iter().map(|it| (&it.uid, &it.addresses)).collect();
        let namespace = NamespaceState {
            revision: Some(operator_core::objects::fingerprint::hash_u64(&content)),
            pods: Vec::from_iter(pods.into_iter().map(|identity| {
                AdmittedWorkload {
                    workload: Workload {
                        identity,
                        ..Workload::default()
                    }
                    .into(),
                    groups: vec![(GROUP.to_owned(), MigrationStep::Bidirectional)],
                    ..AdmittedWorkload::default()
                }
            })),
            ..NamespaceState::default()
        };
        let cluster = ClusterState {
            namespaces: [(NAMESPACE.to_owned(), namespace)].into(),
            ..ClusterState::default()
        };
        let sidecars = self
            .pods
            .iter_mut()
            .filter(|it| it.relay.is_none())
            .map(|it| &mut it.stream);
        let mut streams: Vec<&mut Stream> = sidecars
            .chain(self.relays.iter_mut().map(|it| &mut it.1))
            .collect();
        for stream in &mut streams {
            for request in stream.take_requests(self.now) {
                self.topic.handle_request(stream.id, request, self.now);
            }
        }
        self.topic
            .publish(&cluster, &[NAMESPACE.to_owned()].into(), self.now);
        for (id, line) in self.topic.poll(self.now) {
            if let Some(stream) = streams.iter_mut().find(|it| it.id == id) {
                stream.responses.push_back(line);
            }
        }
    }

    fn run_relays(&mut self) {
        for (node, (relay, upstream)) in self.relays.iter_mut().enumerate() {
            while let Some(response) = upstream.receive(self.now) {
                relay.handle_response(response);
            }
            for pod in self.pods.iter_mut().filter(|it| it.relay == Some(node)) {
                for request in pod.stream.take_requests(self.now) {
                    relay.handle_request(pod.stream.id, request);
                }
            }
            for output in relay.take_outputs() {
                match output {
                    RelayOutput::Operator(request) => upstream.requests.push_back(request),
                    RelayOutput::Member(id, line) => {
                        if let Some(pod) = self.pods.iter_mut().find(|it| it.stream.id == id) {
                            pod.stream.responses.push_back(line);
                        }
                    }
                }
            }
        }
    }

    fn run_members(&mut self) {
        let mut hellos = Vec::new();
        for pod in &mut self.pods {
            while let Some(response) = pod.stream.receive(self.now) {
                if pod.replica.handle_response(response, self.now).is_none() {
                    continue;
                }
                pod.seen
                    .extend(pod.replica.group_state().iter().flat_map(|it| &it.members));
                pod.stream.requests.push_back(Request::Ack);
                if !std::mem::replace(&mut pod.has_joined, true) {
                    pod.stream.requests.push_back(Request::Join(JoinRequest {
                        public_key: None,
                        pod: pod.listed.uid.clone(),
                        addresses: vec![pod.address],
                        confirmed: pod.replica.is_known_to_all_members(),
                    }));
                }
            }
            pod.replica.remove_expired_members(self.now);
            hellos.extend(
                pod.replica
                    .poll_hello_recipients(self.now)
                    .into_iter()
                    .map(|to| (pod.address, to)),
            );
        }
        hellos.retain(|_| self.bug != Some(RosterBug::NoHellos));
        for (from, to) in hellos {
            if let Some(pod) = self.pods.iter_mut().find(|it| it.address == to) {
                self.hellos += usize::from(!pod.replica.contains_member(from));
                pod.learned.insert(from, self.now + LEARNED_MEMBER_TIMEOUT);
            }
        }
    }

    /// Checks that no running pod would send unencrypted packets to another running pod.
    fn check(&self) -> Result<(), String> {
        let is_running = |pod: &&Pod| match self.bug {
            Some(RosterBug::NoBarrier) => pod.replica.group_state().is_some(),
            _ => pod.replica.can_pod_start(),
        };
        for from in self.pods.iter().filter(is_running) {
            for to in self.pods.iter().filter(is_running) {
                let is_learned = from
                    .learned
                    .get(&to.address)
                    .is_some_and(|until| self.now < *until);
                if from.address != to.address
                    && !is_learned
                    && from.replica.peer(to.address) < Some(Peer::Former)
                {
                    return Err(format!(
                        "{} sends unencrypted traffic to {}",
                        from.address, to.address
                    ));
                }
            }
        }
        Ok(())
    }
}
