//! Publishes the addresses of a group's pods to sidecars and node agents.
//!
//! Members must learn a new pod's addresses to encrypt traffic to it. The new pod therefore waits
//! until they have acknowledged the update. The operator then lets it start ("admits" it).

mod contact;
mod member_pods;
mod pair_keys;
mod peer_lists;
mod reports;
mod tenants;

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{
    EncodedMessage, FeedState, HEARTBEAT_INTERVAL, JoinRequest, Publisher, Request, Response,
    TrafficReport, Update, encode,
};
use crds::pair_keys::PublicKey;
use crds::v1alpha1::MigrationStep;
use ipnet::IpNet;

use super::former_members::FormerMembers;
use super::{ClusterState, FeedLinks};
use crate::resources::host::OFFLINE_TIMEOUT;
use contact::Contact;
pub use pair_keys::KeyWarning;
use peer_lists::PeerListState;
pub use reports::PodState;

/// Maximum time to wait for existing members to acknowledge a new pod's addresses. After the
/// timeout, the new pod announces itself to those members directly.
const ADDRESS_ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between winning the leader election and allowing new pods to start.
///
/// The API server can lag behind the node agents, so a new leader may not know all pod addresses.
/// The delay gives the agents time to connect and report them.
pub const POD_START_DELAY_AFTER_ELECTION: Duration = Duration::from_secs(3);

/// Interval for rechecking which members have not yet acknowledged a new pod's addresses.
const LAGGING_MEMBERS_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Join queue capacity that each subscriber stream adds. All streams share one queue.
///
/// A pod's join request stays queued until the operator sees the pod in the API server.
const MAX_PENDING_JOINS_PER_STREAM: usize = 4096;

/// An authenticated sidecar or node agent that receives membership updates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subscriber {
    Sidecar { uid: String, namespace: String },
    Agent { node: String },
}

/// A publish/subscribe topic that streams one group's membership updates to sidecars and node
/// agents.
#[derive(Debug)]
pub struct MembershipTopic {
    group: String,
    publisher: Publisher,
    streams: BTreeMap<u64, Subscriber>,
    /// The times of each stream's acknowledgements, by stream ID.
    contacts: HashMap<u64, Contact>,
    /// The group's member pods, by UID.
    pods: BTreeMap<String, MemberPodEntry>,
    /// The group's member pods, by namespace.
    namespaces: BTreeMap<String, member_pods::NamespaceMemberPods>,
    former_members: FormerMembers,
    peer_lists: PeerListState,
    encrypting_namespaces: BTreeSet<String>,
    tenants: tenants::Tenants,
    links: FeedLinks,
    /// `None` until the group needs pair keys.
    keys: Option<pair_keys::Keys>,
    /// UIDs of the pods with unpublished changes to their addresses or migration step. The flag is
    /// `true` if the pod has a new address.
    changed: Vec<(String, bool)>,
    /// Join requests from pods that the operator has not yet seen in the API server, keyed by
    /// stream ID and pod UID.
    joins: BTreeMap<(u64, String), JoinRequest>,
    /// New pods whose addresses are not yet acknowledged by all members, keyed by pod UID.
    pending_address_acks: BTreeMap<String, PendingAddressAck>,
    /// Each pod's latest status report and its arrival time, keyed by stream ID and then by pod
    /// UID.
    reports: HashMap<u64, HashMap<String, (TrafficReport, Instant)>>,
    /// UIDs of the pods that have reported a change in their unencrypted flows.
    new_flows: BTreeSet<String>,
    /// The stream of each pod whose report may name a peer, so that nothing reads all reports.
    with_path_problems: BTreeMap<String, u64>,
    admits_from: Instant,
    last_sent: Instant,
    next_refresh: Instant,
    outputs: Vec<(u64, EncodedMessage)>,
}

#[derive(Debug, Default)]
struct MemberPodEntry {
    namespace: String,
    name: String,
    /// The hash of the UID, which each update would otherwise compute for every pod.
    owner: u64,
    node: String,
    is_host: bool,
    is_terminating: bool,
    is_withdrawn: bool,
    is_released: bool,
    has_probed: bool,
    /// Time at which the pod's opt-out was published.
    leaving_since: Option<Instant>,
    started_at: i64,
    step: MigrationStep,
    /// Sequence number of the first membership update that contained the current value of `step`.
    step_since: u64,
    /// The pod's addresses, merged from the API server and the node agent.
    addresses: Vec<IpAddr>,
    /// The pod addresses that the node agent reported.
    agent_addresses: Vec<IpAddr>,
    /// Time at which the pod last got a new address.
    claimed_at: Option<Instant>,
    /// Empty for a pod.
    networks: Vec<IpNet>,
    public_key: Option<PublicKey>,
    /// Outlasts a join without a key.
    last_key: Option<PublicKey>,
    /// Sequence number of the membership update that first announced the pod's addresses.
    addresses_since: u64,
    /// ID of the stream to this pod's sidecar or node agent, if connected.
    stream: Option<u64>,
    /// Sequence number of the last membership update that the pod acknowledged on an earlier
    /// connection.
    applied: u64,
    /// The contact on the pod's last stream. It is the time of the join while the pod has a stream,
    /// and the time at which the pod was first listed if it never had one.
    contact: Option<Contact>,
}

