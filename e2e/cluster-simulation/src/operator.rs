//! Two replicas of the operator. This file makes the calls that `operator/src` makes.

mod leader;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use operator_core::cluster::member::has_observed;
use operator_core::cluster::{Index, Object, ObjectKind, Options};
use operator_core::feed::Subscriber;
use operator_core::resources::group_member::pods::{is_finished, pod_ip_addresses, runs_member};
use operator_core::resources::host;
use operator_core::workload::Kind;

use crate::manifests::SYSTEM;
use crate::stream::{Link, Subscription};
use crate::{Context, World};

pub(crate) use leader::Leader;

const LEASE_SECONDS: f64 = 15.0;

pub(crate) struct Operator {
    /// A replica that is down or hangs is `None`.
    pub(crate) replicas: [Option<Replica>; 2],
    restart_at: [Instant; 2],
    pub(crate) leader: Option<Leader>,
    /// The streams of a leader that hangs stay open.
    hung: Option<(Leader, Instant)>,
    elect_at: Instant,
    /// The last time at which a leader ran.
    pub(crate) last_led: Instant,
    /// [`Replica::seen`] of the replica that last led.
    pub(crate) seen_by_leader: Rc<RefCell<BTreeSet<String>>>,
    /// The same of the replica that led before it.
    pub(crate) seen_by_previous_leader: Option<Rc<RefCell<BTreeSet<String>>>>,
}

pub(crate) struct Replica {
    pub(crate) index: Index,
    started_at: Instant,
    /// The UIDs of the pods that it has seen with an address.
    seen: Rc<RefCell<BTreeSet<String>>>,
    watches: [Watch; ObjectKind::ALL.len()],
    /// The objects whose whole status the controllers get.
    members: BTreeMap<String, GroupMember>,
    group: Option<GetVpnGroup>,
}

struct Watch {
    kind: ObjectKind,
    /// The position in the API server's log, or `None` if the watch must list.
    position: Option<usize>,
    stalled_until: Instant,
}

impl Replica {
    fn new(now: Instant) -> Self {
        let options = Options {
            namespace: SYSTEM.to_owned(),
            has_webhook: true,
            has_node_agents: true,
            ..Options::default()
        };
        let mut index = Index::new(options);
        index.set_plugin_policies(Default::default());
        index.set_service_networks(["10.96.0.0/16".parse().expect("a network")].into());
        Self {
            index,
            started_at: now,
            seen: Rc::default(),
            watches: ObjectKind::ALL.map(|kind| Watch { kind, position: None, stalled_until: now }),
            members: BTreeMap::new(),
            group: None,
        }
    }

    /// A watch that `expires` skips the changes in between, and lists again.
    pub(crate) fn stall(&mut self, kind: ObjectKind, until: Instant, expires: bool) {
        for watch in self.watches.iter_mut().filter(|watch| watch.kind == kind) {
            watch.stalled_until = watch.stalled_until.max(until);
            watch.position.take_if(|_| expires);
        }
    }

    fn wait_for_published_state(&mut self, cx: &mut Context) {
        let members = cx.api.objects.values().filter_map(|object| match object {
            Object::Pod(pod) if runs_member(pod) && !is_finished(pod) => Some(pod.metadata.clone()),
            _ => None,
        });
        let has_members = has_observed(&self.index.view(cx.clock()), &members.collect::<Vec<_>>());
        for watch in &mut self.watches {
            if matches!(
                watch.kind,
                ObjectKind::Group | ObjectKind::Association | ObjectKind::Member
            ) || (watch.kind == ObjectKind::Pod && !has_members)
            {
                watch.position = None;
                watch.stalled_until = cx.now;
            }
        }
        self.follow_watches(cx);
    }

    pub(crate) fn stalled_until(&self) -> Instant {
        self.watches.iter().map(|watch| watch.stalled_until).fold(self.started_at, Instant::max)
    }

    fn follow_watches(&mut self, cx: &mut Context) {
        for index in 0..self.watches.len() {
            let Watch { kind, position, stalled_until } = self.watches[index];
            // Watches deliver in any order.
            if cx.now < stalled_until
                || position == Some(cx.api.log.len())
                || (position.is_some() && cx.chance(0.2))
            {
                continue;
            }
            self.watches[index].position = Some(cx.api.log.len());
            if let Some(position) = position {
                for ((_, namespace, name), object) in
                    cx.api.log[position..].iter().filter(|(key, _)| key.0 == kind)
                {
                    match object {
                        Some(object) => self.apply(cx.distort(object), cx.now),
                        None => {
                            self.members.retain(|other, _| {
                                kind != ObjectKind::Member || other != namespace
                            });
                            self.group.take_if(|_| kind == ObjectKind::Group);
                            self.index.delete(kind, namespace, name, cx.now);
                        }
                    }
                }
                continue;
            }
            self.members.retain(|_, _| kind != ObjectKind::Member);
            self.group.take_if(|_| kind == ObjectKind::Group);
            let mut listed = BTreeSet::new();
            for ((_, namespace, name), object) in
                cx.api.objects.iter().filter(|(key, _)| key.0 == kind)
            {
                listed.insert((namespace.clone(), name.clone()));
                self.apply(cx.distort(object), cx.now);
            }
            self.index.finish_list(kind, None, &listed, cx.now);
        }
    }

