//! Kubelets, and the controllers of nodes, replicas and EndpointSlices.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;

use crds::node_member::{PodName, READINESS_GATE};
use operator_core::cluster::{Object, ObjectKind};
use operator_core::resources::group_member::pods::{
    has_sidecar, pod_ip_addresses, runs_member, uses_node_agent,
};
use operator_core::workload::Kind;
use serde_json::json;

use crate::agent::Agent;
use crate::manifests::{self, NODES, is_true, parse, set_condition};
use crate::pod::{Phase, Pod};
use crate::stream::Link;
use crate::user::State;
use crate::{Context, Invariant, World};

/// Few, so that addresses are reused often.
const ADDRESSES_PER_NODE: u8 = 12;

pub(crate) struct Node {
    /// The path to the operator and the API server. The last node has only the host.
    pub(crate) link: Link,
    pub(crate) kubelet_down_until: Instant,
    pub(crate) agent: Agent,
    last_heartbeat: Instant,
    pub(crate) ready_since: Instant,
    /// While the node is not ready: when the node controller marks its pods as unready.
    pub(crate) marks_pods_at: Option<Instant>,
    reports_agent_running: bool,
}

pub(crate) struct EndpointSlices {
    pub(crate) stalled_until: Instant,
    /// By namespace: each address, and whether it is ready.
    pub(crate) published: BTreeMap<usize, Vec<(IpAddr, bool)>>,
    pub(crate) last_listed: BTreeMap<(usize, IpAddr), Instant>,
    next_sync: Instant,
}

impl EndpointSlices {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            stalled_until: now,
            published: BTreeMap::new(),
            last_listed: BTreeMap::new(),
            next_sync: now,
        }
    }
}

impl Node {
    pub(crate) fn create_all(cx: &mut Context) -> Vec<Self> {
        for index in 0..NODES {
            cx.api.put(manifests::node(index, true, &cx.clock().time()));
            cx.api.put(manifests::agent(index, true));
        }
        let create = |_| Self {
            link: Rc::new(Cell::new(cx.now)),
            kubelet_down_until: cx.now,
            agent: Agent::new(cx.now),
            last_heartbeat: cx.now,
            ready_since: cx.now,
            marks_pods_at: None,
            reports_agent_running: true,
        };
        (0..=NODES).map(create).collect()
    }

    pub(crate) fn is_connected(&self, now: Instant) -> bool {
        now >= self.link.get()
    }
}

impl Pod {
    fn write_status(&mut self, is_gate_open: bool, cx: &mut Context) {
        let is_sidecar_ready = self.kind != Kind::Sidecar || self.is_member_ready(cx.now);
        let inputs = Some((self.phase, is_sidecar_ready, is_gate_open));
        if self.phase == Phase::Scheduled || std::mem::replace(&mut self.reported, inputs) == inputs
        {
            return;
        }
        let now = cx.clock().time();
        let is_running = self.phase == Phase::Running;
        cx.api.update_pod(&self.name.namespace, &self.name.name, |pod| {
            set_condition(pod, "PodReadyToStartContainers", self.has_network(), now.clone());
            set_condition(
                pod,
                "Ready",
                is_running && is_sidecar_ready && is_gate_open,
                now.clone(),
            );
            let status = pod.status.get_or_insert_default();
            status.start_time.get_or_insert(now);
            status.pod_ip = Some(self.address.to_string());
            let phase = match self.phase {
                Phase::Scheduled | Phase::HasNetwork => "Pending",
                Phase::Running => "Running",
                Phase::Stopped => "Failed",
            };
            status.phase = Some(phase.to_owned());
            status.container_statuses = parse(json!([{ "name": "web", "ready": is_running }]));
            if self.kind == Kind::Sidecar {
                status.init_container_statuses =
                    parse(json!([{ "name": crds::pod::CONTAINER, "ready": is_sidecar_ready }]));
            }
        });
    }
}