#[derive(Debug)]
struct PendingAddressAck {
    /// Time of the next check for missing acknowledgements. If the new pod is still waiting at that
    /// time, it may start without them.
    due: Instant,
    /// Addresses of the members that have not acknowledged the new pod. The operator sends this
    /// list to the pod and keeps the last version here. `None` until the pod is allowed to start.
    behind: Option<Vec<IpAddr>>,
}

impl MembershipTopic {
    /// Creates the publish/subscribe topic for a group. `group` has the form `NAMESPACE/NAME`.
    /// `elected` is the time at which this operator replica won the leader election.
    pub fn new(group: String, elected: Instant, now: Instant) -> Self {
        Self {
            group,
            publisher: Publisher::default(),
            streams: BTreeMap::new(),
            contacts: HashMap::new(),
            pods: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            former_members: FormerMembers::new(elected + POD_START_DELAY_AFTER_ELECTION),
            peer_lists: PeerListState::default(),
            encrypting_namespaces: BTreeSet::new(),
            tenants: tenants::Tenants::default(),
            links: FeedLinks::default(),
            keys: None,
            changed: Vec::new(),
            joins: BTreeMap::new(),
            pending_address_acks: BTreeMap::new(),
            reports: HashMap::new(),
            new_flows: BTreeSet::new(),
            with_path_problems: BTreeMap::new(),
            admits_from: elected + POD_START_DELAY_AFTER_ELECTION,
            last_sent: now,
            next_refresh: now,
            outputs: Vec::new(),
        }
    }

    /// Registers a subscriber under the stream ID `id`. A sidecar can have only one stream, so any
    /// earlier stream of the same sidecar is removed.
    pub fn subscribe(&mut self, id: u64, subscriber: Subscriber) {
        if matches!(subscriber, Subscriber::Sidecar { .. }) {
            self.remove_streams(|_, other| *other == subscriber);
        }
        if let Some(snapshot) = self.publisher.subscribe(id) {
            self.outputs.push((id, snapshot));
            if !self.peer_lists.is_empty() {
                let lists = self.peer_lists.select(&mut self.publisher, id, &subscriber);
                self.outputs.extend(lists.into_iter().map(|line| (id, line)));
            }
        }
        self.streams.insert(id, subscriber);
    }

    pub fn unsubscribe(&mut self, id: u64) {
        self.remove_streams(|other, _| other == id);
    }

    /// Returns whether stream `id` is still subscribed. The caller must close unsubscribed streams.
    pub fn has_stream(&self, id: u64) -> bool {
        self.streams.contains_key(&id)
    }

    pub fn subscriber(&self, id: u64) -> Option<&Subscriber> {
        self.streams.get(&id)
    }

    fn remove_streams(&mut self, matches: impl Fn(u64, &Subscriber) -> bool) {
        for (id, _) in self.streams.extract_if(.., |id, it| matches(*id, it)) {
            for entry in self.pods.values_mut().filter(|it| it.stream == Some(id)) {
                entry.detach_stream(&self.publisher, &self.contacts);
            }
            self.contacts.remove(&id);
            self.joins.retain(|(stream, _), _| *stream != id);
            self.reports.remove(&id);
            self.publisher.unsubscribe(id);
        }
    }

