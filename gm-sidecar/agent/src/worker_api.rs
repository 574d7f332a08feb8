//! The calls from the worker to the agent. Responses arrive in the order of the calls.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use crds::feed::encode;
use crds::node_member::Changes;
use runtime::{json_lines, lock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;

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
    pub(crate) sender: json_lines::Sender,
    pub(crate) waiting: Mutex<VecDeque<oneshot::Sender<Value>>>,
}

impl AgentClient {
    /// The caller may cancel this, but the agent still does the work.
    pub(crate) async fn call<T: DeserializeOwned>(&self, call: &Call) -> io::Result<T> {
        let (sender, response) = oneshot::channel();
        self.sender.try_send(encode(call)).map_err(io::Error::other)?;
        lock(&self.waiting).push_back(sender);
        Ok(serde_json::from_value(response.await.map_err(io::Error::other)?)?)
    }

    pub(crate) async fn send_heartbeats(&self) -> io::Result<()> {
        loop {
            self.call::<()>(&Call::Heartbeat).await?;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }
}
