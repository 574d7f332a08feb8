//! The feeds of all groups: their rosters and Services. Only the leader serves them.

mod namespaces;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crds::feed::{EncodedMessage, FAST_HEARTBEAT_INTERVAL, Request, Response, encode};
use crds::node_member::PodName;
use kube::ResourceExt;

use super::counts::Counted;
use super::index::{Index, Reads, Selection};
use super::{Now, groups, links};
use crate::feed::{ClusterState, KeyWarning, MembershipTopic, Subscriber, is_node_ready};
use crate::pods::node_context::pod_location_for_node;
use crate::resources::group_sharing::GroupKey;
use crate::resources::opt_out::locked_namespaces;
use crate::workload::Workload;
use namespaces::NamespaceSources;

/// Minimum interval between batches of pod and Service updates. The first change after an idle
/// period is sent to members immediately.
const UPDATE_BATCH_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub enum Output {
    Send(u64, EncodedMessage),
    /// Close this stream. Its subscriber keeps its state, and reconnects.
    Close(u64),
    /// The unencrypted flows of the member with this UID have changed.
    FlowsChanged(String),
    /// Pass this to [`counts::record`](super::counts::record).
    Counted(Counted),
    KeyWarning(PodName, KeyWarning),
    OverBudget {
        namespace: String,
        service: String,
    },
    /// The NetworkPolicies of this namespace select too many peers.
    TooManyPeers(String),
}

struct Stream {
    group: String,
    has_fast_heartbeats: bool,
}

pub struct Feeds {
    elected_at: Instant,
    /// By `NAMESPACE/NAME`. A group has a topic once something has subscribed to it.
    topics: BTreeMap<String, MembershipTopic>,
    streams: BTreeMap<u64, Stream>,
    cluster: ClusterState,
    sources: NamespaceSources,
    reads: Reads,
    /// The revision of the index at the last poll.
    revision: u64,
    needs_publish: bool,
    next_batch: Instant,
    next_fast_heartbeat: Instant,
    outputs: Vec<Output>,
}

impl Feeds {
    /// `now` is the time at which this replica became the leader.
    pub fn new(now: Now) -> Self {
        Self {
            elected_at: now.instant,
            topics: BTreeMap::new(),
            streams: BTreeMap::new(),
            cluster: ClusterState { elected_at: now.seconds(), ..ClusterState::default() },
            sources: NamespaceSources::default(),
            reads: Reads::default(),
            revision: 0,
            needs_publish: false,
            next_batch: now.instant,
            next_fast_heartbeat: now.instant,
            outputs: Vec::new(),
        }
    }

    pub fn topic(&self, group: GroupKey<'_>) -> Option<&MembershipTopic> {
        self.topics.get(&group.to_string())
    }

    /// Returns whether a pod that has opted out may lose its member.
    pub fn has_released(&self, uid: &str, now: Instant) -> bool {
        // Members must reconnect to a new leader before it can announce that a pod leaves.
        now >= self.elected_at + crate::feed::POD_START_DELAY_AFTER_ELECTION
            && self.topics.values().all(|topic| topic.has_released(uid, now))
    }

    pub fn subscribe(
        &mut self,
        id: u64,
        group: String,
        subscriber: Subscriber,
        has_fast_heartbeats: bool,
        now: Instant,
    ) {
        let topic = self.topics.entry(group.clone()).or_insert_with(|| {
            self.needs_publish = true;
            MembershipTopic::new(group.clone(), self.elected_at, now)
        });
        topic.subscribe(id, subscriber);
        // Until the first one, the subscriber would not notice that this leader hangs.
        if has_fast_heartbeats {
            self.outputs.push(Output::Send(id, encode(&None::<Response>)));
        }
        self.streams.insert(id, Stream { group, has_fast_heartbeats });
    }

    pub fn unsubscribe(&mut self, id: u64) {
        if let Some(stream) = self.streams.remove(&id)
            && let Some(topic) = self.topics.get_mut(&stream.group)
        {
            topic.unsubscribe(id);
        }
    }

    pub fn handle_request(&mut self, id: u64, request: Request, now: Instant) {
        let Some(Stream { group, .. }) = self.streams.get(&id) else {
            return;
        };
        match (request, self.topics.get_mut(group)) {
            (Request::Traffic(counts), Some(topic)) => {
                if let Some(subscriber) = topic.subscriber(id) {
                    self.outputs.push(Output::Counted(Counted {
                        group: group.clone(),
                        subscriber: subscriber.clone(),
                        counts,
                    }));
                }
            }
            (request, Some(topic)) => self.needs_publish |= topic.handle_request(id, request, now),
            (_, None) => {}
        }
    }