    fn apply(&mut self, object: Object, now: Instant) {
        match &object {
            Object::Member(member) => drop(self.members.insert(object.key().1, (**member).clone())),
            Object::Pod(pod) if !is_finished(pod) && !pod_ip_addresses(pod).is_empty() => {
                self.seen.borrow_mut().extend(pod.metadata.uid.clone())
            }
            Object::Group(group) => self.group = Some((**group).clone()),
            _ => {}
        }
        self.index.apply(object, now);
    }
}

impl Operator {
    pub(crate) fn new(cx: &mut Context) -> Self {
        Self {
            replicas: [None, None],
            restart_at: [cx.now; 2],
            leader: None,
            hung: None,
            elect_at: cx.now,
            last_led: cx.now,
            seen_by_leader: Rc::default(),
            seen_by_previous_leader: None,
        }
    }

    pub(crate) fn stop_replica(&mut self, replica: usize, hangs: bool, cx: &mut Context) {
        self.replicas[replica] = None;
        self.restart_at[replica] = cx.after(2.0, 60.0);
        if let Some(leader) = self.leader.take_if(|leader| leader.replica == replica) {
            self.elect_at = cx.after(if hangs { LEASE_SECONDS } else { 0.0 }, LEASE_SECONDS + 3.0);
            self.hung = hangs.then_some((leader, self.restart_at[replica]));
        }
    }

    /// Returns the index of any replica behind the operator's Service.
    pub(crate) fn any_index(&self, cx: &mut Context) -> Option<&Index> {
        let running: Vec<_> = self.replicas.iter().flatten().collect();
        cx.rng.choice(running).map(|replica| &replica.index)
    }

    pub(crate) fn leading(&mut self) -> Option<&mut Replica> {
        self.replicas[self.leader.as_ref()?.replica].as_mut()
    }

    pub(crate) fn subscribe(
        &mut self,
        subscriber: Subscriber,
        link: &Link,
        cx: &mut Context,
    ) -> Option<Subscription> {
        let leader = self.leader.as_mut().filter(|_| cx.now >= link.get())?;
        Some(leader.subscribe(subscriber, link, cx))
    }

    fn elect(&mut self, cx: &mut Context) {
        self.hung.take_if(|(_, until)| *until <= cx.now);
        if !cx.is_api_up() {
            return;
        }
        for (replica, restart_at) in self.replicas.iter_mut().zip(self.restart_at) {
            if restart_at <= cx.now {
                replica.get_or_insert_with(|| Replica::new(cx.now)).follow_watches(cx);
            }
        }
        if self.leader.is_none()
            && self.elect_at <= cx.now
            && let Some(replica) = self.replicas.iter().position(Option::is_some)
        {
            cx.record("a leader is elected", replica);
            let elected = self.replicas[replica].as_mut().expect("it runs");
            elected.wait_for_published_state(cx);
            self.leader = Some(Leader::new(replica, cx));
        }
    }
}

impl World {
    pub(crate) fn run_operator(&mut self) {
        let cx = &mut self.cx;
        self.operator.elect(cx);
        let Some(leader) = &mut self.operator.leader else {
            return;
        };
        let replica = self.operator.replicas[leader.replica].as_mut().expect("the leader runs");
        self.operator.last_led = cx.now;
        let previous =
            std::mem::replace(&mut self.operator.seen_by_leader, Rc::clone(&replica.seen));
        if !Rc::ptr_eq(&previous, &replica.seen) {
            self.operator.seen_by_previous_leader = Some(previous);
        }
        leader.serve_feeds(&mut replica.index, cx);
        if !cx.is_api_up() {
            return;
        }
        if leader.is_group_due(replica, cx) {
            let identities = self
                .pods
                .iter()
                .filter(|pod| pod.member.as_ref().is_some_and(|member| member.has_policy))
                .filter_map(|pod| match pod.kind {
                    Kind::Host => {
                        Some(host::current_name(replica.members.get(SYSTEM)?)?.identity())
                    }
                    _ => Some(crds::pod::identity(&pod.name.name, &pod.name.namespace)),
                });
            leader.reconcile_group(identities.collect(), replica, cx);
        }
        for member in replica.members.values() {
            leader.reconcile_member(member, &replica.index, cx);
        }
        for namespace in &self.namespaces {
            leader.update_pods(namespace.name, &replica.index, cx);
            leader::update_companions(namespace.name, &replica.index, cx);
        }
    }
}
