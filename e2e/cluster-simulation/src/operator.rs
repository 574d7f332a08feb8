//! Two replicas of the operator. This file makes the calls that `operator/src` makes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use crds::node_member::READINESS_GATE;
use crds::v1alpha1::{GetVpnGroup, GroupMember, LeavingPhase};
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::cluster::groups::{RegisteredMembers, list_admissions};
use operator_core::cluster::member::{MemberInputs, has_observed, plan_host, plan_member};
use operator_core::cluster::node_agents::{PodUpdate, plan_pod_updates};
use operator_core::cluster::{Index, Object, ObjectKind, Options, Reads};
use operator_core::feed::Subscriber;
use operator_core::pods::injection::build_group_join_patch;
use operator_core::resources::deletion::{UNPROTECT_FINALIZER, unprotects_on_deletion};
use operator_core::resources::group_member::pods::{is_finished, pod_ip_addresses, runs_member};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use operator_core::traffic::ledgers::Ledgers;
use operator_core::workload::Kind;
use serde_json::json;

use crate::manifests::{self, GROUP, SYSTEM, injection_template, parse};
use crate::stream::{self, Link, Publication, Subscription};
use crate::{Context, World};

const GROUP_KEY: GroupKey<'static> = GroupKey {
    namespace: SYSTEM,
    name: GROUP,
};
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

pub(crate) struct Leader {
    pub(crate) replica: usize,
    pub(crate) elected_at: Instant,
    feeds: Feeds,
    streams: BTreeMap<u64, Publication>,
    ledgers: Ledgers,
    registered: RegisteredMembers,
    next_group_poll: Instant,
    /// By namespace.
    member_passes: BTreeMap<String, Pass>,
    pod_passes: BTreeMap<&'static str, Pass>,
}

