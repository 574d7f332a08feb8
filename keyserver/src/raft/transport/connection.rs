//! A multiplexed TLS connection to another key server.
//!
//! Requests run concurrently, and responses may arrive in any order. The connection closes if
//! pending requests get no response at all for [`UNRESPONSIVE_PEER_TIMEOUT`]. This allows a quick
//! reconnect after a network partition heals.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use runtime::lock;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use zeroize::Zeroizing;

use super::frame::{self, Body, Frame, FrameError, PeerRejection, PeerRequest, PeerResponse};
use super::stats::TrafficCounter;
use crate::raft_types::NodeId;
use crate::storage::NodeIdentity;

/// Timeout for detecting an unresponsive peer. The connection closes if requests are pending and no
/// response arrives for this long.
const UNRESPONSIVE_PEER_TIMEOUT: Duration = Duration::from_millis(1500);
const SEND_QUEUE_CAPACITY: usize = 128;

/// The failure of a request to a peer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// There is no connection, so the request was not sent.
    #[error("not connected: {0}")]
    Unreachable(String),
    /// No response arrived in time. The peer may have processed the request.
    #[error("no response within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The connection closed before the response arrived. The peer may have processed the request.
    #[error("the connection was closed: {0}")]
    Closed(String),
    /// The peer rejected the request.
    #[error("refused: {0}")]
    Rejected(PeerRejection),
}

/// Sets the TCP options of a peer connection.
///
/// `TCP_NODELAY` lowers latency. Keepalive and `TCP_USER_TIMEOUT` detect a dead peer within 30 s,
/// which frees its connection slot.
pub(crate) fn configure_socket(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(3);
    // Ignore errors, because the connection also works without these socket options.
    let _ = stream.set_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = socket.set_tcp_user_timeout(Some(Duration::from_secs(25)));
}

type PendingRequests = HashMap<u64, oneshot::Sender<Result<PeerResponse, PeerRejection>>>;

/// An established connection to a peer. It is closed on drop, or by the peer.
pub(crate) struct Connection {
    queue: mpsc::Sender<Zeroizing<Vec<u8>>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    pending: Mutex<PendingRequests>,
    /// The time at which this connection started waiting for a response from the peer. Any response
    /// resets this to `None`.
    awaiting_response_since: Mutex<Option<Instant>>,
    /// Notified when the peer requests a replacement connection.
    renewal: Notify,
    closed: watch::Sender<Option<String>>,
    /// ID of the most recent request. IDs start at 1.
    last_request_id: AtomicU64,
}

