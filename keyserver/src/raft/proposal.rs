//! Proposes Raft commands. A key server that is not the Raft leader forwards its commands to the
//! leader.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};

use super::handles::RaftHandle;
use super::state_machine::Application;
use super::transport::{
    AppliedCommand, CallError, PeerRequest, PeerResponse, ProposalFailure, TrafficClass,
};
use crate::raft_types::CommandBytes;

const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// An error proposing a command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No primary (Raft leader) was found, so the command was not proposed.
    #[error("there is no primary: no majority of the key servers can be reached")]
    NoPrimary,
    /// The command may have been committed or may still be committed. Retry only if the command has
    /// a unique ID that makes it idempotent.
    #[error("the Raft command may or may not have been committed: {0}")]
    Unknown(String),
}

impl<A: Application> RaftHandle<A> {
    /// Sends `command` to the leader and waits until it is committed and applied. A
    /// [`ProposeError`] means that the command was not proposed or that its outcome is unknown.
    pub async fn propose(
        &self,
        command: CommandBytes,
        timeout: Duration,
    ) -> Result<AppliedCommand, ProposeError> {
        let deadline = runtime::clock::now() + timeout;
        loop {
            let remaining = deadline.saturating_duration_since(runtime::clock::now());
            if remaining.is_zero() {
                return Err(ProposeError::NoPrimary);
            }
            if let Some(result) = self.try_propose(command.clone(), remaining).await {
                return result;
            }
            tokio::time::sleep(PROPOSAL_RETRY_INTERVAL.min(remaining)).await;
        }
    }

    /// Makes one attempt to propose `command`. Returns `None` if nothing was proposed and a retry
    /// may succeed.
    async fn try_propose(
        &self,
        command: CommandBytes,
        remaining: Duration,
    ) -> Option<Result<AppliedCommand, ProposeError>> {
        let unknown = |reason: &str| Err(ProposalFailure::Unknown(reason.to_owned()));
        let result = if self.raft.is_leader() {
            let written =
                tokio::time::timeout(remaining, self.propose_locally_if_primary(command)).await;
            written.unwrap_or_else(|_| unknown("timed out waiting for a majority"))
        } else {
            let (leader, node) = self.leader().filter(|(id, _)| *id != self.store.node_id())?;
            let address = &node.raft_address;
            let request = PeerRequest::Propose(command);
            match self
                .peers
                .call(address, TrafficClass::Proposals, leader, request, remaining)
                .await
            {
                Ok(PeerResponse::Propose(result)) => result,
                Ok(_) => unknown("unexpected response type from the primary"),
                Err(CallError::Unreachable(_) | CallError::Rejected(_)) => return None,
                Err(error) => unknown(&error.to_string()),
            }
        };
        match result {
            Ok(applied) => Some(Ok(applied)),
            Err(ProposalFailure::NotLeader) => None,
            Err(ProposalFailure::Unknown(reason)) => Some(Err(ProposeError::Unknown(reason))),
        }
    }

    /// Proposes a command on behalf of a follower. Fails with `NotLeader` unless this node is the
    /// Raft leader and is ready to accept commands.
    pub(super) async fn propose_locally_if_primary(
        &self,
        command: CommandBytes,
    ) -> Result<AppliedCommand, ProposalFailure> {
        let term = self.raft.metrics().borrow_watched().current_term;
        if !self.application.accepts_commands(term) {
            return Err(ProposalFailure::NotLeader);
        }
        self.propose_locally(command).await
    }

    /// Proposes `command` on this node and waits for the result without a timeout.
    pub(crate) async fn propose_locally(
        &self,
        command: CommandBytes,
    ) -> Result<AppliedCommand, ProposalFailure> {
        match self.raft.client_write(command).await {
            Ok(written) => {
                Ok(AppliedCommand { index: written.log_id.index(), outcome: written.data })
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(ProposalFailure::NotLeader)
            }
            Err(error) => Err(ProposalFailure::Unknown(error.to_string())),
        }
    }
}
