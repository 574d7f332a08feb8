//! The feed of one group: its roster, its subscribers, and the barrier for new pods.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{HEARTBEAT_INTERVAL, Join, Line, Publisher, Request, Response, Update, encode};

use super::Cluster;

/// How long a new pod waits for the acknowledgements of the others. After that it tells them about itself with hellos.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// A new leader admits no pod for this long, so that node agents can connect and name the addresses that only they know yet.
const LEADER_DELAY: Duration = Duration::from_secs(3);

/// How often the list of members that are behind is computed again, once a pod has been admitted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// A node agent may have this many joins waiting for their pods.
const MAX_JOINS: usize = 4096;

/// The authenticated peer of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subscriber {
    Sidecar { uid: String, namespace: String },
    Agent { node: String },
}

/// The feed of one group.
#[derive(Debug)]
pub struct Topic {
    group: String,
    publisher: Publisher,
    streams: BTreeMap<u64, Subscriber>,
    /// The pods on the roster, by UID.
    pods: HashMap<String, Entry>,
    /// Joins whose pod has not been found yet, by stream and UID.
    joins: BTreeMap<(u64, String), Join>,
    /// The pods that not all members are known to know, by UID.
    barriers: BTreeMap<String, Barrier>,
    admits_from: Instant,
    last_sent: Instant,
    outputs: Vec<(u64, Line)>,
}

#[derive(Debug, Default)]
struct Entry {
    /// The addresses from the API server and from the node agent.
    addresses: Vec<IpAddr>,
    /// The addresses from the node agent.
    claimed: Vec<IpAddr>,
    /// The number of the first message that has the addresses.
    since: u64,
    /// The stream that its member follows.
    stream: Option<u64>,
    /// The last message that its member applied on an earlier stream.
    applied: u64,
    /// Whether the current call of [`Topic::publish`] has found the pod.
    is_found: bool,
}

#[derive(Debug)]
struct Barrier {
    /// When the pod is admitted at the latest, and afterwards when its list is refreshed.
    due: Instant,
    /// The list that it was sent last.
    behind: Option<Vec<IpAddr>>,
}

impl Topic {
    /// `group` is `NAMESPACE/NAME`. `elected` is when this replica became the leader.
    pub fn new(group: String, elected: Instant, now: Instant) -> Self {
        Self {
            group,
            publisher: Publisher::default(),
            streams: BTreeMap::new(),
            pods: HashMap::new(),
            joins: BTreeMap::new(),
            barriers: BTreeMap::new(),
            admits_from: elected + LEADER_DELAY,
            last_sent: now,
            outputs: Vec::new(),
        }
    }

    /// Adds a stream. A sidecar has only one, so its older stream is removed.
    pub fn subscribe(&mut self, id: u64, subscriber: Subscriber) {
        if matches!(subscriber, Subscriber::Sidecar { .. }) {
            self.remove_streams(|_, other| *other == subscriber);
        }
        self.streams.insert(id, subscriber);
        self.outputs
            .extend(self.publisher.subscribe(id).map(|line| (id, line)));
    }

    pub fn unsubscribe(&mut self, id: u64) {
        self.remove_streams(|other, _| other == id);
    }

    /// Returns whether the stream is still subscribed. The caller closes it otherwise.
    pub fn has_stream(&self, id: u64) -> bool {
        self.streams.contains_key(&id)
    }

    fn remove_streams(&mut self, matches: impl Fn(u64, &Subscriber) -> bool) {
        for (id, _) in self.streams.extract_if(.., |id, it| matches(*id, it)) {
            for entry in self.pods.values_mut().filter(|it| it.stream == Some(id)) {
                entry.leave(&self.publisher);
            }
            self.joins.retain(|(stream, _), _| *stream != id);
            self.publisher.unsubscribe(id);
        }
    }

    /// Handles a message. Returns whether it needs a call of [`Self::publish`].
    pub fn handle_request(&mut self, id: u64, request: Request) -> bool {
        match (request, self.streams.get(&id)) {
            (Request::Ack, _) => self.publisher.ack(id),
            (Request::Join(join), Some(Subscriber::Sidecar { uid, .. })) => {
                let join = Join {
                    addresses: Vec::new(),
                    ..join
                };
                self.joins.insert((id, uid.clone()), join);
                return true;
            }
            (Request::Join(join), Some(Subscriber::Agent { .. }))
                if self.joins.len() < MAX_JOINS * self.streams.len() =>
            {
                self.joins.insert((id, join.pod.clone()), join);
                return true;
            }
            (Request::Leave(uid), _) => {
                if let Some(entry) = self.pods.get_mut(&uid).filter(|it| it.stream == Some(id)) {
                    entry.leave(&self.publisher);
                }
                self.joins.remove(&(id, uid));
            }
            (Request::Join(_), _) => {}
        }
        false
    }

