//! Subscribes to each group's feed. A feed is a stream of updates from the operator about member
//! addresses and Services.
//!
//! A sidecar connects directly to the operator. In node mode, the member connects to the node
//! agent.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::enrolment::{RejectionBody, WatchRequest, WatchResponse};
use crds::feed::{
    ConfigurationWatch, IDLE_TIMEOUT, JoinRequest, MAX_RESPONSE_BYTES, Request, Response,
    SubscriptionSettings, Update, encode,
};
use gm_feed::MemberFeed;
use runtime::{json_lines, lock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::operator::{OperatorClient, OperatorError, read_next_hops};
use super::{NodeModePod, PodEnvironment};
use crate::agent_channel::{self, Call};
use crate::feed::{Feed, Journal};
use crate::run_blocking;

/// Space for the journals of all groups in a sidecar's state directory, which holds 8 MiB.
const MAX_JOURNAL_BYTES: u64 = 6 << 20;

/// Number of messages that may wait for the journal. The stream is then opened again.
const MAX_QUEUED_RESPONSES: usize = 2048;
/// Delay before the first reconnection attempt.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Calls `connect` in a loop with exponential backoff. Logs an error only if it differs from the
/// previous error.
pub async fn reconnect_forever<F: Future<Output = io::Result<()>>>(
    group: &str,
    mut connect: impl FnMut() -> F,
) {
    let mut backoff = MIN_BACKOFF;
    let mut logged = String::new();
    loop {
        let started = runtime::clock::now();
        let problem = connect().await.err().map(|it| it.to_string()).unwrap_or_default();
        if runtime::clock::now() > started + IDLE_TIMEOUT {
            (backoff, logged) = (MIN_BACKOFF, String::new());
        }
        if problem != logged {
            tracing::warn!(
                group,
                problem,
                "cannot receive updates from the operator; keeping the current state and retrying"
            );
            logged = problem;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// The active subscriptions to the operator's updates, one per group. They are cancelled on drop.
pub(super) struct Subscriptions {
    feed: Feed,
    on_node: Option<NodeModePod>,
    state_dir: PathBuf,
    running: BTreeMap<(u32, String), AbortHandle>,
    tasks: JoinSet<()>,
    watches: Arc<Mutex<Watches>>,
}

/// What the subscriptions share to carry the request for a new configuration.
#[derive(Default)]
struct Watches {
    /// The send queue of each group's latest stream.
    streams: BTreeMap<u32, json_lines::Sender>,
    response: Option<oneshot::Sender<Result<Box<WatchResponse>, RejectionBody>>>,
}

impl Subscriptions {
    pub(super) fn new(feed: Feed, pod_env: &PodEnvironment) -> Self {
        Self {
            feed,
            on_node: pod_env.on_node.clone(),
            state_dir: pod_env.state_dir.clone(),
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            watches: Arc::default(),
        }
    }

    /// Starts and cancels subscriptions to match `settings`.
    pub(super) fn apply_settings(
        &mut self,
        settings: Option<&SubscriptionSettings>,
        operator: &OperatorClient,
    ) {
        self.feed.set_settings(settings.cloned());
        let mut old = std::mem::take(&mut self.running);
        let groups = settings.map_or(&[][..], |it| &it.groups);
        for group in groups {
            let key = (group.group_id, group.name.clone());
            let task = old.remove(&key).unwrap_or_else(|| {
                // In node mode, the agent saves the feed once for all its members.
                let journal = self.on_node.is_none().then(|| {
                    let max_bytes = MAX_JOURNAL_BYTES / groups.len() as u64;
                    Journal::new(&self.state_dir, &group.name, max_bytes)
                });
                if self.feed.read(|feed| feed.group_state(group.group_id).is_none())
                    && let Some(saved) = journal.as_ref().and_then(Journal::load)
                {
                    self.feed.handle_response(group.group_id, Response::Snapshot(saved));
                }
                let subscription = Subscription {
                    journal: journal.map(|journal| Arc::new(tokio::sync::Mutex::new(journal))),
                    watches: Arc::clone(&self.watches),
                    group: group.clone(),
                    feed: self.feed.clone(),
                    operator: operator.clone(),
                    on_node: self.on_node.clone(),
                };
                self.tasks.spawn(async move {
                    reconnect_forever(&subscription.group.name, || subscription.run()).await;
                })
            });
            self.running.insert(key, task);
        }
        old.values().for_each(AbortHandle::abort);
        while self.tasks.try_join_next().is_some() {}
    }

    /// Replaces all streams. The feed stays current meanwhile.
    pub(super) fn restart(&mut self, operator: &OperatorClient) {
        std::mem::take(&mut self.running).values().for_each(AbortHandle::abort);
        let settings = self.feed.read(|feed| feed.settings().cloned());
        self.apply_settings(settings.as_ref(), operator);
    }

    /// Sends `request` on the feed of the pod's first group. Returns `None` if no new configuration
    /// arrives within `wait`.
    pub(super) async fn watch(
        &self,
        request: &WatchRequest,
        wait: Duration,
    ) -> Result<Option<WatchResponse>, OperatorError> {
        let on_node = self.on_node.as_ref();
        let line = encode(&Request::Watch(Box::new(ConfigurationWatch {
            pod: on_node.map(|it| it.pod.clone()).unwrap_or_default(),
            addresses: on_node.map(|pod| pod.addresses.clone()).unwrap_or_default(),
            next_hops: read_next_hops().await,
            revision: request.revision.clone(),
            report: request.report.clone().within_limits(),
            supports_pair_keys: true,
            supports_links: true,
            supports_peer_lists: true,
        })));
        let (sender, response) = oneshot::channel();
        {
            let mut watches = lock(&self.watches);
            watches.response = Some(sender);
            let stream = self.feed.read(MemberFeed::first_group_id);
            let stream = stream.and_then(|it| watches.streams.get(&it));
            if stream.is_none_or(|it| it.try_send(line).is_err()) {
                return Err(OperatorError::Unreachable("the feed is closed".to_owned()));
            }
        }
        match tokio::time::timeout(wait, response).await {
            Ok(Ok(Ok(configured))) => Ok(Some(*configured)),
            Ok(Ok(Err(RejectionBody { reason, message }))) => {
                Err(OperatorError::Rejected { reason, message })
            }
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }
}

struct Subscription {
    group: crds::feed::SubscribedGroup,
    feed: Feed,
    operator: OperatorClient,
    on_node: Option<NodeModePod>,
    journal: Option<Arc<tokio::sync::Mutex<Journal>>>,
    watches: Arc<Mutex<Watches>>,
}

impl Subscription {
    async fn run(&self) -> io::Result<()> {
        let result = self.connect().await;
        let lost = Response::Update(Update::stale());
        self.feed.handle_response(self.group.group_id, lost);
        result
    }

    /// Returns whether the message must be acknowledged.
    async fn handle_response(&self, response: Response) -> bool {
        if let Response::Configured { result, .. } = response {
            if let Some(sender) = lock(&self.watches).response.take() {
                let _ = sender.send(result);
            }
            return false;
        }
        let group_id = self.group.group_id;
        let mut response = self.feed.read(|feed| {
            let known = feed.group_state(group_id);
            response.with_known_keys(known).with_known_peer_lists(known)
        });
        let is_heartbeat = matches!(&response, Response::Update(update) if update.is_empty());
        if let Some(journal) = self.journal.clone().filter(|_| !is_heartbeat) {
            let mut journal = journal.lock_owned().await;
            let feed = self.feed.clone();
            let save = move || {
                journal.record(&response, || feed.read(|feed| feed.to_snapshot(group_id)));
                response
            };
            response = run_blocking(save).await;
        }
        self.feed.handle_response(group_id, response)
    }

    async fn connect(&self) -> io::Result<()> {
        let Some(on_node) = &self.on_node else {
            let stream = self.operator.subscribe(&self.group.name, false).await;
            return self
                .process_updates(stream.map_err(io::Error::other)?, JoinRequest::default())
                .await;
        };
        let group = self.group.name.clone();
        let socket = run_blocking(|| agent_channel::open(&Call::Subscribe { group })).await?;
        let stream = std::os::unix::net::UnixStream::from(socket);
        stream.set_nonblocking(true)?;
        let stream = UnixStream::from_std(stream)?;
        let join = JoinRequest {
            pod: on_node.pod.uid.clone(),
            addresses: on_node.addresses.clone(),
            ..JoinRequest::default()
        };
        self.process_updates(stream, join).await
    }

    async fn process_updates(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        join: JoinRequest,
    ) -> io::Result<()> {
        let (sender, outgoing) = json_lines::channel();
        let send = |request: &Request| sender.try_send(encode(request)).map_err(io::Error::other);
        let group_id = self.group.group_id;
        let acknowledged = Notify::new();
        lock(&self.watches).streams.insert(group_id, sender.clone());
        let last_report = Mutex::new(None);
        let send_report = || {
            let report = self.feed.poll_new_report(&mut lock(&last_report));
            report.map_or(Ok(()), |it| send(&Request::Report(it)))
        };
        let (received, mut unapplied) = watch::channel(0_u64);
        let (queue, mut responses) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let exchange = json_lines::run_stream(
            stream,
            outgoing,
            MAX_RESPONSE_BYTES,
            IDLE_TIMEOUT,
            |response| queue.try_send(response).map_err(io::Error::other),
        );
        let had_snapshot = AtomicBool::new(false);
        let apply = async {
            while let Some(response) = responses.recv().await {
                had_snapshot.fetch_or(matches!(response, Response::Snapshot(_)), Ordering::Relaxed);
                if self.handle_response(response).await {
                    received.send_modify(|count| *count += 1);
                }
            }
            Ok(())
        };
        let acknowledge = async {
            let mut sent = 0;
            while let Ok(count) = unapplied.wait_for(|it| *it > sent).await.map(|it| *it) {
                self.feed.flush().await?;
                send_report()?;
                (sent..count).try_for_each(|_| send(&Request::Ack))?;
                sent = count;
                acknowledged.notify_one();
                // A snapshot is parsed beside the old state.
                if had_snapshot.swap(false, Ordering::Relaxed) {
                    runtime::memory::release_free_memory();
                }
            }
            Ok(())
        };
        // After a `Join` request, the operator assumes that this member has applied every update
        // that it acknowledges. Delay `Join` until the member has started applying updates to
        // nftables.
        let join = async {
            acknowledged.notified().await;
            self.feed.wait_until(|feed| feed.desired_state().is_some()).await;
            self.feed.flush().await?;
            let confirmed = self.feed.read(|feed| feed.is_known_to_all_members(group_id));
            send(&Request::Join(JoinRequest {
                confirmed,
                public_key: self.feed.read(|feed| feed.keys.table().own_key()),
                ..join
            }))?;
            // The first tables, with all their elements, have been written.
            runtime::memory::release_free_memory();
            // Force the status report to be resent. The operator ignored any report sent before the
            // `Join` request.
            *lock(&last_report) = None;
            loop {
                send_report()?;
                let last = *lock(&last_report);
                tokio::select! {
                    () = self.feed.wait_until(|feed| feed.report().is_some_and(|(_, number)| Some(number) != last)) => {}
                    all = self.feed.next_traffic_counts(group_id) => {
                        let is_last = all.iter().any(|counts| counts.is_last);
                        all.into_iter().try_for_each(|counts| send(&Request::Traffic(counts)))?;
                        if is_last {
                            // `exchange` runs in this task, and writes each line that it takes.
                            while sender.capacity() < sender.max_capacity() {
                                tokio::task::yield_now().await;
                            }
                            self.feed.confirm_last_counts();
                        }
                    }
                }
            }
        };
        tokio::select! {
            result = exchange => result,
            result = apply => result,
            result = acknowledge => result,
            result = join => result,
        }
    }
}
