//! Connects the streams of subscribers to the feeds. Only the leader serves them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crds::feed::Request;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Api;
use kube::api::ListParams;
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::feed::Subscriber;
use operator_core::pods::network_policies::{MAX_RESOLVED_COMBINATIONS, is_getvpn_policy};
use operator_core::pods::services::describe_budget;
use runtime::{json_lines, lock};
use tokio::sync::mpsc;

use crate::cache::shared_index::now;
use crate::catch_up::CaughtUp;
use crate::context::Context;
use crate::messages::BUDGET_EXCEEDED;
use crate::pair_keys;

/// Interval for listing ServiceCIDRs. They rarely change, so they are polled instead of watched.
const SERVICE_CIDR_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Capacity of the queue that receives messages from all subscribers. A subscriber is disconnected
/// if it sends while the queue is full.
const EVENT_QUEUE_CAPACITY: usize = 1 << 16;

pub(crate) enum StreamEvent {
    Subscribe {
        group: String,
        subscriber: Subscriber,
        has_fast_heartbeats: bool,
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
    pub async fn serve(self, context: Context, caught_up: CaughtUp) {
        caught_up.await;
        let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        *lock(&context.feeds) = Some(Feeds::new(now()));
        lock(&context.traffic).ledgers.leading_since = now().seconds();
        lock(&self.0).events = Some(sender);
        let mut server = FeedServer { context: context.clone(), senders: BTreeMap::new() };
        // Members would send plaintext to a new Service that a first snapshot lacks.
        refresh_service_cidrs(&context).await;
        let refresh = async {
            loop {
                tokio::time::sleep(SERVICE_CIDR_POLL_INTERVAL).await;
                refresh_service_cidrs(&context).await;
            }
        };
        tokio::join!(server.run(events), refresh);
    }

    /// Returns whether this replica streams updates to members. Only the leader does.
    pub(crate) fn is_serving(&self) -> bool {
        lock(&self.0).events.as_ref().is_some_and(|it| !it.is_closed())
    }

    /// Returns the ID and the event queue for a new stream, or `None` if this replica is not the
    /// leader.
    pub(crate) fn open_stream(&self) -> Option<(u64, mpsc::Sender<(u64, StreamEvent)>)> {
        let mut shared = lock(&self.0);
        shared.last_id += 1;
        Some((shared.last_id, shared.events.clone().filter(|it| !it.is_closed())?))
    }
}

struct FeedServer {
    context: Context,
    senders: BTreeMap<u64, json_lines::Sender>,
}

impl Drop for FeedServer {
    fn drop(&mut self) {
        *lock(&self.context.feeds) = None;
        self.context.cache.index.update(|index| index.handle_feed_closed());
    }
}

impl FeedServer {
    async fn run(&mut self, mut events: mpsc::Receiver<(u64, StreamEvent)>) {
        let mut changes = self.context.cache.index.subscribe();
        let mut received = Vec::new();
        while let Some((outputs, deadline)) = self.poll(&mut received) {
            for output in outputs {
                received.extend(self.handle_output(output).map(|id| (id, StreamEvent::Closed)));
            }
            if received.is_empty() {
                tokio::select! {
                    _ = events.recv_many(&mut received, EVENT_QUEUE_CAPACITY) => {}
                    _ = changes.changed() => {}
                    () = tokio::time::sleep_until(deadline.into()) => {}
                }
            }
        }
    }

    fn poll(&mut self, received: &mut Vec<(u64, StreamEvent)>) -> Option<(Vec<Output>, Instant)> {
        let index = self.context.cache.index.lock();
        let mut feeds = lock(&self.context.feeds);
        let feeds = feeds.as_mut()?;
        let now = now();
        for (id, event) in received.drain(..) {
            match event {
                StreamEvent::Subscribe { group, subscriber, has_fast_heartbeats, sender } => {
                    feeds.subscribe(id, group, subscriber, has_fast_heartbeats, now.instant);
                    self.senders.insert(id, sender);
                }
                StreamEvent::Request(request) => feeds.handle_request(id, request, now.instant),
                StreamEvent::Closed => {
                    feeds.unsubscribe(id);
                    self.senders.remove(&id);
                }
            }
        }
        Some((feeds.poll(&index, now), feeds.next_timeout(now.instant)))
    }

    /// Returns the ID of a stream whose queue is full. Its subscriber gets a snapshot when it
    /// reconnects.
    fn handle_output(&mut self, output: Output) -> Option<u64> {
        let context = &self.context;
        let index = &context.cache.index;
        match output {
            Output::Send(id, line) => {
                // No later message may follow a lost one.
                return self
                    .senders
                    .get(&id)?
                    .try_send(line)
                    .err()
                    .and_then(|_| self.senders.remove(&id))
                    .map(|_| id);
            }
            Output::Close(id) => _ = self.senders.remove(&id),
            Output::FlowsChanged(uid) => index.update(|index| index.record_activity(&uid)),
            Output::Counted(counted) => {
                let uid = index
                    .read(|view| lock(&context.traffic).record(view, &context.metrics, &counted))?;
                index.update(|index| index.record_activity(&uid));
            }
            Output::KeyWarning(member, warning) => {
                pair_keys::report_key_warning(context, member, warning)
            }
            Output::OverBudget { namespace, service } => {
                let service =
                    index.read(|view| Some(view.service(&namespace, &service)?.0.clone()))?;
                let events = context.events.clone();
                tokio::spawn(async move {
                    events
                        .log_and_publish(&service, &BUDGET_EXCEEDED, "Publish", &describe_budget())
                        .await;
                });
            }
            Output::TooManyPeers(namespace) => {
                let policy = index.read(|view| {
                    let mut policies = view.network_policies(&namespace).into_iter();
                    policies.find(|policy| !is_getvpn_policy(policy)).cloned()
                })?;
                let note = format!(
                    "the NetworkPolicies of namespace `{namespace}` select more than {MAX_RESOLVED_COMBINATIONS} peers altogether; the rules that select most allow no encrypted connection until there are fewer, or they use equal selectors"
                );
                let events = context.events.clone();
                tokio::spawn(async move {
                    events.log_and_publish(&policy, &BUDGET_EXCEEDED, "Publish", &note).await;
                });
            }
        }
        None
    }
}

async fn refresh_service_cidrs(context: &Context) {
    // A member drops a packet if its destination is in a Service CIDR but is not a known
    // Service. With `watchNamespaces`, the operator cannot see all Services. Do not send the
    // CIDRs in that case, or members would drop traffic to the unseen Services.
    if !context.arguments.watch_namespaces.is_empty() {
        return;
    }
    let api = Api::<ServiceCIDR>::all(context.client.clone());
    let all = ListParams::default();
    match tokio::time::timeout(Duration::from_secs(1), api.list(&all)).await {
        Ok(Ok(list)) => {
            let networks = list.into_iter().filter_map(|it| it.spec?.cidrs).flatten();
            let networks = networks.filter_map(|it| it.parse().ok()).collect();
            context.cache.index.update(|index| index.set_service_networks(networks));
        }
        // Ignore a 404. The ServiceCIDR API requires Kubernetes 1.33 or later.
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot list the ServiceCIDRs; retrying"),
        Err(_) => tracing::warn!("listing the ServiceCIDRs timed out; retrying"),
    }
}