    /// Handles a subscriber's request. Returns whether the caller must call [`Self::publish`].
    pub fn handle_request(&mut self, id: u64, request: Request, now: Instant) -> bool {
        match (request, self.streams.get(&id)) {
            (Request::Ack, Some(_)) => {
                self.publisher.ack(id);
                let contact = self.contacts.entry(id).or_insert(Contact::new(now));
                contact.record_ack(now);
            }
            (Request::Join(join), Some(Subscriber::Sidecar { uid, .. })) => {
                let join = JoinRequest { addresses: Vec::new(), ..join };
                self.joins.insert((id, uid.clone()), join);
                return true;
            }
            (Request::Join(join), Some(Subscriber::Agent { .. }))
                if self.joins.len() < MAX_PENDING_JOINS_PER_STREAM * self.streams.len() =>
            {
                self.joins.insert((id, join.pod.clone()), join);
                return true;
            }
            (Request::Leave(uid), _) => {
                if let Some(entry) = self.pods.get_mut(&uid).filter(|it| it.stream == Some(id)) {
                    entry.detach_stream(&self.publisher, &self.contacts);
                }
                self.reports.get_mut(&id).and_then(|it| it.remove(&uid));
                self.joins.remove(&(id, uid));
            }
            (Request::Report(report), Some(Subscriber::Sidecar { uid, .. })) => {
                self.handle_report(id, uid.clone(), report, now)
            }
            (Request::Report(report), _) => self.handle_report(id, report.pod.clone(), report, now),
            (Request::Ack | Request::Join(_) | Request::Watch(_) | Request::Traffic(_), _) => {}
        }
        false
    }

    /// Returns whether members may still be following an earlier leader.
    pub fn is_new(&self, now: Instant) -> bool {
        now < self.admits_from + 2 * crds::feed::IDLE_TIMEOUT
    }

    /// Takes effect with the next [`Self::publish`].
    pub fn set_links(&mut self, links: FeedLinks) {
        self.links = links;
    }

    /// Publishes cluster state changes to all subscribers. `participants` holds the namespaces that
    /// use the group.
    pub fn publish(
        &mut self,
        cluster: &ClusterState,
        participants: &BTreeSet<String>,
        now: Instant,
    ) {
        let removed = self.update_member_pods(cluster, now);
        self.remove_streams(|_, subscriber| {
            matches!(subscriber, Subscriber::Sidecar { uid, namespace } if removed.contains(uid) || !participants.contains(namespace))
        });

        let members = self.namespaces.values().flat_map(|it| &it.addresses).copied();
        let mut items = FeedState {
            members: members.collect(),
            hosts: self.list_host_networks(),
            links: self.links.states.clone(),
            ..FeedState::default()
        };
        self.add_keys(&mut items);
        self.add_tenant_rules(&mut items, cluster, participants, now);
        self.former_members.fill(&mut items, cluster.address_owners(), cluster.elected_at, now);
        let published = self.publisher.published_state();
        let mut ports = cluster.add_services(
            &mut items,
            published,
            participants,
            &self.tenants.locked,
            &self.links.endpoints,
        );
        let host_ports = self.namespaces.values().flat_map(|it| &it.host_ports);
        ports.extend(host_ports.map(|(key, port)| (key.as_str(), Cow::Borrowed(port))));
        if self.namespaces.values().any(|it| it.has_migrating_pods) {
            items.steps = self.migration_steps_by_address();
        }
        match self.publisher.published_state() {
            None => {
                let line = self.publisher.publish_snapshot(FeedState {
                    serves_configuration: true,
                    sums_traffic: true,
                    ..Update::diff_with_ports(&FeedState::default(), &items, ports).add
                });
                self.broadcast(Some(line), now);
                self.publish_peer_lists(true);
            }
            Some(old) => {
                let update = Update::diff_with_ports(old, &items, ports);
                // A member that acknowledges a new pod then also has the pod's permissions.
                self.publish_peer_lists(false);
                if !update.is_empty() {
                    let line = self.publisher.publish_update(update);
                    self.broadcast(line, now);
                }
            }
        }
        for (uid, has_new_address) in self.changed.drain(..) {
            if let Some(entry) = self.pods.get_mut(&uid) {
                entry.step_since = self.publisher.last_sequence();
                if has_new_address {
                    entry.addresses_since = entry.step_since;
                }
            }
        }
    }

    fn publish_peer_lists(&mut self, is_first: bool) {
        let streams = self.streams.iter();
        self.outputs.extend(self.peer_lists.publish(&mut self.publisher, streams, is_first));
    }

    /// Returns, once, each namespace whose NetworkPolicies have begun to select too many peers.
    pub fn take_namespaces_over_budget(&mut self) -> Vec<String> {
        std::mem::take(&mut self.peer_lists.unreported)
    }

    /// Returns when [`Self::publish`] must be called even if the cluster is unchanged.
    pub fn next_publish(&self) -> Option<Instant> {
        self.former_members.next_change()
    }

    /// Returns whether a pod that has opted out may lose its member. Its peers must first have seen
    /// it at `InboundOnly`, or they would keep encrypting their open flows to it.
    pub fn has_released(&self, uid: &str, now: Instant) -> bool {
        let Some(entry) = self.pods.get(uid) else {
            return self.publisher.published_state().is_some();
        };
        let has_applied = |id| self.publisher.last_acked_sequence(id) >= entry.step_since;
        entry.leaving_since.is_some_and(|since| {
            now >= since + ADDRESS_ACK_TIMEOUT || self.publisher.subscribers().all(has_applied)
        })
    }