impl World {
    pub(crate) fn run_kubelets(&mut self) {
        let now = self.cx.now;
        for index in 0..NODES {
            let node = &mut self.nodes[index];
            if now < node.kubelet_down_until || !node.is_connected(now) || !self.cx.is_api_up() {
                continue;
            }
            node.last_heartbeat = now;
            if node.marks_pods_at.take().is_some() {
                node.ready_since = now;
                self.cx.api.put(manifests::node(index, true, &self.cx.clock().time()));
                self.pods
                    .iter_mut()
                    .filter(|pod| pod.node == index)
                    .for_each(|pod| pod.reported = None);
            }
            let is_running = now >= node.agent.down_until;
            if std::mem::replace(&mut node.reports_agent_running, is_running) != is_running {
                self.cx.api.put(manifests::agent(index, is_running));
            }
            for pod in 0..self.pods.len() {
                let Pod { node, has_object, next_sync, .. } = self.pods[pod];
                if node == index && has_object && next_sync <= now {
                    self.pods[pod].next_sync = self.cx.after(0.25, 2.0);
                    self.sync_pod(pod);
                }
            }
        }
    }

    fn sync_pod(&mut self, index: usize) {
        let cx = &mut self.cx;
        let node = self.pods[index].node;
        let is_free = |address: &IpAddr| {
            self.pods.iter().all(|pod| !pod.has_network() || pod.address != *address)
        };
        let free: Vec<_> = (1..=ADDRESSES_PER_NODE)
            .map(|host| IpAddr::from([cx.pod_prefix[0], cx.pod_prefix[1], node as u8, host]))
            .filter(is_free)
            .collect();
        let pod = &mut self.pods[index];
        let object = cx
            .api
            .pod(&pod.name.namespace, &pod.name.name)
            .expect("only the kubelet removes a pod");
        let is_deleted = object.metadata.deletion_timestamp.is_some();
        let has_gate = object.spec.iter().any(|spec| spec.readiness_gates.is_some());
        let is_gate_open = !has_gate || is_true(object, READINESS_GATE);
        let kind = match uses_node_agent(object) {
            true => Kind::OnNode,
            false if has_sidecar(object) => Kind::Sidecar,
            false => Kind::Outsider,
        };
        if is_deleted && pod.stops_at.is_none() {
            pod.stops_at = Some(cx.after(0.0, 8.0));
        }
        match pod.phase {
            Phase::Stopped => {
                pod.has_object = false;
                return cx.api.delete(ObjectKind::Pod, &pod.name.namespace, &pod.name.name);
            }
            _ if pod.stops_at.is_some_and(|at| at <= cx.now) => {
                pod.write_status(is_gate_open, cx);
                pod.stop_member(cx.now);
                pod.set_phase(Phase::Stopped, cx);
            }
            // The CNI plugin fails without an agent.
            Phase::Scheduled if !is_deleted && cx.now >= self.nodes[node].agent.down_until => {
                let Some(address) = cx.rng.choice(free) else {
                    return;
                };
                pod.address = address;
                pod.kind = kind;
                pod.set_phase(Phase::HasNetwork, cx);
                let earlier =
                    self.pods.iter_mut().filter(|pod| pod.address == address && !pod.has_network());
                earlier.for_each(|pod| pod.has_lost_address = true);
                // The status follows with the next sync.
                return;
            }
            Phase::HasNetwork if pod.kind == Kind::Outsider || pod.is_member_ready(cx.now) => {
                pod.set_phase(Phase::Running, cx);
                return self.check_keys_of_new_pod(index);
            }
            _ => {}
        }
        pod.write_status(is_gate_open, cx);
    }

    pub(crate) fn run_controllers(&mut self) {
        if self.cx.now < self.endpoints.next_sync {
            return;
        }
        self.endpoints.next_sync = self.cx.after(0.25, 1.0);
        self.monitor_nodes();
        for namespace in 0..self.namespaces.len() {
            self.create_replica(namespace);
            self.write_endpoints(namespace);
        }
    }

    pub(crate) fn record_exceptions(&mut self) {
        let has_empty_migration = self.namespaces.iter().enumerate().any(|(index, namespace)| {
            namespace.state == State::Protecting
                && self.is_migrated(index)
                && self.pods.iter().all(|pod| {
                    let object = self.cx.api.pod(namespace.name, &pod.name.name);
                    pod.is_abandoned
                        || object.is_none_or(|object| pod_ip_addresses(object).is_empty())
                })
        });
        for index in 0..self.pods.len() {
            if !self.pods[index].has_object {
                continue;
            }
            let is_fresh = self.has_fresh_feed(&self.pods[index]);
            let is_informed = is_fresh && self.has_settled_leader();
            let pod = &mut self.pods[index];
            let is_unready = self.nodes[pod.node].marks_pods_at.is_some();
            let object = self.cx.api.pod(&pod.name.namespace, &pod.name.name);
            let is_deleted =
                object.is_some_and(|object| object.metadata.deletion_timestamp.is_some());
            if is_unready && is_deleted {
                pod.is_abandoned = true;
                pod.is_abandoned_unencrypted |=
                    !pod.kernel.encrypts() || !object.is_some_and(runs_member);
            }
            pod.down_since.take_if(|_| is_informed);
            if is_fresh {
                pod.fresh_at = self.cx.now;
            }
            pod.was_skipped |= !is_fresh
                && (is_unready || is_deleted || pod.kind == Kind::Host || has_empty_migration);
            pod.was_skipped &= !is_informed;
        }
    }

