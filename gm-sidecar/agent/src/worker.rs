//! The agent's child process, which does everything that involves the operator or the API server:
//! the relay, the watches, and the poll for running pods. If it crashes or hangs, the members keep
//! running, and [`crate::worker_supervisor`] starts another.
//!
//! Standard input is the socket on which members subscribe. Standard output is a socket that
//! carries each [`Call`] to the agent, and the responses back in the same order.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Mutex;
use std::time::Duration;

use crds::feed::{MAX_RESPONSE_BYTES, encode};
use crds::node_member::Changes;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use runtime::{exit, json_lines, lock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;

use crate::error::NodeError;
use crate::{feed_relay, released_namespaces, running_pods};

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A request to the process that holds the members.
#[derive(Deserialize, Serialize)]
pub(crate) enum Call {
    Heartbeat,
    /// Returns `Option<RunningPods>`, which is `None` unless the agent is in charge of all members.
    ListPods,
    /// Returns `Vec<StartFailure>`.
    ListStartFailures,
    /// Returns an error message for each pod that failed.
    Apply(Changes),
    /// Sets the released namespaces. Returns the pods that have now lost their member.
    Release(BTreeSet<String>),
}

/// The worker's connection to the agent.
pub(crate) struct AgentClient {
    sender: json_lines::Sender,
    waiting: Mutex<VecDeque<oneshot::Sender<Value>>>,
}

impl AgentClient {
    /// The caller may cancel this, but the agent still does the work.
    pub(crate) async fn call<T: DeserializeOwned>(&self, call: &Call) -> io::Result<T> {
        let (sender, response) = oneshot::channel();
        self.sender
            .try_send(encode(call))
            .map_err(io::Error::other)?;
        lock(&self.waiting).push_back(sender);
        Ok(serde_json::from_value(
            response.await.map_err(io::Error::other)?,
        )?)
    }

    async fn send_heartbeats(&self) -> io::Result<()> {
        loop {
            self.call::<()>(&Call::Heartbeat).await?;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }
}

/// Runs until something fails.
pub fn run() -> Result<(), NodeError> {
    // tokio would let the other tasks continue without the one that panicked.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::exit(exit::FAILURE.into());
    }));
    let run = || {
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        gm_sidecar_member::build_runtime()?.block_on(run_tasks())
    };
    run().map_err(NodeError::with_operation("run the node agent's worker"))
}

/// All tasks share one thread, so the heartbeats stop if any of them blocks.
async fn run_tasks() -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    let stream = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    stream.set_nonblocking(true)?;
    tokio::spawn(feed_relay::serve_members(listener.try_into()?));

    let (sender, outgoing) = json_lines::channel();
    let agent = AgentClient {
        sender,
        waiting: Mutex::default(),
    };
    let stream = tokio::net::UnixStream::from_std(stream)?;
    let exchange = json_lines::run_stream(
        stream,
        outgoing,
        MAX_RESPONSE_BYTES,
        Duration::MAX,
        |response| {
            let caller = lock(&agent.waiting)
                .pop_front()
                .ok_or(io::ErrorKind::InvalidData)?;
            let _ = caller.send(response);
            Ok(())
        },
    );
    tokio::try_join!(
        exchange,
        agent.send_heartbeats(),
        released_namespaces::watch(&agent),
        running_pods::sync_with_operator(&agent),
    )
    .map(drop)
}