    fn broadcast(&mut self, line: Option<EncodedMessage>, now: Instant) {
        if let Some(line) = line {
            self.outputs.extend(self.streams.keys().map(|id| (*id, line.clone())));
            self.last_sent = now;
        }
    }

    /// Lets new pods start once the other members have acknowledged their addresses, or after a
    /// timeout. Also queues a heartbeat if one is due.
    ///
    /// Returns all queued messages as `(stream ID, message)`.
    pub fn poll(&mut self, now: Instant) -> Vec<(u64, EncodedMessage)> {
        if now >= self.last_sent + HEARTBEAT_INTERVAL {
            let line = self.publisher.publish_update(Update::default());
            self.broadcast(line, now);
        }
        let pods = &self.pods;
        let publisher = &self.publisher;
        // A new pod may start once every connected member has acknowledged the update with the
        // pod's addresses. Find the sequence number that the slowest of these members has reached.
        let slowest = publisher.subscribers().map(|id| publisher.last_acked_sequence(id)).min();
        let lagging = LazyCell::new(|| {
            let is_offline = |entry: &MemberPodEntry| {
                entry.is_host
                    && entry
                        .last_contact(&self.contacts)
                        .is_some_and(|it| now > it.last + OFFLINE_TIMEOUT)
            };
            let all = pods
                .iter()
                .filter(|(_, it)| !is_offline(it))
                .map(|(uid, it)| (it.last_applied_sequence(publisher), uid, &it.addresses));
            all.filter(|(applied, ..)| *applied < publisher.last_sequence()).collect::<Vec<_>>()
        });
        // Finding the members that have not acknowledged a new pod requires a scan of all members.
        // All new pods share one timer, so that one scan per interval serves them all.
        if self.next_refresh <= now {
            self.next_refresh = now + LAGGING_MEMBERS_REFRESH_INTERVAL;
        }
        self.pending_address_acks.retain(|uid, barrier| {
            if now < self.admits_from {
                barrier.due = self.admits_from;
                return true;
            }
            if now < barrier.due && barrier.behind.is_some() {
                return true;
            }
            let Some((new, stream)) = pods.get(uid).and_then(|it| Some((it, it.stream?))) else {
                return false;
            };
            let is_awaited = slowest.is_some_and(|it| it < new.addresses_since);
            let is_refused = self.keys.as_ref().is_some_and(|it| it.is_refused(uid));
            if new.addresses.is_empty() || is_refused || (now < barrier.due && is_awaited) {
                return true;
            }
            let others = lagging
                .iter()
                .filter(|(applied, other, _)| *applied < new.addresses_since && *other != uid);
            let mut behind: Vec<IpAddr> =
                others.flat_map(|(.., addresses)| *addresses).copied().collect();
            behind.sort_unstable();
            if barrier.behind.as_ref() != Some(&behind) {
                let pod = uid.clone();
                let behind = behind.clone();
                self.outputs.push((stream, encode(&Response::Admitted { pod, behind })));
            }
            barrier.due = self.next_refresh;
            !barrier.behind.insert(behind).is_empty()
        });
        std::mem::take(&mut self.outputs)
    }

    /// Returns the deadline for the next call to [`Self::poll`].
    pub fn next_timeout(&self, now: Instant) -> Instant {
        let barriers = self.pending_address_acks.values().map(|it| it.due).filter(|due| *due > now);
        barriers.fold(self.last_sent + HEARTBEAT_INTERVAL, Instant::min)
    }
}

impl MemberPodEntry {
    /// Returns the sequence number of the last membership update that the pod's sidecar or node
    /// agent acknowledged.
    fn last_applied_sequence(&self, publisher: &Publisher) -> u64 {
        let current = self.stream.map(|id| publisher.last_acked_sequence(id));
        self.applied.max(current.unwrap_or(0))
    }

    fn last_contact(&self, contacts: &HashMap<u64, Contact>) -> Option<Contact> {
        let own = self.contact?;
        let stream = self.stream.and_then(|id| contacts.get(&id));
        Some(stream.map_or(own, |it| it.since(own.last)))
    }

    fn detach_stream(&mut self, publisher: &Publisher, contacts: &HashMap<u64, Contact>) {
        self.contact = self.last_contact(contacts);
        (self.applied, self.stream) = (self.last_applied_sequence(publisher), None);
    }
}
