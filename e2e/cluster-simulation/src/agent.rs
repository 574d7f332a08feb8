//! The node agents: their relays, and their polls for pods that join or leave.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use crds::feed::FeedState;
use gm_feed::{Relay, RelayOutput};
use operator_core::cluster::Object;
use operator_core::cluster::node_agents::{compare_members, confirm_joining, has_left};
use operator_core::feed::Subscriber;
use operator_core::pods::services::ServiceCatalog;
use operator_core::workload::Kind;

use crate::manifests::NODES;
use crate::pod::Phase;
use crate::stream::{self, Publication, Subscription};
use crate::{Context, World};

pub(crate) struct Agent {
    /// Its members stop with it.
    pub(crate) down_until: Instant,
    pub(crate) worker_down_until: Instant,
    /// The relay runs while it has a member.
    relay: Option<Relay>,
    journal: Option<FeedState>,
    operator: Option<Subscription>,
    members: BTreeMap<u64, Publication>,
    next_connect: Instant,
    next_heartbeat: Instant,
    next_poll: Instant,
}

impl Agent {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            down_until: now,
            worker_down_until: now,
            relay: None,
            journal: None,
            operator: None,
            members: BTreeMap::new(),
            next_connect: now,
            next_heartbeat: now,
            next_poll: now,
        }
    }

    pub(crate) fn stop_worker(&mut self, until: Instant) {
        self.worker_down_until = self.worker_down_until.max(until);
        if let Some(relay) = self.relay.take() {
            self.journal = relay.state().cloned();
        }
        self.operator = None;
        self.members.clear();
    }

    pub(crate) fn subscribe(&mut self, uid: &str, cx: &mut Context) -> Option<Subscription> {
        if cx.now < self.worker_down_until {
            return None;
        }
        let relay = self.relay.get_or_insert_with(|| {
            let mut relay = Relay::default();
            self.journal.iter().for_each(|saved| relay.restore(saved.clone(), cx.now));
            relay
        });
        let (subscription, publication) = stream::open(None, cx.now);
        let id = cx.new_id();
        relay.subscribe(id, Some(uid.to_owned()));
        self.members.insert(id, publication);
        Some(subscription)
    }
}

impl World {
    pub(crate) fn run_agents(&mut self) {
        for node in 0..NODES {
            self.run_relay(node);
            let is_connected = self.nodes[node].is_connected(self.cx.now);
            let agent = &mut self.nodes[node].agent;
            if is_connected && self.cx.now >= agent.next_poll.max(agent.worker_down_until) {
                agent.next_poll = self.cx.after(0.5, 2.0);
                self.poll_running_pods(node);
            }
        }
    }

    fn run_relay(&mut self, index: usize) {
        let cx = &mut self.cx;
        let node = &mut self.nodes[index];
        let is_connected = node.is_connected(cx.now);
        let agent = &mut node.agent;
        let Some(relay) = &mut agent.relay else {
            return;
        };
        if agent.operator.is_none() && agent.next_connect <= cx.now {
            agent.next_connect = cx.after(0.1, 2.0);
            agent.operator = self.operator.subscribe(
                Subscriber::Agent { node: format!("node-{index}") },
                &node.link,
                cx,
            );
            agent.operator.iter().for_each(|_| relay.handle_connect());
        }
        match agent.operator.as_mut().map(|stream| stream.receive(cx.now)) {
            Some(Some(lines)) => lines
                .iter()
                .for_each(|line| relay.handle_message(stream::decode(line), cx.now, |_, _| {})),
            Some(None) => {
                agent.operator = None;
                relay.handle_disconnect(cx.now);
            }
            None => {}
        }
        agent.members.retain(|id, stream| {
            let requests = stream.receive(cx.now);
            let is_open = requests.is_some();
            requests.into_iter().flatten().for_each(|request| relay.handle_request(*id, request));
            if !is_open {
                relay.unsubscribe(*id);
            }
            is_open
        });
        if agent.next_heartbeat <= cx.now {
            agent.next_heartbeat = cx.now + crds::feed::HEARTBEAT_INTERVAL;
            relay.send_heartbeat_if_idle();
        }
        if relay.own_services_from().is_some_and(|from| from <= cx.now)
            && is_connected
            && cx.is_api_up()
            && cx.chance(0.8)
        {
            let objects = || cx.api.objects.values();
            let plain = self.namespaces.iter().filter(|namespace| !namespace.is_injected);
            let catalog = ServiceCatalog::new(
                objects().filter_map(|object| {
                    if let Object::Service(service) = object { Some(&**service) } else { None }
                }),
                objects().filter_map(|object| {
                    if let Object::EndpointSlice(slice) = object { Some(&**slice) } else { None }
                }),
                &plain.map(|namespace| namespace.name.to_owned()).collect::<BTreeSet<_>>(),
            );
            relay.refresh_services(|state| catalog.refresh(state), cx.now, |_, _| {});
        }
        for output in relay.take_outputs() {
            match output {
                RelayOutput::Member(id, line) => {
                    agent.members.get(&id).into_iter().for_each(|stream| stream.send(line.clone()))
                }
                RelayOutput::Operator(request) => {
                    agent.operator.iter().for_each(|stream| stream.send(request.clone()))
                }
            }
        }
        if agent.members.is_empty() {
            agent.stop_worker(cx.now);
        }
    }

    fn poll_running_pods(&mut self, node: usize) {
        let cx = &mut self.cx;
        let Some(index) = self.operator.any_index(cx) else {
            return;
        };
        let view = index.view(cx.clock());
        let name = format!("node-{node}");
        let mut pods: Vec<_> =
            self.pods.iter_mut().filter(|pod| pod.node == node && pod.has_network()).collect();
        let running: Vec<_> = pods
            .iter()
            .filter(|pod| pod.kind == Kind::OnNode)
            .map(|pod| pod.name.clone())
            .collect();
        let (joining, unknown) = compare_members(&view, &name, &running);
        for pod in &mut pods {
            let current =
                || cx.api.pod(&pod.name.namespace, &pod.name.name).filter(|_| cx.is_api_up());
            if joining.contains(&pod.name)
                && let Some(current) = current()
                && let members =
                    Vec::from_iter(cx.api.group_member(&pod.name.namespace).cloned().map(Arc::new))
                && let Some(joining) = confirm_joining(&pod.name, current.clone(), &members)
            {
                pod.kind = Kind::OnNode;
                pod.has_joined_running = pod.phase == Phase::Running;
                pod.kernel.joins_inbound_only = joining.is_inbound_only;
                cx.record("a running pod joins", &pod.name.name);
            } else if unknown.contains(&&pod.name)
                && current().is_some_and(|current| has_left(&view, &name, &pod.name, current))
            {
                pod.kind = Kind::Outsider;
                pod.stop_member(cx.now);
                pod.saved_settings = None;
                pod.kernel.remove_rules();
                cx.record("a running pod leaves", &pod.name.name);
            }
        }
    }
}
