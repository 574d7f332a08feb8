//! Connects the Raft state machine to the event loop, which owns the replicated state.

use keyserver_core::error::CodecError;
use keyserver_core::server::KeyServer;
use keyserver_core::state::command::Command;
use runtime::entropy;
use tokio::sync::{mpsc, oneshot, watch};

use super::Runner;
use crate::raft::state_machine::{Application, StateMachineError};
use crate::raft_types::{CommandBytes, OutcomeBytes, SnapshotBytes};

/// A state machine operation that Raft sends to the event loop. Operations run in the order they
/// were sent.
pub type StateMachineCall = Box<dyn FnOnce(&mut KeyServer) + Send>;

/// The status of the replicated state machine. The event loop publishes it so that Raft can read it
/// without blocking.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateMachineStatus {
    /// Whether the local state is known to be up to date. See [`KeyServer::is_witness`].
    pub(crate) is_witness: bool,
    /// The Raft term in which this key server, as leader, accepts forwarded commands. `None` if it
    /// does not accept them. See [`KeyServer::accepts_forwarded_commands`].
    pub(super) accepting_term: Option<u64>,
}

/// Adapter between Raft and the event loop. It forwards each state machine operation to the loop
/// and waits for the result.
#[derive(Clone)]
pub struct RunnerApplication {
    sender: mpsc::Sender<StateMachineCall>,
    status: watch::Receiver<StateMachineStatus>,
}

impl RunnerApplication {
    /// Creates the channel from Raft to the event loop. Returns the state machine adapter for Raft
    /// and the receiver for the event loop.
    pub fn channel(runner: &Runner) -> (Self, mpsc::Receiver<StateMachineCall>) {
        let (sender, receiver) = mpsc::channel(256);
        let status = runner.application_status.subscribe();
        (Self { sender, status }, receiver)
    }

    pub(crate) fn watch_status(&self) -> watch::Receiver<StateMachineStatus> {
        self.status.clone()
    }

    async fn run_on_event_loop<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut KeyServer) -> T + Send + 'static,
    ) -> Result<T, StateMachineError> {
        let (reply, response) = oneshot::channel();
        let call: StateMachineCall = Box::new(move |core| drop(reply.send(work(core))));
        let sent = self.sender.send(call).await;
        sent.map_err(|_| StateMachineError::Stopped)?;
        response.await.map_err(|_| StateMachineError::Stopped)
    }
}

impl Application for RunnerApplication {
    async fn apply(
        &mut self,
        index: u64,
        command: &CommandBytes,
    ) -> Result<OutcomeBytes, StateMachineError> {
        let command = Command::decode(command.as_slice()).map_err(|error| {
            let cause = error.to_string();
            StateMachineError::Command { index, cause }
        })?;
        let applied = self.run_on_event_loop(move |core| {
            core.apply_committed_command(runtime::clock::now(), index, &command, &mut entropy::fill)
        });
        let outcome = applied.await?.encode().unwrap_or_default();
        Ok(OutcomeBytes::new(outcome))
    }

    fn is_witness(&self) -> bool {
        self.status.borrow().is_witness
    }

    fn accepts_commands(&self, term: u64) -> bool {
        self.status.borrow().accepting_term == Some(term)
    }

    async fn snapshot(&mut self) -> Result<SnapshotBytes, StateMachineError> {
        let snapshot =
            self.run_on_event_loop(|core| core.encode_snapshot().map(SnapshotBytes::new));
        snapshot.await?.map_err(build_snapshot_error)
    }

    async fn restore(
        &mut self,
        index: u64,
        snapshot: SnapshotBytes,
    ) -> Result<(), StateMachineError> {
        let restored = self.run_on_event_loop(move |core| {
            core.restore_snapshot(runtime::clock::now(), index, snapshot.as_slice())
        });
        restored.await?.map_err(build_snapshot_error)
    }
}

fn build_snapshot_error(error: CodecError) -> StateMachineError {
    StateMachineError::Snapshot(error.to_string())
}
