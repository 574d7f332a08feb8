//! Serves each group's feed: its roster and Services. Only the leader does.

mod counts;
mod namespaces;
pub(crate) mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crds::feed::Request;
use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::feed::{
    ClusterState, MembershipTopic, Subscriber, is_node_ready, remaining_node_grace,
};
use operator_core::pods::node_context::pod_location_for_node;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::opt_out::locked_namespaces;
use runtime::{clock, json_lines, lock};
use tokio::sync::{broadcast, mpsc};

use crate::cache::sharing;
use crate::context::Context;
use crate::k8s::watch_store::{build_change_filter, wait_for_change};
use crate::pair_keys;
use namespaces::NamespaceStateBuilder;

/// Minimum interval between batches of pod and Service updates. The first change after an idle
/// period is sent to members immediately.
const UPDATE_BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Interval for listing ServiceCIDRs. They rarely change, so they are polled instead of watched.
const SERVICE_CIDR_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Capacity of the queue that receives messages from all subscribers. A subscriber is disconnected
/// if it sends while the queue is full.
const EVENT_QUEUE_CAPACITY: usize = 1 << 16;

pub(crate) enum StreamEvent {
    Subscribe {
        group: String,
        subscriber: Subscriber,
        sender: json_lines::Sender,
    },
    Request(Request),
    Closed,
}

/// A handle to the task that serves the feed. HTTP handlers use it to add
/// subscribers. Clones share the same state.
#[derive(Clone, Default)]
pub struct FeedHandle(Arc<Mutex<FeedHandleInner>>);

#[derive(Default)]
struct FeedHandleInner {
    events: Option<mpsc::Sender<(u64, StreamEvent)>>,
    last_id: u64,
}

impl FeedHandle {
    /// Serves the feed. Dropping the future closes every stream.
    pub async fn serve(self, context: Context, changes: broadcast::Receiver<Option<String>>) {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        lock(&self.0).events = Some(sender);
        let server = FeedServer {
            context,
            elected_at: clock::now(),
            cluster: ClusterState {
                elected_at: crate::status::now().0.as_second(),
                ..ClusterState::default()
            },
            reader: NamespaceStateBuilder::default(),
            streams: BTreeMap::new(),
            stale_namespaces: None,
            needs_publish: false,
            node_grace_end: None,
        };
        lock(&server.context.traffic).start_period();
        server.run(events, changes).await;
    }

    /// Returns whether this replica streams updates to members. Only the leader does.
    pub(crate) fn is_serving(&self) -> bool {
        lock(&self.0)
            .events
            .as_ref()
            .is_some_and(|it| !it.is_closed())
    }

    /// Returns the ID and the event queue for a new stream, or `None` if this replica is not the
    /// leader.
    pub(crate) fn open_stream(&self) -> Option<(u64, mpsc::Sender<(u64, StreamEvent)>)> {
        let mut shared = lock(&self.0);
        shared.last_id += 1;
        Some((
            shared.last_id,
            shared.events.clone().filter(|it| !it.is_closed())?,
        ))
    }
}

/// Returns the group whose `NAMESPACE/NAME` is `group`.
pub(crate) fn find_group(context: &Context, group: &str) -> Option<Arc<GetVpnGroup>> {
    let (namespace, name) = group.split_once('/')?;
    sharing::find_group(&context.cache, GroupKey { namespace, name })
}

struct FeedServer {
    context: Context,
    elected_at: Instant,
    cluster: ClusterState,
    reader: NamespaceStateBuilder,
    streams: BTreeMap<u64, (String, json_lines::Sender)>,
    /// The namespaces that changed since they were last read. `None` means that all must be reread.
    stale_namespaces: Option<BTreeSet<String>>,
    needs_publish: bool,
    /// The next time at which a node leaves `serving_nodes` without an event.
    node_grace_end: Option<Instant>,
}

impl Drop for FeedServer {
    fn drop(&mut self) {
        lock(&self.context.topics).clear();
        self.context.reports.handle_feed_closed();
    }
}

