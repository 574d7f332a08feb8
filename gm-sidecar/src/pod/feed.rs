//! Subscribes to each group's feed. A feed is a stream of updates from the operator about member
//! addresses and Services.
//!
//! A sidecar connects directly to the operator. In node mode, the member connects to the node
//! agent.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use crds::feed::{
    IDLE_TIMEOUT, JoinRequest, MAX_RESPONSE_BYTES, Request, SubscriptionSettings, encode,
};
use runtime::{json_lines, lock};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::NodeModePod;
use super::operator::OperatorClient;
use crate::feed::Feed;

/// Delay before the first reconnection attempt.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Returns the path of the Unix socket on which the node agent relays the operator's updates. A
/// member subscribes by sending the group name as the first line.
pub(crate) fn relay_socket_path() -> PathBuf {
    PathBuf::from(crate::NODE_DIRECTORY).join("feed.sock")
}

/// Calls `connect` in a loop with exponential backoff. Logs an error only if it differs from the
/// previous error.
pub(crate) async fn reconnect_forever<F: Future<Output = io::Result<()>>>(
    group: &str,
    mut connect: impl FnMut() -> F,
) {
    let (mut backoff, mut logged) = (MIN_BACKOFF, String::new());
    loop {
        let started = runtime::clock::now();
        let problem = connect()
            .await
            .err()
            .map(|it| it.to_string())
            .unwrap_or_default();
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
    running: BTreeMap<(u32, String), AbortHandle>,
    tasks: JoinSet<()>,
}

impl Subscriptions {
    pub(super) fn new(feed: Feed, on_node: Option<NodeModePod>) -> Self {
        Self {
            feed,
            on_node,
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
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
        for group in settings.iter().flat_map(|it| &it.groups) {
            let key = (group.group_id, group.name.clone());
            let task = old.remove(&key).unwrap_or_else(|| {
                let subscription = Subscription {
                    group: group.clone(),
                    feed: self.feed.clone(),
                    operator: operator.clone(),
                    on_node: self.on_node.clone(),
                };
                self.tasks.spawn(async move {
                    reconnect_forever(&subscription.group.name, || subscription.connect()).await;
                })
            });
            self.running.insert(key, task);
        }
        old.values().for_each(AbortHandle::abort);
        while self.tasks.try_join_next().is_some() {}
    }

    /// Waits until the operator has sent the initial state of every group.
    pub(super) async fn wait_for_initial_sync(&self) {
        self.feed.wait_for_initial_sync().await;
    }
}

struct Subscription {
    group: crds::feed::SubscribedGroup,
    feed: Feed,
    operator: OperatorClient,
    on_node: Option<NodeModePod>,
}

impl Subscription {
    async fn connect(&self) -> io::Result<()> {
        let Some(on_node) = &self.on_node else {
            let stream = self.operator.subscribe(&self.group.name).await;
            return self
                .process_updates(stream.map_err(io::Error::other)?, JoinRequest::default())
                .await;
        };
        let mut stream = UnixStream::connect(relay_socket_path()).await?;
        stream
            .write_all(format!("{}\n", self.group.name).as_bytes())
            .await?;
        let addresses = on_node.addresses.split(',');
        let join = JoinRequest {
            pod: on_node.pod.uid.clone(),
            addresses: addresses.filter_map(|it| it.parse().ok()).collect(),
            confirmed: false,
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
        let (group_id, acknowledged) = (self.group.group_id, Notify::new());
        let last_report = Mutex::new(None);
        let send_report = || {
            let report = self.feed.poll_new_report(&mut lock(&last_report));
            report.map_or(Ok(()), |it| send(&Request::Report(it)))
        };
        let (received, mut unapplied) = watch::channel(0_u64);
        let exchange = json_lines::run_stream(
            stream,
            outgoing,
            MAX_RESPONSE_BYTES,
            IDLE_TIMEOUT,
            |response| {
                if self.feed.handle_response(group_id, response) {
                    received.send_modify(|count| *count += 1);
                }
                Ok(())
            },
        );
        let acknowledge = async {
            let mut sent = 0;
            while let Ok(count) = unapplied.wait_for(|it| *it > sent).await.map(|it| *it) {
                self.feed.flush().await?;
                send_report()?;
                (sent..count).try_for_each(|_| send(&Request::Ack))?;
                sent = count;
                acknowledged.notify_one();
            }
            Ok(())
        };
        // After a `Join` request, the operator assumes that this member has applied every update
        // that it acknowledges. Delay `Join` until the member has started applying updates to
        // nftables.
        let join = async {
            acknowledged.notified().await;
            self.feed.wait_until_started().await;
            self.feed.flush().await?;
            let confirmed = self.feed.is_confirmed_by_all_members(group_id);
            send(&Request::Join(JoinRequest { confirmed, ..join }))?;
            // Force the status report to be resent. The operator ignored any report sent before the
            // `Join` request.
            *lock(&last_report) = None;
            loop {
                send_report()?;
                let last = *lock(&last_report);
                self.feed.wait_for_report(last).await;
            }
        };
        tokio::select! {
            result = exchange => result,
            result = acknowledge => result,
            result = join => result,
        }
    }
}