    /// Publishes what has changed in `index`, and returns what the caller must do.
    pub fn poll(&mut self, index: &Index, now: Now) -> Vec<Output> {
        // Each acknowledgement causes a call, and `reads` grows with the cluster.
        let is_new = std::mem::replace(&mut self.revision, index.revision()) != index.revision();
        self.needs_publish = self.needs_publish
            || (is_new && index.has_changed(&self.reads))
            || self.next_publish().is_some_and(|at| at <= now.instant);
        if self.needs_publish && now.instant >= self.next_batch {
            self.needs_publish = false;
            self.next_batch = now.instant + UPDATE_BATCH_INTERVAL;
            self.publish(index, now);
        }
        let outputs = &mut self.outputs;
        for topic in self.topics.values_mut() {
            outputs
                .extend(topic.take_namespaces_over_budget().into_iter().map(Output::TooManyPeers));
            let warnings = topic.take_key_warnings().into_iter();
            outputs.extend(warnings.map(|(member, warning)| Output::KeyWarning(member, warning)));
            outputs
                .extend(topic.take_pods_with_changed_flows().into_iter().map(Output::FlowsChanged));
            outputs.extend(
                topic.poll(now.instant).into_iter().map(|(id, line)| Output::Send(id, line)),
            );
        }
        if now.instant >= self.next_fast_heartbeat {
            self.next_fast_heartbeat = now.instant + FAST_HEARTBEAT_INTERVAL;
            let heartbeat = encode(&None::<Response>);
            let streams = self.streams.iter().filter(|(_, stream)| stream.has_fast_heartbeats);
            outputs.extend(streams.map(|(id, _)| Output::Send(*id, heartbeat.clone())));
        }
        std::mem::take(outputs)
    }

    /// Returns the deadline for the next call of [`Self::poll`], unless the index changes earlier.
    pub fn next_timeout(&self, now: Instant) -> Instant {
        self.topics
            .values()
            .map(|topic| topic.next_timeout(now))
            .chain(self.needs_publish.then_some(self.next_batch).or(self.next_publish()))
            .fold(self.next_fast_heartbeat, Instant::min)
    }

    fn next_publish(&self) -> Option<Instant> {
        let topics = self.topics.values().filter_map(MembershipTopic::next_publish);
        topics.chain(self.sources.next_expiry()).min()
    }

    fn publish(&mut self, index: &Index, now: Now) {
        let view = index.view(now);
        let cluster = &mut self.cluster;
        let names: BTreeSet<_> =
            view.namespace_names().filter(|_| !self.topics.is_empty()).collect();
        let over_budget = self.sources.refresh(index, &names, &mut cluster.namespaces, now);
        self.outputs.extend(
            over_budget
                .into_iter()
                .map(|(namespace, service)| Output::OverBudget { namespace, service }),
        );
        cluster.nodes =
            view.nodes().flat_map(|node| pod_location_for_node(node).node_addresses).collect();
        cluster.ready_nodes =
            view.nodes().filter(|node| is_node_ready(node)).map(ResourceExt::name_any).collect();
        cluster.service_networks.clone_from(view.service_networks());
        // A pod can be deleted before its status has shown its address.
        let may_get_address =
            |pod: &Workload| pod.is_terminating && !pod.is_finished && pod.addresses.is_empty();
        cluster.outsiders = view
            .pods(Selection::All)
            .into_iter()
            .filter(|pod| !pod.is_member_pod() && (pod.holds_addresses() || may_get_address(pod)))
            .cloned()
            .collect();
        cluster.vacant_addresses = view.vacant_addresses();

        // The streams of a deleted group close without a final update, so its members keep their
        // state.
        self.topics.retain(|name, topic| {
            let Some(group) = GroupKey::parse(name).and_then(|key| view.group(key)) else {
                return false;
            };
            let key = GroupKey::from_group(group);
            if groups::requests_pair_keys(&view, key) || groups::has_lost_rules(&view, key) {
                topic.enable_pair_keys();
            }
            topic.set_links(links::build_feed(&view, group));
            topic.set_locked_namespaces(locked_namespaces(group));
            topic.publish(cluster, &groups::list_namespaces(&view, key), now.instant);
            true
        });
        let closed = self.streams.extract_if(.., |id, stream| {
            self.topics.get(&stream.group).is_none_or(|topic| !topic.has_stream(*id))
        });
        self.outputs.extend(closed.map(|(id, _)| Output::Close(id)));
        self.reads = view.into_reads();
        self.sources.reads().for_each(|reads| self.reads.extend(reads));
    }
}