    /// Sends what has changed in `cluster`. `participants` are the namespaces that take part in the group.
    pub fn publish(&mut self, cluster: &Cluster, participants: &BTreeSet<String>, now: Instant) {
        let mut joins: HashMap<String, Vec<(u64, Join)>> = HashMap::new();
        for ((id, uid), join) in std::mem::take(&mut self.joins) {
            joins.entry(uid).or_default().push((id, join));
        }
        let (mut changed, mut host_ports) = (Vec::new(), Vec::new());
        for pod in cluster.namespaces.values().flat_map(|it| &it.pods) {
            // A pod whose GroupMembers were deleted keeps its keys and its rules.
            let stays = pod.groups.is_empty() && self.pods.contains_key(&pod.uid);
            if !pod.groups.contains(&self.group) && !stays {
                continue;
            }
            let entry = self.pods.entry(pod.uid.clone()).or_default();
            for (id, join) in joins.remove(&pod.uid).unwrap_or_default() {
                if matches!(self.streams.get(&id), Some(Subscriber::Agent { node }) if *node != pod.node)
                {
                    continue;
                }
                entry.leave(&self.publisher);
                (entry.stream, entry.claimed) = (Some(id), join.addresses);
                if !join.confirmed {
                    let due = now + BARRIER_TIMEOUT;
                    self.barriers
                        .insert(pod.uid.clone(), Barrier { due, behind: None });
                }
            }
            let claimed = entry
                .claimed
                .iter()
                .filter(|it| !pod.addresses.contains(it));
            let addresses: Vec<IpAddr> = pod.addresses.iter().chain(claimed).copied().collect();
            if addresses.iter().any(|it| !entry.addresses.contains(it)) {
                changed.push(&pod.uid);
            }
            (entry.addresses, entry.is_found) = (addresses, true);
            host_ports.extend(pod.host_ports.iter().cloned());
        }
        for (uid, waiting) in joins {
            self.joins.extend(
                waiting
                    .into_iter()
                    .map(|(id, join)| ((id, uid.clone()), join)),
            );
        }
        let gone = self
            .pods
            .extract_if(|_, it| !std::mem::take(&mut it.is_found));
        let gone: BTreeSet<String> = gone.map(|(uid, _)| uid).collect();
        self.remove_streams(|_, subscriber| {
            matches!(subscriber, Subscriber::Sidecar { uid, namespace } if gone.contains(uid) || !participants.contains(namespace))
        });

        let members = self.pods.values().flat_map(|it| &it.addresses).copied();
        let mut items = cluster.items(members.collect(), participants);
        items.ports.extend(host_ports);
        let line = match self
            .publisher
            .items()
            .map(|old| Update::between(old, &items))
        {
            None => Some(self.publisher.reset(items)),
            Some(update) if update.is_empty() => None,
            Some(update) => self.publisher.update(update),
        };
        self.broadcast(line, now);
        for uid in changed {
            if let Some(entry) = self.pods.get_mut(uid) {
                entry.since = self.publisher.sequence();
            }
        }
    }

    fn broadcast(&mut self, line: Option<Line>, now: Instant) {
        if let Some(line) = line {
            self.outputs
                .extend(self.streams.keys().map(|id| (*id, line.clone())));
            self.last_sent = now;
        }
    }

    /// Admits pods and sends heartbeats. Returns all messages to send, each with its stream.
    pub fn poll(&mut self, now: Instant) -> Vec<(u64, Line)> {
        if now >= self.last_sent + HEARTBEAT_INTERVAL {
            let line = self.publisher.update(Update::default());
            self.broadcast(line, now);
        }
        let (pods, publisher) = (&self.pods, &self.publisher);
        self.barriers.retain(|uid, barrier| {
            if now < self.admits_from {
                barrier.due = self.admits_from;
                return true;
            }
            let Some((new, stream)) = pods.get(uid).and_then(|it| Some((it, it.stream?))) else {
                return false;
            };
            // Only members that are connected can acknowledge, so the pod does not wait for the others.
            let is_awaited = || {
                publisher
                    .subscribers()
                    .any(|id| publisher.applied(id) < new.since)
            };
            if new.addresses.is_empty()
                || (now < barrier.due && (barrier.behind.is_some() || is_awaited()))
            {
                return true;
            }
            let others = pods
                .iter()
                .filter(|(other, it)| *other != uid && it.applied(publisher) < new.since);
            let mut behind: Vec<IpAddr> =
                others.flat_map(|(_, it)| &it.addresses).copied().collect();
            behind.sort_unstable();
            if barrier.behind.as_ref() != Some(&behind) {
                let (pod, behind) = (uid.clone(), behind.clone());
                self.outputs
                    .push((stream, encode(&Response::Admitted { pod, behind })));
            }
            barrier.due = now + REFRESH_INTERVAL;
            !barrier.behind.insert(behind).is_empty()
        });
        std::mem::take(&mut self.outputs)
    }

    /// Returns when [`Self::poll`] is due.
    pub fn next_timeout(&self, now: Instant) -> Instant {
        let barriers = self
            .barriers
            .values()
            .map(|it| it.due)
            .filter(|due| *due > now);
        barriers.fold(self.last_sent + HEARTBEAT_INTERVAL, Instant::min)
    }
}

impl Entry {
    /// Returns the last message that the pod's member is known to have applied.
    fn applied(&self, publisher: &Publisher) -> u64 {
        let current = self.stream.map(|id| publisher.applied(id));
        self.applied.max(current.unwrap_or(0))
    }

    fn leave(&mut self, publisher: &Publisher) {
        (self.applied, self.stream) = (self.applied(publisher), None);
    }
}
