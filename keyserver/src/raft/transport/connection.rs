//! A TLS connection to a peer that multiplexes concurrent requests.
//!
//! Responses may arrive in any order. If requests are pending and the peer sends no response for
//! [`UNRESPONSIVE_TIMEOUT`], the connection is closed, so that it is re-established soon after a
//! network partition heals.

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

use super::frame::{self, Answer, Body, Frame, FrameError, Refusal, Request};
use super::stats::Meter;
use crate::raft_types::NodeId;
use crate::storage::Identity;

/// How long requests may be pending without any response before the connection is closed.
const SILENCE: Duration = Duration::from_millis(1500);
const QUEUE: usize = 128;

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
    Refused(Refusal),
}

/// Enables `TCP_NODELAY` for low latency, and TCP keepalive and a user timeout to detect a dead
/// peer within 30 s. A dead peer occupies a connection slot until it is detected.
pub(crate) fn prepare(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(3);
    // Ignore errors, because the connection also works without these socket options.
    let _ = stream.set_nodelay(true);
    let _ = socket.set_tcp_keepalive(&probes);
    let _ = socket.set_tcp_user_timeout(Some(Duration::from_secs(25)));
}

type Waiting = HashMap<u64, oneshot::Sender<Result<Answer, Refusal>>>;

/// An established connection to a peer. It is closed on drop, or by the peer.
pub(crate) struct Connection {
    queue: mpsc::Sender<Zeroizing<Vec<u8>>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Time at which the first request since the last response was sent.
    silent_since: Mutex<Option<Instant>>,
    /// Notified when the peer requests a replacement connection.
    renewal: Notify,
    closed: watch::Sender<Option<String>>,
    /// ID of the most recent request. IDs start at 1.
    requests: AtomicU64,
}

impl Connection {
    /// Spawns a task that reads and writes frames on `stream`. `counter` counts the messages in
    /// both directions.
    pub(super) fn start<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        stream: S,
        meter: Arc<Meter>,
    ) -> Self {
        let (queue, mut outgoing) = mpsc::channel::<Zeroizing<Vec<u8>>>(QUEUE);
        let shared = Arc::<Shared>::default();
        let (mut reader, mut writer) = tokio::io::split(stream);
        let ends = shared.clone();
        tokio::spawn(async move {
            let mut closed = ends.closed.subscribe();
            let why = tokio::select! {
                why = receive(&mut reader, &ends, &meter) => why.to_string(),
                why = async {
                    while let Some(octets) = outgoing.recv().await {
                        if let Err(error) = frame::write(&mut writer, &octets).await {
                            return error.to_string();
                        }
                        meter.sent(octets.len());
                    }
                    "no longer needed".to_owned()
                } => why,
                _ = closed.wait_for(Option::is_some) => "closed locally".to_owned(),
            };
            ends.close(why);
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
    pub(crate) async fn renewal_asked(&self) {
        self.shared.renewal.notified().await;
    }

    /// Closes the connection and fails all pending requests.
    pub(crate) fn close(&self, why: &str) {
        self.shared.close(why.to_owned());
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn call(
        &self,
        own: Identity,
        target: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let id = self.shared.requests.fetch_add(1, Ordering::Relaxed) + 1;
        let frame = Frame::new(own, target, id, Body::Request(Box::new(request)));
        let octets = frame::encode(&frame).map_err(|error| CallError::Closed(error.to_string()))?;
        let (sender, answer) = oneshot::channel();
        lock(&self.shared.waiting).insert(id, sender);
        let _forget = Forget {
            shared: &self.shared,
            id,
        };
        lock(&self.shared.silent_since).get_or_insert_with(runtime::clock::now);
        let closed = || CallError::Closed(self.shared.reason());
        let exchange = async {
            self.queue.send(octets).await.map_err(|_| closed())?;
            answer
                .await
                .map_err(|_| closed())?
                .map_err(CallError::Refused)
        };
        let answered = tokio::time::timeout(timeout, exchange).await;
        answered.unwrap_or_else(|_| {
            self.shared.close_if_silent();
            Err(CallError::TimedOut(timeout))
        })
    }
}

async fn receive<R: AsyncRead + Unpin>(
    reader: &mut R,
    shared: &Shared,
    meter: &Meter,
) -> FrameError {
    loop {
        let (frame, length) = match frame::read(reader, |_| true).await {
            Ok(read) => read,
            Err(error) => return error,
        };
        meter.received(length);
        match frame.body {
            Body::Answer(answer) => {
                *lock(&shared.silent_since) = None;
                if let Some(waiting) = lock(&shared.waiting).remove(&frame.id) {
                    // The send fails only if the caller has stopped waiting for the response.
                    drop(waiting.send(*answer));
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
    fn reason(&self) -> String {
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
        lock(&self.waiting).clear();
    }

    fn close_if_silent(&self) {
        let since = *lock(&self.silent_since);
        if since.is_some_and(|since| runtime::clock::now().duration_since(since) >= SILENCE) {
            self.close("the peer stopped responding".to_owned());
        }
    }
}

/// Drop guard that removes a request from the pending map when its caller stops waiting.
struct Forget<'a> {
    shared: &'a Shared,
    id: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        lock(&self.shared.waiting).remove(&self.id);
    }
}