/// A reconciliation, and what repeats it.
struct Pass {
    version: Option<String>,
    reads: Reads,
    requeue_at: Instant,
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
        index.set_service_networks(["10.96.0.0/16".parse().expect("a network")].into());
        Self {
            index,
            started_at: now,
            seen: Rc::default(),
            watches: ObjectKind::ALL.map(|kind| Watch {
                kind,
                position: None,
                stalled_until: now,
            }),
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

    fn relist_resources(&mut self, cx: &mut Context) {
        for watch in &mut self.watches {
            if matches!(
                watch.kind,
                ObjectKind::Group | ObjectKind::Association | ObjectKind::Member
            ) {
                watch.position = None;
                watch.stalled_until = cx.now;
            }
        }
        self.follow_watches(cx);
    }

    pub(crate) fn stalled_until(&self) -> Instant {
        self.watches
            .iter()
            .map(|watch| watch.stalled_until)
            .fold(self.started_at, Instant::max)
    }

    fn follow_watches(&mut self, cx: &mut Context) {
        for index in 0..self.watches.len() {
            let Watch {
                kind,
                position,
                stalled_until,
            } = self.watches[index];
            // Watches deliver in any order.
            if cx.now < stalled_until
                || position == Some(cx.api.log.len())
                || (position.is_some() && cx.chance(0.2))
            {
                continue;
            }
            self.watches[index].position = Some(cx.api.log.len());
            if let Some(position) = position {
                for ((_, namespace, name), object) in cx.api.log[position..]
                    .iter()
                    .filter(|(key, _)| key.0 == kind)
                {
                    match object {
                        Some(object) => self.apply(object, cx.now),
                        None => {
                            self.members.retain(|other, _| {
                                kind != ObjectKind::Member || other != namespace
                            });
                            self.index.delete(kind, namespace, name, cx.now);
                        }
                    }
                }
                continue;
            }
            self.members.retain(|_, _| kind != ObjectKind::Member);
            let mut listed = BTreeSet::new();
            for ((_, namespace, name), object) in
                cx.api.objects.iter().filter(|(key, _)| key.0 == kind)
            {
                listed.insert((namespace.clone(), name.clone()));
                self.apply(object, cx.now);
            }
            self.index.finish_list(kind, None, &listed, cx.now);
        }
    }

    fn apply(&mut self, object: &Object, now: Instant) {
        match object {
            Object::Member(member) => drop(self.members.insert(object.key().1, (**member).clone())),
            Object::Pod(pod) if !is_finished(pod) && !pod_ip_addresses(pod).is_empty() => {
                self.seen.borrow_mut().extend(pod.metadata.uid.clone())
            }
            Object::Group(group) => self.group = Some((**group).clone()),
            _ => {}
        }
        self.index.apply(object.clone(), now);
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
        let running = Vec::from_iter(self.replicas.iter().flatten());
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
        let (subscription, publication) = stream::open(Some(link), cx.now);
        let id = cx.new_id();
        let is_agent = matches!(subscriber, Subscriber::Agent { .. });
        leader
            .feeds
            .subscribe(id, GROUP_KEY.to_string(), subscriber, is_agent, cx.now);
        leader.streams.insert(id, publication);
        Some(subscription)
    }

    fn elect(&mut self, cx: &mut Context) {
        self.hung.take_if(|(_, until)| *until <= cx.now);
        if !cx.is_api_up() {
            return;
        }
        for (replica, restart_at) in self.replicas.iter_mut().zip(self.restart_at) {
            if restart_at <= cx.now {
                replica
                    .get_or_insert_with(|| Replica::new(cx.now))
                    .follow_watches(cx);
            }
        }
        if self.leader.is_none()
            && self.elect_at <= cx.now
            && let Some(replica) = self.replicas.iter().position(Option::is_some)
        {
            cx.record("a leader is elected", replica);
            let elected = self.replicas[replica].as_mut().expect("it runs");
            elected.relist_resources(cx);
            self.leader = Some(Leader {
                replica,
                elected_at: cx.now,
                feeds: Feeds::new(cx.clock()),
                streams: BTreeMap::new(),
                ledgers: Ledgers::default(),
                registered: RegisteredMembers::new(),
                next_group_poll: cx.now,
                member_passes: BTreeMap::new(),
                pod_passes: BTreeMap::new(),
            });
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
        let replica = self.operator.replicas[leader.replica]
            .as_mut()
            .expect("the leader runs");
        self.operator.last_led = cx.now;
        self.operator.seen_by_leader = Rc::clone(&replica.seen);
        leader.serve_feeds(&mut replica.index, cx);
        if !cx.is_api_up() {
            return;
        }
        if leader.next_group_poll <= cx.now {
            leader.next_group_poll = cx.after(1.0, 6.0);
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
        }
    }
}

impl Leader {
    fn serve_feeds(&mut self, index: &mut Index, cx: &Context) {
        self.streams.retain(|id, stream| {
            let Some(requests) = stream.receive(cx.now) else {
                self.feeds.unsubscribe(*id);
                return false;
            };
            requests
                .into_iter()
                .for_each(|request| self.feeds.handle_request(*id, request, cx.now));
            true
        });
        for output in self.feeds.poll(index, cx.clock()) {
            match output {
                Output::Send(id, line) => self
                    .streams
                    .get(&id)
                    .into_iter()
                    .for_each(|stream| stream.send(line.clone())),
                Output::Close(id) => drop(self.streams.remove(&id)),
                Output::FlowsChanged(uid) => index.record_activity(&uid),
                _ => {}
            }
        }
    }

    fn reconcile_group(
        &mut self,
        identities: BTreeSet<String>,
        replica: &Replica,
        cx: &mut Context,
    ) {
        if !self.registered.keys().eq(&identities) {
            let row = json!({
                "identity": "", "registrationId": "", "address": "192.0.2.1:848", "keyServer": "", "senderIds": [],
                "registeredUnixMs": 0, "missedRekeys": 0, "acknowledges": false,
            });
            self.registered = identities
                .into_iter()
                .map(|identity| (identity, parse(row.clone())))
                .collect();
            self.member_passes.clear();
        }
        let Some(seen) = &replica.group else { return };
        let admissions = Some(list_admissions(&replica.index.view(cx.clock()), seen));
        let mut group = cx.api.group().clone();
        if let Some(status) = group.status.as_mut().filter(|_| {
            seen.status
                .iter()
                .all(|status| status.admissions != admissions)
        }) {
            cx.trace(format_args!(
                "the group records {:?}",
                Vec::from_iter(admissions.iter().flatten().map(|entry| &entry.namespace))
            ));
            status.admissions = admissions;
            cx.api.put(Object::Group(Box::new(group)));
        }
    }

    fn reconcile_member(&mut self, member: &GroupMember, index: &Index, cx: &mut Context) {
        let namespace = member.metadata.namespace.clone().unwrap_or_default();
        let version = member.metadata.resource_version.clone();
        if self
            .member_passes
            .get(&namespace)
            .is_some_and(|pass| pass.version == version && !pass.is_due(index, cx.now))
        {
            return;
        }
        if update_finalizer(member, cx) {
            return;
        }
        let view = index.view(cx.clock());
        let inputs = MemberInputs {
            member,
            topic: self.feeds.topic(GROUP_KEY),
            registered: Some(&self.registered),
            quota_conflict: None,
            is_certified: false,
            joined: &[],
            peers: &[],
        };
        let (status, mut delay) = if member.spec.host.is_some() {
            (
                Some(plan_host(&view, &inputs, &mut self.ledgers)),
                Duration::from_secs(15),
            )
        } else {
            let plan = plan_member(&view, &inputs, &mut self.ledgers);
            let current = cx.api.group_member(&namespace);
            let exists = current.is_some_and(|current| current.metadata.uid == member.metadata.uid);
            for name in plan.joining.iter().filter(|_| exists) {
                let pod = cx.api.pod(&namespace, name).filter(|pod| !runs_member(pod));
                if let Some(patch) = pod.and_then(|pod| {
                    build_group_join_patch(
                        pod,
                        view.settings(&namespace).catalog(),
                        &injection_template(),
                    )
                }) {
                    cx.api.patch_pod(&namespace, name, &patch);
                }
            }
            let running = cx.api.pods(&namespace).filter(|pod| !is_finished(pod));
            match !plan.advances
                || has_observed(
                    &view,
                    &namespace,
                    &Vec::from_iter(running.map(|pod| pod.metadata.clone())),
                ) {
                true => (Some(plan.status), plan.resync_interval),
                false => (None, Duration::from_secs(2)),
            }
        };
        if let Some(status) = status {
            if status.migration.as_ref() != member.migration()
                || status.leaving != member.leaving()
                || status
                    .migration
                    .iter()
                    .any(|migration| migration.from.is_some())
            {
                delay = Duration::from_secs(1);
            }
            let current = cx
                .api
                .group_member(&namespace)
                .filter(|current| current.metadata.resource_version == version);
            if current.is_some() && member.status.as_ref() != Some(&status) {
                if let Some(new) = status
                    .migration
                    .as_ref()
                    .filter(|new| Some(*new) != member.migration())
                {
                    cx.trace(format_args!(
                        "{namespace} is at {:?} from {:?}: {:?} {:?}",
                        new.step, new.from, new.waiting_for, new.failure
                    ));
                }
                if status.leaving != member.leaving() {
                    cx.trace(format_args!("{namespace} is leaving: {:?}", status.leaving));
                }
                cx.api.put(Object::Member(Box::new(GroupMember {
                    status: Some(status),
                    ..member.clone()
                })));
            }
        }
        self.member_passes.insert(
            namespace,
            Pass {
                version,
                reads: view.into_reads(),
                requeue_at: cx.now + delay,
            },
        );
    }

    fn update_pods(&mut self, namespace: &'static str, index: &Index, cx: &mut Context) {
        if self
            .pod_passes
            .get(namespace)
            .is_some_and(|pass| !pass.is_due(index, cx.now))
        {
            return;
        }
        let view = index.view(cx.clock());
        let updates = plan_pod_updates(&view, namespace);
        // An update may have to wait, or meet a conflict.
        let delay = Duration::from_secs(if updates.is_empty() { 3600 } else { 1 });
        for (pod, update) in updates {
            match update {
                PodUpdate::SetReadinessGate(patch) => {
                    let is_open = patch["status"]["conditions"][0]["status"] == "True";
                    let now = cx.clock().time();
                    cx.trace(format_args!("the gate of {} is open: {is_open}", pod.name));
                    cx.api.update_pod(namespace, &pod.name, |pod| {
                        manifests::set_condition(pod, READINESS_GATE, is_open, now)
                    });
                }
                PodUpdate::Leave(_) if !self.feeds.has_released(&pod.uid, cx.now) => {}
                PodUpdate::Leave(patch)
                | PodUpdate::Unprotect(patch)
                | PodUpdate::RepairLabels(patch) => cx.api.patch_pod(namespace, &pod.name, &patch),
            }
        }
        self.pod_passes.insert(
            namespace,
            Pass {
                version: None,
                reads: view.into_reads(),
                requeue_at: cx.now + delay,
            },
        );
    }
}

/// Returns whether the finalizer had to change. The change fails if `member` is outdated.
fn update_finalizer(member: &GroupMember, cx: &mut Context) -> bool {
    let namespace = member.metadata.namespace.clone().unwrap_or_default();
    let is_current = cx.api.group_member(&namespace) == Some(member);
    if unprotects_on_deletion(member) && member.metadata.finalizers.is_none() {
        cx.api.unprotected.remove(&namespace);
        if is_current {
            let mut member = member.clone();
            member.metadata.finalizers = Some(vec![UNPROTECT_FINALIZER.to_owned()]);
            cx.api.put(Object::Member(Box::new(member)));
        }
        return true;
    }
    let has_left = member.leaving() == Some(LeavingPhase::Left);
    if has_left {
        if is_current {
            cx.api
                .delete(ObjectKind::Member, &namespace, manifests::GROUP_MEMBER);
        }
        cx.api.unprotected.insert(namespace);
    }
    has_left
}

impl Pass {
    fn is_due(&self, index: &Index, now: Instant) -> bool {
        self.requeue_at <= now || index.has_changed(&self.reads)
    }
}
