//! The controllers and the feeds of the operator's leader.

mod group;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crds::node_member::READINESS_GATE;
use crds::v1alpha1::GroupMember;
use operator_core::cluster::companions::plan_companions;
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::cluster::member::{
    MemberInputs, has_observed, list_skipped_nodes, plan_host, plan_member,
};
use operator_core::cluster::node_agents::{PodUpdate, plan_pod_updates};
use operator_core::cluster::{Index, Object, ObjectKind, Reads, View, counts};
use operator_core::feed::{Subscriber, is_node_ready};
use operator_core::migration::{NEXT_STEP_DELAY, requeue_delay};
use operator_core::pods::injection::build_group_join_patch;
use operator_core::pods::network_policies::OperatorPods;
use operator_core::resources::deletion::{
    NamespaceRecord, UNPROTECT_FINALIZER, needs_finalizer, plan_namespace_record,
};
use operator_core::resources::group_member::pods::{is_finished, runs_member};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::ledgers::Ledgers;

use crate::Context;
use crate::manifests::{self, GROUP, SYSTEM, injection_template};
use crate::stream::{self, Link, Publication, Subscription};
use group::GroupController;

const GROUP_KEY: GroupKey<'static> = GroupKey { namespace: SYSTEM, name: GROUP };

pub(crate) struct Leader {
    pub(crate) replica: usize,
    pub(crate) elected_at: Instant,
    feeds: Feeds,
    streams: BTreeMap<u64, Publication>,
    ledgers: Ledgers,
    group: GroupController,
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

impl Leader {
    pub(super) fn new(replica: usize, cx: &Context) -> Self {
        let mut ledgers = Ledgers::default();
        ledgers.leading_since = cx.clock().seconds();
        Self {
            replica,
            elected_at: cx.now,
            feeds: Feeds::new(cx.clock()),
            streams: BTreeMap::new(),
            ledgers,
            group: GroupController::default(),
            member_passes: BTreeMap::new(),
            pod_passes: BTreeMap::new(),
        }
    }

    pub(super) fn subscribe(
        &mut self,
        subscriber: Subscriber,
        link: &Link,
        cx: &mut Context,
    ) -> Subscription {
        let (subscription, publication) = stream::open(Some(link), cx.now);
        let id = cx.new_id();
        let is_agent = matches!(subscriber, Subscriber::Agent { .. });
        self.feeds.subscribe(id, GROUP_KEY.to_string(), subscriber, is_agent, cx.now);
        self.streams.insert(id, publication);
        subscription
    }

    pub(super) fn serve_feeds(&mut self, index: &mut Index, cx: &Context) {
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
                Output::Send(id, line) => {
                    self.streams.get(&id).into_iter().for_each(|stream| stream.send(line.clone()))
                }
                Output::Close(id) => drop(self.streams.remove(&id)),
                Output::FlowsChanged(uid) => index.record_activity(&uid),
                Output::Counted(counted) => {
                    let view = index.view(cx.clock());
                    let recorded = counts::record(&view, &mut self.ledgers, &counted);
                    if let Some(recorded) = recorded.filter(|recorded| recorded.has_changed) {
                        index.record_activity(&recorded.sender.uid);
                    }
                }
                _ => {}
            }
        }
    }

    pub(super) fn reconcile_member(
        &mut self,
        member: &GroupMember,
        index: &Index,
        cx: &mut Context,
    ) {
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
            topic: self.feeds.topic(GROUP_KEY),
            registered: self.group.registered.as_deref(),
            ..MemberInputs::new(member)
        };
        let (status, mut delay) = if member.spec.host.is_some() {
            (Some(plan_host(&view, &inputs, &mut self.ledgers)), Duration::from_secs(15))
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
            if !plan.advances
                || (has_caught_up(&view, &namespace, cx)
                    && !skips_ready_node(&view, &namespace, cx))
            {
                (Some(plan.status), plan.resync_interval)
            } else {
                (None, Duration::from_secs(2))
            }
        };
        if let Some(mut status) = status {
            cx.skip_migration(member, &mut status);
            let next = status.migration.as_ref();
            if status.leaving != member.leaving() {
                delay = NEXT_STEP_DELAY;
            } else if let Some(short) = requeue_delay(member.migration(), next, &view.now.time()) {
                delay = short;
            }
            let current = cx
                .api
                .group_member(&namespace)
                .filter(|current| current.metadata.resource_version == version);
            if current.is_some() && member.status.as_ref() != Some(&status) {
                if let Some(new) =
                    status.migration.as_ref().filter(|new| Some(*new) != member.migration())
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
            Pass { version, reads: view.into_reads(), requeue_at: cx.now + delay },
        );
    }

    pub(super) fn update_pods(&mut self, namespace: &'static str, index: &Index, cx: &mut Context) {
        if self.pod_passes.get(namespace).is_some_and(|pass| !pass.is_due(index, cx.now)) {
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
            Pass { version: None, reads: view.into_reads(), requeue_at: cx.now + delay },
        );
    }
}

pub(super) fn update_companions(namespace: &str, index: &Index, cx: &mut Context) {
    let operator = OperatorPods { namespace: SYSTEM, port: 10251 };
    let plan = plan_companions(&index.view(cx.clock()), namespace, operator);
    for (companion, _) in plan.desired.into_iter().filter(|(_, existing)| existing.is_none()) {
        cx.api.put(Object::NetworkPolicy(Box::new(companion)));
    }
    for name in plan.obsolete.into_iter().filter_map(|policy| policy.name) {
        cx.api.delete(ObjectKind::NetworkPolicy, namespace, &name);
    }
}

fn has_caught_up(view: &View<'_>, namespace: &str, cx: &Context) -> bool {
    let running = cx.api.pods(namespace).filter(|pod| !is_finished(pod));
    has_observed(view, &running.map(|pod| pod.metadata.clone()).collect::<Vec<_>>())
}

fn skips_ready_node(view: &View<'_>, namespace: &str, cx: &Context) -> bool {
    list_skipped_nodes(view, namespace).iter().any(|name| {
        matches!(cx.api.get(ObjectKind::Node, "", name), Some(Object::Node(node)) if is_node_ready(node))
    })
}

/// Returns whether the finalizer had to change. The change fails if `member` is outdated.
fn update_finalizer(member: &GroupMember, cx: &mut Context) -> bool {
    let namespace = member.metadata.namespace.clone().unwrap_or_default();
    match plan_namespace_record(member, [member]) {
        Some(NamespaceRecord::Joins) => drop(cx.api.unprotected.remove(&namespace)),
        Some(NamespaceRecord::HasLeft) => drop(cx.api.unprotected.insert(namespace.clone())),
        None => {}
    }
    let is_needed = needs_finalizer(member, false);
    let must_change = is_needed != member.metadata.finalizers.is_some();
    if must_change && cx.api.group_member(&namespace) == Some(member) {
        let mut member = member.clone();
        member.metadata.finalizers = is_needed.then(|| vec![UNPROTECT_FINALIZER.to_owned()]);
        if is_needed || member.metadata.deletion_timestamp.is_none() {
            cx.api.put(Object::Member(Box::new(member)))
        } else {
            cx.api.delete(ObjectKind::Member, &namespace, manifests::GROUP_MEMBER)
        }
    }
    must_change
}

impl Pass {
    fn is_due(&self, index: &Index, now: Instant) -> bool {
        self.requeue_at <= now || index.has_changed(&self.reads)
    }
}
