//! Chooses and injects faults. Each seed has its own mix, so that rare combinations occur.

use std::time::Instant;

use crds::v1alpha1::GroupMember;
use crds::v1alpha1::MigrationStep::InboundOnly;
use operator_core::cluster::ObjectKind;
use operator_core::workload::Kind;

use crate::key_server::EVICTED;
use crate::manifests::{GROUP, NODES, SYSTEM};
use crate::pod::Phase;
use crate::user::Namespace;
use crate::{Context, World};

/// A fault gets the index of a running pod to aim at.
type Fault = (&'static str, fn(&mut World, usize));

const FAULTS: [Fault; 18] = [
    ("a pod is deleted", World::replace_pod),
    ("a pod will end as others stop encrypting", |world, pod| world.doomed.push(pod)),
    ("a watch lags", World::stall_watch),
    ("an operator replica stops", |world, _| {
        world.operator.stop_replica(world.cx.rng.usize(..2), false, &mut world.cx)
    }),
    ("the leader hangs", World::hang_leader),
    ("the API server stops", World::stop_api_server),
    ("the EndpointSlice controller lags", |world, _| {
        world.endpoints.stalled_until = world.cx.after(5.0, 90.0)
    }),
    ("a kubelet stops", World::stop_kubelet),
    ("a node is cut off from the control plane", World::cut_off_node),
    ("a node dies", World::kill_node),
    ("a member crashes", World::crash_member),
    ("a member's event loop stalls", World::stall_member),
    ("an agent's worker crashes", |world, pod| {
        world.nodes[world.pods[pod].node].agent.stop_worker(world.cx.after(0.5, 5.0))
    }),
    ("the rules are deleted and applied again", World::delete_rules),
    ("an agent crashes", World::crash_agent),
    ("the key servers replace all keys", |world, _| {
        world.cx.keys_activate_at = world.cx.after(20.0, 40.0)
    }),
    ("the key servers lose their state", |world, _| world.cx.key_servers.lose_state()),
    ("a member is evicted", |world, _| {
        if world.cx.key_servers.is_open() {
            world.cx.key_servers.evicted.insert(EVICTED.to_owned());
        }
    }),
];

pub(crate) struct Schedule {
    faults: Vec<Fault>,
    max_interval_seconds: f64,
    next: Instant,
    /// The pod that the last fault hit.
    target: Option<usize>,
}

impl Schedule {
    pub(crate) fn new(cx: &mut Context) -> Self {
        let mut faults: Vec<_> = FAULTS.into_iter().filter(|_| cx.chance(0.4)).collect();
        faults.extend([FAULTS[0]; 2]);
        if cx.limit.is_some() {
            let fault: Fault = ("peers are replaced unnoticed", World::replace_peers_unnoticed);
            faults.extend([fault; 3]);
        }
        let mut max_interval_seconds = 10.0 + 50.0 * cx.rng.f64();
        if let Some(bug) = cx.bug {
            faults = FAULTS.into_iter().filter(|(name, _)| bug.faults().contains(name)).collect();
            max_interval_seconds /= 2.0;
        }
        Self { faults, max_interval_seconds, next: cx.after(5.0, 20.0), target: None }
    }

    pub(crate) fn inject(&mut self, world: &mut World) {
        if world.cx.now < self.next {
            return;
        }
        let running = world.list_running();
        let Some(pod) = self
            .target
            .filter(|pod| running.contains(pod))
            .or_else(|| world.cx.rng.choice(running))
        else {
            return;
        };
        let (name, fault) = self.faults[world.cx.rng.usize(..self.faults.len())];
        world.cx.record(
            name,
            format_args!("({} on node {})", world.pods[pod].name.name, world.pods[pod].node),
        );
        fault(world, pod);
        // Faults often come together, and in the same place.
        self.target = world.cx.chance(0.4).then_some(pod);
        self.next = world
            .cx
            .after(0.0, if self.target.is_some() { 5.0 } else { self.max_interval_seconds });
    }
}

impl World {
    pub(crate) fn replace_pod(&mut self, pod: usize) {
        let name = self.pods[pod].name.clone();
        if self.cx.is_api_up() {
            self.delete_pod(&name.namespace, &name.name);
        }
    }

    /// Lets one update of the feed carry both a peer's end and the step `InboundOnly`.
    pub(crate) fn end_doomed_pods(&mut self) {
        let is_stopping = |namespace: &Namespace| {
            let status = self.cx.api.group_member(namespace.name).and_then(GroupMember::migration);
            status
                .is_some_and(|status| status.step == InboundOnly && status.from > Some(InboundOnly))
        };
        if !self.cx.is_api_up() || !self.namespaces.iter().any(is_stopping) {
            return;
        }
        for index in std::mem::take(&mut self.doomed) {
            let pod = &mut self.pods[index];
            if pod.phase == Phase::Running && pod.kind != Kind::Host {
                pod.set_phase(Phase::Stopped, &self.cx);
                pod.has_object = false;
                self.cx.api.delete(ObjectKind::Pod, &pod.name.namespace, &pod.name.name);
            }
        }
    }

    fn stall_watch(&mut self, _: usize) {
        let cx = &mut self.cx;
        let kind = if cx.rng.bool() {
            ObjectKind::Pod
        } else {
            ObjectKind::ALL[cx.rng.usize(..ObjectKind::ALL.len())]
        };
        let index = cx.rng.usize(..2);
        let until = cx.after(2.0, 60.0);
        if let Some(replica) = &mut self.operator.replicas[index] {
            cx.trace(format_args!(
                "{kind:?} of replica {index}, until {:.2?}",
                until - cx.started_at
            ));
            replica.stall(kind, until, cx.rng.bool());
        }
    }

    fn delete_rules(&mut self, _: usize) {
        let rules = self.cx.api.get(ObjectKind::Association, SYSTEM, GROUP).cloned();
        if let Some(rules) = rules.filter(|_| self.cx.is_api_up()) {
            self.cx.api.delete(ObjectKind::Association, SYSTEM, GROUP);
            self.deleted_rules = Some((rules, self.cx.after(1.0, 90.0)));
        }
    }

    pub(crate) fn hang_leader(&mut self, _: usize) {
        if let Some(replica) = self.operator.leader.as_ref().map(|leader| leader.replica) {
            self.operator.stop_replica(replica, true, &mut self.cx);
        }
    }

    fn stop_api_server(&mut self, _: usize) {
        let until = self.cx.api.down_until.max(self.cx.after(3.0, 45.0));
        self.cx.api.down_until = until;
        // The controllers come back later than the server.
        self.endpoints.stalled_until =
            self.endpoints.stalled_until.max(until + (self.cx.after(0.0, 60.0) - self.cx.now));
        if let Some(replica) = self
            .operator
            .leader
            .as_ref()
            .map(|leader| leader.replica)
            .filter(|_| self.cx.rng.bool())
        {
            self.operator.stop_replica(replica, false, &mut self.cx);
        }
    }

    fn stop_kubelet(&mut self, pod: usize) {
        let node = &mut self.nodes[self.pods[pod].node];
        node.kubelet_down_until = node.kubelet_down_until.max(self.cx.after(5.0, 120.0));
    }

    fn cut_off_node(&mut self, pod: usize) {
        let link = &self.nodes[self.pods[pod].node].link;
        let max_seconds = if self.cx.rng.bool() { 20.0 } else { 150.0 };
        link.set(link.get().max(self.cx.after(1.0, max_seconds)));
        self.cx.trace(format_args!("until {:.2?}", link.get() - self.cx.started_at));
    }

    fn kill_node(&mut self, pod: usize) {
        let index = self.pods[pod].node;
        if index == NODES {
            return;
        }
        let node = &mut self.nodes[index];
        node.link.set(node.link.get().max(self.cx.after(30.0, 150.0)));
        node.agent.stop_worker(node.link.get());
        for pod in self.pods.iter_mut().filter(|pod| pod.node == index && pod.has_network()) {
            pod.set_phase(Phase::Stopped, &self.cx);
        }
    }

    pub(crate) fn crash_member(&mut self, pod: usize) {
        let at = self.cx.after(1.0, 8.0);
        self.restart_member(pod, at);
    }

    pub(crate) fn restart_member(&mut self, index: usize, at: Instant) {
        let pod = &mut self.pods[index];
        let Some(paused_until) = pod.member.as_ref().map(|member| member.paused_until) else {
            return;
        };
        pod.down_since.get_or_insert(self.cx.now);
        pod.start_member(at.max(paused_until), &mut self.cx);
        if let Some(replica) =
            self.operator.leading().filter(|_| self.nodes[pod.node].is_connected(self.cx.now))
        {
            replica.index.record_exit(&pod.name, self.cx.now, self.cx.now);
        }
    }

    fn stall_member(&mut self, pod: usize) {
        if let Some(member) = &mut self.pods[pod].member {
            member.paused_until = member.paused_until.max(self.cx.after(0.5, 15.0));
        }
    }

    fn crash_agent(&mut self, pod: usize) {
        let node = self.pods[pod].node;
        let agent = &mut self.nodes[node].agent;
        let until = agent.down_until.max(self.cx.after(2.0, 20.0));
        agent.down_until = until;
        agent.stop_worker(until);
        for index in 0..self.pods.len() {
            if (self.pods[index].node, self.pods[index].kind) == (node, Kind::OnNode) {
                self.restart_member(index, until);
            }
        }
    }
}