impl FeedServer {
    async fn run(
        mut self,
        mut events: mpsc::Receiver<(u64, StreamEvent)>,
        mut changes: broadcast::Receiver<Option<String>>,
    ) {
        let (mut next_batch, mut next_list) = (clock::now(), clock::now());
        let mut received = Vec::new();
        let mut outsiders = self.context.cache.outsiders.subscribe_to_addresses();
        let mut nodes = self.context.cache.nodes.subscribe();
        let mut has_readiness_changed = build_change_filter(is_node_ready);
        loop {
            if clock::now() >= next_list {
                self.refresh_service_cidrs().await;
                next_list = clock::now() + SERVICE_CIDR_POLL_INTERVAL;
            }
            let now = clock::now();
            self.needs_publish |= self.next_publish().is_some_and(|it| it <= now);
            if self.needs_publish && now >= next_batch {
                self.publish(now);
                next_batch = now + UPDATE_BATCH_INTERVAL;
            }
            self.flush_pending_updates(now);
            let next_publish = self.next_publish();
            let deadline = lock(&self.context.topics)
                .values()
                .map(|topic| topic.next_timeout(now))
                .chain(self.needs_publish.then_some(next_batch).or(next_publish))
                .fold(next_list, Instant::min);
            tokio::select! {
                _ = events.recv_many(&mut received, EVENT_QUEUE_CAPACITY) => {
                    received.drain(..).for_each(|(id, event)| self.handle_stream_event(id, event));
                }
                changed = changes.recv() => {
                    self.needs_publish = true;
                    match (changed, &mut self.stale_namespaces) {
                        (Ok(Some(namespace)), Some(outdated)) => drop(outdated.insert(namespace)),
                        _ => self.stale_namespaces = None,
                    }
                }
                Ok(()) = outsiders.changed() => self.needs_publish = true,
                () = wait_for_change(&mut nodes, &mut has_readiness_changed) => self.needs_publish = true,
                () = tokio::time::sleep_until(deadline.into()) => {}
            }
        }
    }

    fn next_publish(&self) -> Option<Instant> {
        let topics = lock(&self.context.topics);
        topics
            .values()
            .filter_map(MembershipTopic::next_publish)
            .chain(self.node_grace_end)
            .min()
    }

    fn handle_stream_event(&mut self, id: u64, event: StreamEvent) {
        let (stream, mut topics) = (self.streams.get(&id), lock(&self.context.topics));
        match (event, stream.and_then(|(group, _)| topics.get_mut(group))) {
            (
                StreamEvent::Subscribe {
                    group,
                    subscriber,
                    sender,
                },
                _,
            ) => {
                let topic = topics.entry(group.clone()).or_insert_with(|| {
                    self.needs_publish = true;
                    MembershipTopic::new(group.clone(), self.elected_at, clock::now())
                });
                topic.subscribe(id, subscriber);
                self.streams.insert(id, (group, sender));
            }
            (StreamEvent::Request(Request::Traffic(counts)), Some(topic)) => {
                if let Some((pod, (group, _))) = topic.identify_sender(id, &counts.pod).zip(stream)
                {
                    drop(topics);
                    counts::record(&self.context, group, pod, &counts);
                }
            }
            (StreamEvent::Request(request), Some(topic)) => {
                self.needs_publish |= topic.handle_request(id, request, clock::now())
            }
            (StreamEvent::Closed, topic) => {
                topic.into_iter().for_each(|it| it.unsubscribe(id));
                self.streams.remove(&id);
            }
            (StreamEvent::Request(_), None) => {}
        }
    }

