//! One TLS connection to a peer, shared by concurrent requests.
//!
//! Answers may come in any order; each request waits only for its own. A peer that stays silent
//! for [`SILENCE`] while requests wait is given up, so that a healed network is used again soon.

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
use super::meter::Meter;
use crate::raft_types::NodeId;
use crate::storage::Identity;

/// How long a peer may leave requests without any answer before the connection is closed.
const SILENCE: Duration = Duration::from_millis(1500);
const QUEUE: usize = 128;

/// Why a request got no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// No connection; nothing was sent.
    #[error("not connected: {0}")]
    Unreachable(String),
    /// No answer in time; the peer may have acted.
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The connection ended before the answer; the peer may have acted.
    #[error("the connection was closed: {0}")]
    Closed(String),
    /// The peer refused to handle it.
    #[error("refused: {0}")]
    Refused(Refusal),
}

/// Prepares the socket of a connection between key servers. Latency matters more than packets. A peer that has gone without a
/// word is noticed within half a minute: until then it holds a place.
pub(crate) fn prepare(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(3);
    // Without any of them the connection works all the same.
    let _ = stream.set_nodelay(true);
    let _ = socket.set_tcp_keepalive(&probes);
    let _ = socket.set_tcp_user_timeout(Some(Duration::from_secs(25)));
}

type Waiting = HashMap<u64, oneshot::Sender<Result<Answer, Refusal>>>;

/// An established connection; it ends when dropped or when the peer closes it.
pub(crate) struct Connection {
    queue: mpsc::Sender<Zeroizing<Vec<u8>>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Since when at least one request waits and nothing came.
    silent_since: Mutex<Option<Instant>>,
    /// The peer wants another connection in the place of this one.
    renewal: Notify,
    closed: watch::Sender<Option<String>>,
    /// How many requests were made. They are numbered from 1.
    requests: AtomicU64,
}

impl Connection {
    /// Runs the two directions of `stream` in tasks of their own; `meter` counts the messages of both.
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
                _ = closed.wait_for(Option::is_some) => "given up".to_owned(),
            };
            ends.close(why);
        });
        Self { queue, shared }
    }

    /// Completes when the connection is closed, with the reason.
    pub(crate) async fn closed(&self) -> String {
        let mut closed = self.shared.closed.subscribe();
        match closed.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            Err(_) => "gone".to_owned(),
        }
    }

    /// Completes when the peer asked for another connection in the place of this one.
    pub(crate) async fn renewal_asked(&self) {
        self.shared.renewal.notified().await;
    }

    /// Closes the connection, whatever is under way.
    pub(crate) fn close(&self, why: &str) {
        self.shared.close(why.to_owned());
    }

    /// Sends a request and waits for its answer.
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
                    // A caller that gave up needs no answer.
                    drop(waiting.send(*answer));
                }
            }
            Body::Renew => shared.renewal.notify_one(),
            // A peer answers here; requests come on connections it makes itself.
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
            self.close("the peer stopped answering".to_owned());
        }
    }
}

/// Forgets a request whose caller gave up.
struct Forget<'a> {
    shared: &'a Shared,
    id: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        lock(&self.shared.waiting).remove(&self.id);
    }
}