    fn monitor_nodes(&mut self) {
        let cx = &mut self.cx;
        for (index, node) in self.nodes.iter_mut().enumerate().take(NODES) {
            if node.marks_pods_at.is_none() && cx.has_passed(node.last_heartbeat, 20) {
                node.marks_pods_at = Some(cx.after(0.0, 18.0));
                cx.api.put(manifests::node(index, false, &cx.clock().time()));
                cx.record("a node becomes unready", index);
            }
            if node.marks_pods_at.is_some_and(|at| at <= cx.now) {
                let now = cx.clock().time();
                let evicts = cx.has_passed(node.last_heartbeat, 100);
                for pod in self.pods.iter().filter(|pod| pod.node == index) {
                    cx.api.update_pod(&pod.name.namespace, &pod.name.name, |pod| {
                        set_condition(pod, "Ready", false, now.clone());
                        if evicts {
                            pod.metadata.deletion_timestamp.get_or_insert(now.clone());
                        }
                    });
                }
            }
        }
    }

    fn create_replica(&mut self, index: usize) {
        let namespace = &self.namespaces[index];
        let cx = &mut self.cx;
        let active =
            cx.api.pods(namespace.name).filter(|pod| pod.metadata.deletion_timestamp.is_none());
        let ready: Vec<_> =
            (0..NODES).filter(|node| self.nodes[*node].marks_pods_at.is_none()).collect();
        if active.count() >= namespace.replicas || namespace.is_pruned {
            return;
        }
        let Some(node) = cx.rng.choice(ready) else {
            return;
        };
        let id = cx.new_id();
        let mut object = manifests::pod(namespace.name, id, node, &cx.clock().time());
        if namespace.is_injected && !self.operator.admit(namespace, &mut object, cx) {
            return;
        }
        if namespace.state == State::Applying
            && !cx.api.unprotected.contains(namespace.name)
            && !runs_member(&parse(object.clone()))
        {
            cx.fail(
                Invariant::NoPodStartsBeforeItsGroupMember,
                format!("a pod of {} has no member", namespace.name),
            );
        }
        let name = PodName {
            namespace: namespace.name.to_owned(),
            name: format!("{}-{id}", namespace.name),
            uid: id.to_string(),
        };
        cx.trace(format_args!("{} is created on node {node}", name.name));
        cx.api.put(Object::Pod(parse(object)));
        self.pods.push(Pod::new(name, index, node, cx));
    }

    pub(crate) fn delete_pod(&mut self, namespace: &str, name: &str) {
        let now = self.cx.clock().time();
        self.cx.api.update_pod(namespace, name, |pod| {
            _ = pod.metadata.deletion_timestamp.get_or_insert(now)
        });
    }

    fn write_endpoints(&mut self, index: usize) {
        let name = self.namespaces[index].name;
        let published = self.endpoints.published.entry(index).or_default();
        if self.cx.now >= self.endpoints.stalled_until && self.namespaces[index].replicas > 0 {
            let active =
                self.cx.api.pods(name).filter(|pod| pod.metadata.deletion_timestamp.is_none());
            let endpoints: Vec<_> = active
                .filter_map(|pod| Some((*pod_ip_addresses(pod).first()?, is_true(pod, "Ready"))))
                .collect();
            if *published != endpoints {
                self.cx.trace(format_args!("the Service of {name} has {endpoints:?}"));
                self.cx.api.put(manifests::endpoint_slice(name, &endpoints));
                for pod in self
                    .pods
                    .iter_mut()
                    .filter(|pod| pod.namespace == index && pod.phase == Phase::Running)
                {
                    pod.serves_since = pod
                        .serves_since
                        .or(endpoints.contains(&(pod.address, true)).then_some(self.cx.now));
                }
                *published = endpoints;
            }
        }
        for (address, _) in published {
            self.endpoints.last_listed.insert((index, *address), self.cx.now);
        }
    }
}