impl Connection {
    /// Spawns a task that reads and writes frames on `stream`. The task records sent and received
    /// messages in the traffic counter.
    pub(super) fn start<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        stream: S,
        counter: Arc<TrafficCounter>,
    ) -> Self {
        let (queue, mut outgoing) = mpsc::channel::<Zeroizing<Vec<u8>>>(SEND_QUEUE_CAPACITY);
        let shared = Arc::<Shared>::default();
        let (mut reader, mut writer) = tokio::io::split(stream);
        let task_shared = shared.clone();
        tokio::spawn(async move {
            let mut closed = task_shared.closed.subscribe();
            let reason = tokio::select! {
                reason = receive_frames(&mut reader, &task_shared, &counter) => reason.to_string(),
                reason = async {
                    while let Some(bytes) = outgoing.recv().await {
                        if let Err(error) = frame::write(&mut writer, &bytes).await {
                            return error.to_string();
                        }
                        counter.record_sent(bytes.len());
                    }
                    "no longer needed".to_owned()
                } => reason,
                _ = closed.wait_for(Option::is_some) => "closed locally".to_owned(),
            };
            task_shared.close(reason);
        });
        Self { queue, shared }
    }

    /// Waits until the connection is closed and returns the reason.
    pub(crate) async fn closed(&self) -> String {
        let mut closed = self.shared.closed.subscribe();
        match closed.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            Err(_) => "gone".to_owned(),
        }
    }

    /// Waits until the peer requests a replacement connection.
    pub(crate) async fn wait_for_renewal_request(&self) {
        self.shared.renewal.notified().await;
    }

    /// Closes the connection and fails all pending requests.
    pub(crate) fn close(&self, why: &str) {
        self.shared.close(why.to_owned());
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn call(
        &self,
        identity: NodeIdentity,
        target: NodeId,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, CallError> {
        let id = self.shared.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let frame = Frame::new(identity, target, id, Body::Request(Box::new(request)));
        let bytes = frame::encode(&frame).map_err(|error| CallError::Closed(error.to_string()))?;
        let (sender, response) = oneshot::channel();
        lock(&self.shared.pending).insert(id, sender);
        let _guard = PendingRequestGuard { shared: &self.shared, id };
        lock(&self.shared.awaiting_response_since).get_or_insert_with(runtime::clock::now);
        let closed = || CallError::Closed(self.shared.close_reason());
        // Check after inserting the request, because closing fails only those that are pending.
        if self.shared.closed.borrow().is_some() {
            return Err(closed());
        }
        let exchange = async {
            self.queue.send(bytes).await.map_err(|_| closed())?;
            response.await.map_err(|_| closed())?.map_err(CallError::Rejected)
        };
        let result = tokio::time::timeout(timeout, exchange).await;
        result.unwrap_or_else(|_| {
            self.shared.close_if_unresponsive();
            Err(CallError::TimedOut(timeout))
        })
    }
}

async fn receive_frames<R: AsyncRead + Unpin>(
    reader: &mut R,
    shared: &Shared,
    counter: &TrafficCounter,
) -> FrameError {
    loop {
        let (frame, length) = match frame::read(reader, |_| true).await {
            Ok(read) => read,
            Err(error) => return error,
        };
        counter.record_received(length);
        match frame.body {
            Body::Answer(response) => {
                *lock(&shared.awaiting_response_since) = None;
                if let Some(sender) = lock(&shared.pending).remove(&frame.id) {
                    // Ignore a send error, which means that the caller has stopped waiting for the
                    // response.
                    drop(sender.send(*response));
                }
            }
            Body::Renew => shared.renewal.notify_one(),
            // Ignore requests on an outgoing connection. Peers send requests on the connections
            // that they open.
            Body::Request(_) => {}
        }
    }
}

impl Shared {
    fn close_reason(&self) -> String {
        self.closed.borrow().clone().unwrap_or_default()
    }

    fn close(&self, why: String) {
        self.closed.send_if_modified(|reason| {
            let first = reason.is_none();
            if first {
                *reason = Some(why);
            }
            first
        });
        lock(&self.pending).clear();
    }

    fn close_if_unresponsive(&self) {
        let since = *lock(&self.awaiting_response_since);
        if since.is_some_and(|since| {
            runtime::clock::now().duration_since(since) >= UNRESPONSIVE_PEER_TIMEOUT
        }) {
            self.close("the peer stopped responding".to_owned());
        }
    }
}

/// Drop guard that removes a request from the pending map when its caller stops waiting.
struct PendingRequestGuard<'a> {
    shared: &'a Shared,
    id: u64,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        lock(&self.shared.pending).remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_just_after_closing_does_not_wait_for_its_timeout() {
        // The connection's task has failed the pending requests, but still holds the queue.
        let (queue, _outgoing) = mpsc::channel(1);
        let connection = Connection { queue, shared: Arc::default() };
        connection.close("expired");
        let identity = NodeIdentity { node_id: 1, incarnation: None };
        let call = connection.call(identity, 2, PeerRequest::Hello(None), Duration::from_secs(60));
        let error = call.await.err().map(|error| error.to_string());
        assert_eq!(error.as_deref(), Some("the connection was closed: expired"));
    }
}