    fn publish(&mut self, now: Instant) {
        (self.needs_publish, self.node_grace_end) = (false, None);
        if lock(&self.context.topics).is_empty() {
            self.reader.clear_namespaces(&mut self.cluster);
            self.stale_namespaces = None;
            return;
        }
        let cache = &self.context.cache;
        let mut outdated = self
            .stale_namespaces
            .replace(BTreeSet::new())
            .unwrap_or_else(|| {
                let nodes = cache.nodes.all();
                self.cluster.nodes = nodes
                    .iter()
                    .flat_map(|it| pod_location_for_node(it).node_addresses)
                    .collect();
                self.reader.clear_namespaces(&mut self.cluster);
                let pod_namespaces = cache.pods.all().into_iter().filter_map(|it| it.namespace());
                let service_namespaces = cache
                    .services
                    .all()
                    .into_iter()
                    .filter_map(|it| it.namespace());
                pod_namespaces.chain(service_namespaces).collect()
            });
        let nodes = cache.nodes.all();
        let ready = nodes.iter().filter(|it| is_node_ready(it));
        self.cluster.ready_nodes = ready.map(|it| it.name_any()).collect();
        let in_grace = BTreeMap::from_iter(nodes.iter().filter_map(|it| {
            Some((
                it.name_any(),
                now + remaining_node_grace(it, clock::since_epoch())?,
            ))
        }));
        self.node_grace_end = in_grace.values().min().copied();
        let serving = &self.cluster.ready_nodes | &in_grace.into_keys().collect();
        let changed = &serving ^ &self.cluster.serving_nodes;
        self.cluster.serving_nodes = serving;
        let affected = self.cluster.namespaces.iter().filter(|(_, namespace)| {
            !changed.is_empty() && namespace.pods.iter().any(|it| changed.contains(&it.node))
        });
        outdated.extend(affected.map(|(name, _)| name.clone()));
        for name in outdated {
            self.reader
                .rebuild_namespace_state(&self.context, &mut self.cluster, name);
        }
        self.cluster.outsiders = cache.outsiders.address_owners();
        self.cluster.vacant_addresses = cache.outsiders.vacant_addresses();
        let mut topics = lock(&self.context.topics);
        // Publish each group's updates. If a group was deleted, close its streams without a final
        // update. Its members then keep their current state.
        topics.retain(|name, topic| {
            let group = find_group(&self.context, name);
            if let Some(group) = &group {
                if pair_keys::are_requested(&self.context, GroupKey::from_group(group)) {
                    topic.enable_pair_keys();
                }
                topic.set_locked_namespaces(locked_namespaces(group));
                topic.publish(&self.cluster, &sharing::group_namespaces(cache, group), now);
            }
            group.is_some()
        });
        self.streams
            .retain(|id, (group, _)| topics.get(group).is_some_and(|it| it.has_stream(*id)));
    }

    /// Queues every group's pending updates for delivery.
    ///
    /// If a subscriber's queue is full, the subscriber is disconnected. It receives a full snapshot
    /// when it reconnects.
    fn flush_pending_updates(&mut self, now: Instant) {
        for topic in lock(&self.context.topics).values_mut() {
            for claim in topic.take_refused_claims() {
                pair_keys::report_refused_claim(&self.context, claim);
            }
            for pod in topic.take_pods_with_changed_flows() {
                self.context.reports.notify_subscribers(pod);
            }
            for (id, line) in topic.poll(now) {
                if self
                    .streams
                    .get(&id)
                    .is_some_and(|(_, sender)| sender.try_send(line).is_err())
                {
                    self.streams.remove(&id);
                    topic.unsubscribe(id);
                }
            }
        }
    }

    async fn refresh_service_cidrs(&mut self) {
        // A member drops a packet if its destination is in a Service CIDR but is not a known
        // Service. With `watchNamespaces`, the operator cannot see all Services. Do not send the
        // CIDRs in that case, or members would drop traffic to the unseen Services.
        if !self.context.arguments.watch_namespaces.is_empty() {
            return;
        }
        let (api, all) = (
            Api::<ServiceCIDR>::all(self.context.client.clone()),
            ListParams::default(),
        );
        match tokio::time::timeout(Duration::from_secs(1), api.list(&all)).await {
            Ok(Ok(list)) => {
                let networks = list.into_iter().filter_map(|it| it.spec?.cidrs).flatten();
                self.cluster.service_networks = networks.filter_map(|it| it.parse().ok()).collect();
                self.needs_publish = true;
            }
            // Ignore a 404. The ServiceCIDR API requires Kubernetes 1.33 or later.
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot list the ServiceCIDRs; retrying"),
            Err(_) => tracing::warn!("listing the ServiceCIDRs timed out; retrying"),
        }
    }
}
